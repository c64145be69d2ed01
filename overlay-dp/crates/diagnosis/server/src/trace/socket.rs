//! The last step of a trace: whether a program listens in the receiver, and what listens instead.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_agent::{ContainerPort, closed_mapping, peer};
use overlay_api::Publish;
use overlay_api::trace::{Protocol, Step, StepKind};
use overlay_common::resolver::{AGENT, DOCKER};
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_core::model::HostId;
use overlay_host::Netlink;
use overlay_host::tcp_diag::{self, Listener};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::PATIENCE;
use super::name::list;
use crate::ctx::Ctx;
use crate::peers::Question;

/// The place of this step.
pub const SOCKET: &str = "socket";
/// A server counts as stuck if connections wait for it, and their number doesn't fall for so long.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A request for this step alone.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sockets {
    /// The receiver's address in one of our networks.
    pub container: IpAddr,
    /// The client, if Docker forwards its packets to the interface by which the receiver reaches it.
    pub client: Option<IpAddr>,
    /// The host's port that such a client connects to.
    pub published: Option<u16>,
    /// The packet's protocol.
    pub protocol: Protocol,
    /// The packet's destination port.
    pub port: u16,
}

impl Sockets {
    /// Asks the receiver's host.
    pub async fn read(self, ctx: &Ctx, host: HostId) -> Result<Step> {
        if host == ctx.cluster.me().id {
            return self.read_here(ctx).await;
        }
        peer::request(&ctx.cluster, host, &Question::Sockets(self), PATIENCE).await
    }

    /// Reads them in a container of this host, unless its firewall keeps the client from getting there.
    pub async fn read_here(self, ctx: &Ctx) -> Result<Step> {
        let mut ports = ctx.ports().await?.into_iter();
        let port = ports.find(|port| port.endpoint.ips.contains(&self.container));
        let port = port.with_context(|| format!("{} has just gone: try again", self.container))?;
        let own = match self.client {
            Some(client) => port.source_for(client).await?,
            None => None,
        };
        let to = SocketAddr::new(own.unwrap_or(self.container), self.port);
        let is_tcp = self.protocol == Protocol::Tcp;
        let protocol = if is_tcp { PROTO_TCP } else { PROTO_UDP };
        if let Some((published, client)) = self.published.zip(self.client)
            && port.bridge_ips().contains(&to.ip())
            && let Some(found) = closed_mapping(protocol, published, client, to).await?
        {
            let step = Step::new(&ctx.cluster.me().name, "host", false, found.cause);
            return Ok(step.advice(found.remedy));
        }
        Ok(step(ctx, &port, self.protocol, to).await)
    }
}

/// A packet, and its receiver.
struct Delivery<'a> {
    host: &'a str,
    /// The container's service, or its own name.
    receiver: &'a str,
    to: SocketAddr,
    is_tcp: bool,
    /// If the packet's port is one that the receiver publishes, the port that it leads to.
    target: Option<u16>,
}

/// Reads the container's sockets. The step is always good, because scripts test policies without a server.
pub async fn step(ctx: &Ctx, port: &ContainerPort, protocol: Protocol, to: SocketAddr) -> Step {
    let (host, endpoint, is_tcp) = (
        &ctx.cluster.me().name,
        &port.endpoint,
        protocol == Protocol::Tcp,
    );
    let delivery = Delivery {
        host,
        receiver: endpoint.service.as_ref().unwrap_or(&endpoint.name),
        to,
        is_tcp,
        target: target_port(ctx, port, protocol, to.port()),
    };
    let listeners = async {
        let netns = port.open_container(&Netlink::new()?).await?;
        anyhow::Ok(spawn_blocking(move || netns.run(|| settled_listeners(to.port()))).await???)
    };
    match listeners.await {
        Ok(listeners) => delivery.evaluate(listeners),
        Err(error) => {
            Step::new(host, SOCKET, true, format!("{error:#}")).unchecked("the receiver's sockets")
        }
    }
}

/// The listeners of the thread's namespace. At this port, connections only count as waiting if they stay.
fn settled_listeners(port: u16) -> std::io::Result<Vec<Listener>> {
    let waiting = |all: &[Listener]| -> u32 {
        let at_port = all
            .iter()
            .filter(|listener| listener.address.port() == port);
        at_port.map(|listener| listener.waiting).sum()
    };
    let (started, mut all) = (std::time::Instant::now(), tcp_diag::listeners()?);
    while waiting(&all) > 0 && started.elapsed() < ACCEPT_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        let before = waiting(&std::mem::replace(&mut all, tcp_diag::listeners()?));
        if waiting(&all) < before {
            all.iter_mut().for_each(|listener| listener.waiting = 0);
        }
    }
    Ok(all)
}

fn target_port(ctx: &Ctx, port: &ContainerPort, protocol: Protocol, published: u16) -> Option<u16> {
    let protocol = protocol.port_protocol()?;
    let service = ctx
        .cluster
        .state(|state| state.find_service(port.endpoint.service.as_ref()?).cloned());
    let of_service = service.into_iter().flat_map(|service| service.publish);
    let mut all = of_service.map(Publish::from).chain(port.publish.clone());
    let found = all.find(|own| own.protocol == protocol && own.host_ports().contains(published))?;
    let target = found.port.checked_add(published - found.host_port)?;
    (target != published).then_some(target)
}

impl Delivery<'_> {
    fn evaluate(&self, mut listeners: Vec<Listener>) -> Step {
        let Delivery {
            host,
            receiver,
            to,
            is_tcp,
            ..
        } = *self;
        listeners.retain(|listener| {
            ![DOCKER, AGENT]
                .map(IpAddr::from)
                .contains(&listener.address.ip())
        });
        let on_port =
            Vec::from_iter(listeners.iter().filter(|listener| {
                (listener.is_tcp, listener.address.port()) == (is_tcp, to.port())
            }));
        let matching = on_port
            .iter()
            .filter(|listener| receives(listener, to.ip()));
        if let Some(listener) = matching.min_by_key(|listener| {
            (
                listener.is_full,
                listener.address.is_ipv6(),
                listener.waiting,
            )
        }) {
            let step = Step::new(
                host,
                SOCKET,
                true,
                format!("a program listens on {}", describe(listener)),
            );
            return if listener.is_full || listener.waiting > 0 {
                step.cause(format!(
                    "{receiver} does not accept the connections that wait at port {}",
                    to.port()
                ))
                .advice("its server hangs, is paused or is overloaded, so see its log")
            } else if to.is_ipv4() && listener.address.is_ipv6() && listener.is_dual_stack.is_none()
            {
                step.unchecked("whether that socket takes IPv4")
            } else {
                step
            };
        }
        let (port, all) = (
            to.port(),
            list(BTreeSet::from_iter(listeners.iter().map(describe))),
        );
        let (wanted, near) = (
            format!("{port}/{}", protocol_name(is_tcp)),
            list(BTreeSet::from_iter(
                on_port.iter().map(|listener| listener.address),
            )),
        );
        let rebind = format!(
            "bind its server to {}",
            if to.is_ipv4() { "0.0.0.0" } else { "[::]" }
        );
        let (cause, advice) = match self.target {
            _ if !on_port.is_empty() => {
                let outward = Vec::from_iter(
                    on_port
                        .iter()
                        .filter(|listener| !listener.address.ip().is_loopback()),
                );
                let place = if outward.is_empty() {
                    "loopback"
                } else if outward
                    .iter()
                    .any(|listener| listener.address.is_ipv4() == to.is_ipv4())
                {
                    "another of its addresses"
                } else if to.is_ipv4() {
                    "IPv6"
                } else {
                    "IPv4"
                };
                (
                    format!("{receiver} listens only on {place} ({near})"),
                    rebind,
                )
            }
            Some(target) => (
                format!("{receiver} does not listen on {wanted}, which is its published port"),
                format!("between containers, use the target port {target}"),
            ),
            None if listeners.is_empty() => (
                format!("nothing listens in {receiver}"),
                "see in its log whether its server has started".to_owned(),
            ),
            None => (
                format!("{receiver} does not listen on {wanted}, only on {all}"),
                "correct the port or the protocol".to_owned(),
            ),
        };
        let says = format!("nothing listens on {to}/{}", protocol_name(is_tcp));
        let mut step = Step::new(host, SOCKET, true, says);
        step.kind = Some(StepKind::NoListener);
        step.details
            .extend((!all.is_empty()).then(|| format!("its listeners: {all}")));
        step.cause(cause).advice(advice)
    }
}

fn receives(listener: &Listener, to: IpAddr) -> bool {
    let own = listener.address.ip();
    let has_family =
        own.is_ipv4() == to.is_ipv4() || own.is_ipv6() && listener.is_dual_stack != Some(false);
    own == to || own.is_unspecified() && has_family
}

fn describe(listener: &Listener) -> String {
    format!("{}/{}", listener.address, protocol_name(listener.is_tcp))
}

fn protocol_name(is_tcp: bool) -> &'static str {
    if is_tcp { "tcp" } else { "udp" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_names_what_listens_instead() {
        for (to, listeners, expected) in [
            ("10.0.0.2:80", "0.0.0.0:80", None),
            ("10.0.0.2:80", "[::]:80/dual", None),
            ("10.0.0.2:80", "127.0.0.1:80 10.0.0.2:80", None),
            (
                "10.0.0.2:80",
                "127.0.0.1:80 [::1]:80",
                Some("only on loopback"),
            ),
            ("10.0.0.2:80", "[::]:80", Some("only on IPv6")),
            ("[fd00::2]:80", "0.0.0.0:80", Some("only on IPv4")),
            (
                "10.0.0.2:80",
                "10.0.1.2:80",
                Some("another of its addresses"),
            ),
            (
                "10.0.0.2:80",
                "0.0.0.0:80/udp",
                Some("only on 0.0.0.0:80/udp"),
            ),
            ("10.0.0.2:80", "127.0.0.11:4711", Some("nothing listens")),
            ("10.0.0.2:80", "0.0.0.0:80/full", Some("does not accept")),
            ("10.0.0.2:80", "0.0.0.0:80/stuck", Some("does not accept")),
            ("10.0.0.2:8080", "0.0.0.0:80", Some("published port")),
        ] {
            let listeners = listeners.split(' ').map(|word| {
                let (address, flag) = word.split_once('/').unwrap_or((word, ""));
                Listener {
                    address: address.parse().unwrap(),
                    is_tcp: flag != "udp",
                    is_dual_stack: Some(flag == "dual"),
                    waiting: (flag == "stuck").into(),
                    is_full: flag == "full",
                }
            });
            let to: SocketAddr = to.parse().unwrap();
            let delivery = Delivery {
                host: "host1",
                receiver: "web",
                to,
                is_tcp: true,
                target: (to.port() == 8080).then_some(80),
            };
            let step = delivery.evaluate(listeners.collect());
            let found = step
                .cause
                .as_ref()
                .map(|cause| expected.is_some_and(|words| cause.contains(words)));
            assert!(step.good && found == expected.map(|_| true), "{step:?}");
        }
    }
}
