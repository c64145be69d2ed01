//! Checks a trace's prediction with one real TCP connection from the sender's namespace.
//!
//! If the handshake doesn't end at once, the containers at both ends are [watched](super::tap). The repeated SYN
//! then shows how far it gets.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use overlay_agent::ContainerPort;
use overlay_api::trace::{Connect, Connection, Protocol, Step, StepKind, TraceRequest};
use overlay_core::model::HostId;
use overlay_host::Netlink;
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::resolve::LocatedEndpoint;
use super::socket::{SOCKET, Sockets};
use super::tap::{Sighting, Watch};
use crate::all_hosts::check_may_send;
use crate::ctx::Ctx;

/// How long a handshake may take before its packets are watched. Linux repeats a SYN after a second.
const FIRST_WAIT: Duration = Duration::from_millis(200);
/// How long they are watched, which covers the next repetition too.
const WATCH_TIME: Duration = Duration::from_millis(3100);
/// The same if the prediction already says why it fails.
const SHORT_WATCH_TIME: Duration = Duration::from_millis(1100);
/// The most receivers that are watched.
const MAX_WATCHED: usize = 8;

/// A connection that a trace may open.
pub struct Attempt<'a> {
    /// The agent.
    pub ctx: &'a Ctx,
    /// The trace's request.
    pub ask: &'a TraceRequest,
    /// A port of the sender.
    pub port: &'a ContainerPort,
    /// The server.
    pub to: SocketAddr,
    /// The containers that may get it.
    pub tasks: &'a [LocatedEndpoint],
    /// The host on which the command runs.
    pub requester: HostId,
}

impl Attempt<'_> {
    /// Connects and closes, if the request asks for that. `steps` is the prediction.
    pub async fn run(&self, steps: &mut [Step]) -> Option<Connection> {
        let reach = self
            .ask
            .connect
            .filter(|_| self.ask.protocol == Protocol::Tcp)?;
        let is_expected = Step::worst(&*steps).is_none();
        let attempted = async {
            self.check_permission(reach, steps)?;
            self.connect(if is_expected {
                WATCH_TIME
            } else {
                SHORT_WATCH_TIME
            })
            .await
        };
        let connection = attempted.await.unwrap_or_else(|error| Connection::Skipped {
            reason: format!("{error:#}"),
        });
        // The kernel completes the handshake for a paused server too, but then the connection stays in its queue.
        if let ([task], Some(last)) = (self.tasks, steps.last_mut())
            && connection == Connection::Established
            && last.at == SOCKET
            && let Some(ip) = super::depart::of_family(&task.endpoint.ips, self.to.ip())
        {
            let sockets = Sockets {
                container: ip,
                client: None,
                published: None,
                protocol: Protocol::Tcp,
                port: self.to.port(),
            };
            if let Ok(step) = sockets.read(self.ctx, task.host).await {
                *last = step;
            }
        }
        Some(connection)
    }

    fn check_permission(&self, reach: Connect, steps: &[Step]) -> Result<()> {
        let (cluster, ip) = (&self.ctx.cluster, self.to.ip());
        check_may_send(self.ctx, self.requester)?;
        if reach == Connect::Anywhere {
            return Ok(());
        }
        // The sender may route an address of another network to a machine outside.
        let is_near = |vni| {
            cluster
                .state(|state| state.network(vni)?.offset_of(ip))
                .is_some()
        };
        let is_host = cluster
            .members()
            .iter()
            .any(|member| member.advertised == ip);
        ensure!(
            is_near(self.port.endpoint.vni) || is_host || ip == cluster.local_addr(),
            "{ip} is outside the sender's networks and the cluster's hosts: --connect tries one"
        );
        ensure!(
            steps
                .iter()
                .all(|step| step.kind != Some(StepKind::Audited)),
            "audit mode would record it, and suggest a policy for it: --connect tries one"
        );
        Ok(())
    }

    async fn connect(&self, watch_time: Duration) -> Result<Connection> {
        let netns = self.port.open_container(&Netlink::new()?).await?;
        let socket = netns.run(|| {
            Socket::new(
                Domain::for_address(self.to),
                Type::STREAM.nonblocking(),
                None,
            )
        })??;
        if let Err(error) = socket.connect(&self.to.into())
            && error.raw_os_error() != Some(nix::libc::EINPROGRESS)
        {
            return Ok(self.failed(&error, "no packet has left the sender's socket".to_owned()));
        }
        let stream = TcpStream::from_std(socket.into())?;
        let client = stream.local_addr()?;
        let handshake = async {
            stream.ready(Interest::WRITABLE | Interest::ERROR).await?;
            stream.take_error()?.map_or(Ok(()), Err)
        };
        tokio::pin!(handshake);
        let mut sightings = Vec::new();
        let mut result = timeout(FIRST_WAIT, &mut handshake).await;
        if result.is_err() {
            (result, sightings) = tokio::join!(
                timeout(watch_time, handshake),
                self.watch(client, watch_time)
            );
        }
        Ok(match result.unwrap_or(Err(ErrorKind::TimedOut.into())) {
            Ok(()) => Connection::Established,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                self.failed(&error, "its SYN was answered with a refusal".to_owned())
            }
            Err(error) if sightings.is_empty() && error.kind() != ErrorKind::TimedOut => {
                self.failed(&error, "an ICMP error has answered its SYN".to_owned())
            }
            Err(error) => self.failed(&error, last_seen(&self.port.endpoint.name, &sightings)),
        })
    }

    /// The sender's sighting comes first. Hosts that can't be asked are left out.
    async fn watch(&self, client: SocketAddr, time: Duration) -> Vec<Sighting> {
        let own = (self.ctx.cluster.me().id, &self.port.endpoint);
        let others = self
            .tasks
            .iter()
            .take(MAX_WATCHED)
            .map(|task| (task.host, &task.endpoint));
        let mut watches = Vec::<(HostId, Watch)>::new();
        for (host, endpoint) in [own].into_iter().chain(others) {
            match watches.iter_mut().find(|(other, _)| *other == host) {
                Some((_, watch)) => watch.containers.push(endpoint.name.clone()),
                None => {
                    let containers = vec![endpoint.name.clone()];
                    watches.push((
                        host,
                        Watch {
                            vni: endpoint.vni,
                            containers,
                            client,
                            time,
                        },
                    ));
                }
            }
        }
        let all = join_all(
            watches
                .into_iter()
                .map(|(host, watch)| watch.run(self.ctx, host)),
        )
        .await;
        all.into_iter().flatten().flatten().collect()
    }

    fn failed(&self, error: &io::Error, last_seen: String) -> Connection {
        let (to, sender) = (self.to, &self.port.endpoint.name);
        Connection::Failed {
            refused: error.kind() == ErrorKind::ConnectionRefused,
            error: match error.kind() {
                ErrorKind::TimedOut => format!("{to} does not answer"),
                ErrorKind::ConnectionRefused => format!("{to} refuses it"),
                ErrorKind::AddrNotAvailable => format!(
                    "{sender} has no free source port, so it may leak connections or have too small a \
                     net.ipv4.ip_local_port_range"
                ),
                _ => format!("connect() to {to} returns '{error}'"),
            },
            last_seen,
        }
    }
}

/// Names the last place of the handshake, and what to look at behind it.
fn last_seen(sender: &str, sightings: &[Sighting]) -> String {
    const MONITOR: &str = "see 'overlay-dp monitor --all-hosts'";
    let (own, receivers): (Vec<_>, Vec<_>) =
        sightings.iter().partition(|seen| seen.container == sender);
    let furthest = receivers
        .iter()
        .filter(|seen| seen.has_syn)
        .max_by_key(|seen| seen.has_answer);
    match (own.first(), furthest) {
        (Some(own), _) if own.has_answer => format!(
            "the answer was last seen on an interface of {sender}, so check the firewall and the routes inside it"
        ),
        (
            _,
            Some(Sighting {
                container,
                has_answer: true,
                ..
            }),
        ) => {
            format!(
                "the answer was last seen leaving {container}, so check its routes, and {MONITOR}"
            )
        }
        (_, Some(Sighting { container, .. })) => format!(
            "its SYN was last seen on an interface of {container}, so check that container's firewall, routes and server"
        ),
        (Some(own), None) if own.has_syn => {
            format!("its SYN was last seen leaving {sender}, so {MONITOR}")
        }
        (Some(_), None) => format!(
            "its SYN was last seen in the socket of {sender}, so check the firewall, the routes and the neighbours inside it"
        ),
        (None, None) => "its packets could not be watched".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_furthest_sighting_counts() {
        for (packets, expected) in [
            ([0, 0, 0], "SYN was last seen in the socket of a"),
            ([1, 0, 0], "SYN was last seen leaving a"),
            ([1, 0, 1], "SYN was last seen on an interface of c"),
            ([1, 2, 1], "answer was last seen leaving b"),
            ([2, 2, 0], "answer was last seen on an interface of a"),
        ] {
            let sightings = Vec::from_iter(["a", "b", "c"].into_iter().zip(packets).map(
                |(name, count)| Sighting {
                    container: name.to_owned(),
                    has_syn: count > 0,
                    has_answer: count > 1,
                },
            ));
            let said = last_seen("a", &sightings);
            assert!(said.contains(expected), "{said}");
        }
    }
}
