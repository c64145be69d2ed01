//! Finds the conntrack entries of connections that their containers no longer have.
//!
//! A container's kernel gives up on a vanished peer without a FIN or RST, so the programs can't know.
//! The search reads the whole table, and therefore only runs while a quota is nearly full.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result};
use overlay_common::conntrack::{Entry, FlowKey, Key, Kind, Ticket};
use overlay_common::wire::{PROTO_TCP, be16};
use overlay_core::model::SubnetAlias;
use overlay_dataplane::bpf::{Bpf, Orphans};
use overlay_host::sockets;
use overlay_netfilter::conntrack::{self, Filter};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::local::{ContainerPort, LocalState, open_netns};

/// Runs one search at a time, in another thread.
#[derive(Default)]
pub struct Reclaimer {
    search: Option<JoinHandle<()>>,
}

impl Reclaimer {
    /// Starts a search if a container runs out of room.
    ///
    /// # Errors
    /// Fails if the maps can't be read.
    pub fn poll(&mut self, bpf: &Bpf, local: &LocalState) -> Result<()> {
        if self.search.as_ref().is_some_and(|it| !it.is_finished()) {
            return Ok(());
        }
        let crowded = bpf.crowded_ports()?.into_iter();
        let ports = crowded.filter_map(|ifindex| local.port_at(ifindex));
        let ports: Vec<_> = ports.cloned().collect();
        if !ports.is_empty() {
            let table = bpf.orphans()?;
            self.search = Some(spawn_blocking(move || {
                if let Err(error) = search(table, &ports) {
                    tracing::warn!("can't read the tracked connections: {error:#}");
                }
            }));
        }
        Ok(())
    }
}

fn search(mut table: Orphans, ports: &[ContainerPort]) -> Result<()> {
    // The entries are read first, so each is older than the list of sockets.
    let mut entries: HashMap<u32, Vec<(Key, Entry)>> = HashMap::new();
    let mut moved = HashSet::new();
    for (key, entry) in table.idle_entries()? {
        if key.kind == Kind::REPLY && !entry.peer.is_router() {
            moved.insert(key.flow);
        } else {
            entries.entry(key.port).or_default().push((key, entry));
        }
    }
    let mut orphans = Vec::new();
    for port in ports {
        let mut entries = entries.remove(&port.ifindex()).unwrap_or_default();
        // A redirected connection that has got another port doesn't name its socket.
        entries.retain(|(key, _)| key.kind != Kind::REPLY || !moved.contains(&key.flow));
        match Connections::read(port) {
            Ok(live) => orphans.extend(live.orphans(&entries)),
            Err(error) => tracing::warn!(
                container = %port.endpoint.name,
                "can't read its sockets, so its dead connections keep their room: {error:#}"
            ),
        }
    }
    // Serials are random, so this gives each port its share of the queue.
    orphans.sort_unstable_by_key(|ticket| ticket.serial);
    table.replace(&orphans);
    Ok(())
}

/// The TCP connections that a container's kernel knows.
struct Connections {
    /// The container's own addresses. It only forwards the packets of others. `None` for a router, whose
    /// host tracks all of its connections.
    ips: Option<Vec<IpAddr>>,
    /// The remote addresses for each local one, [`without_alias`].
    peers: HashMap<SocketAddr, HashSet<SocketAddr>>,
    /// How many it has had in all.
    opens: u64,
}

impl Connections {
    fn read(port: &ContainerPort) -> Result<Connections> {
        let ips = (!port.endpoint.router).then(|| port.endpoint.ips.clone());
        let read = move || {
            let mut peers: HashMap<_, HashSet<_>> = HashMap::new();
            let mut add = |local, peer| {
                peers
                    .entry(without_alias(local))
                    .or_default()
                    .insert(without_alias(peer))
            };
            // One pass may miss a socket while others come and go.
            for socket in sockets::tcp_connections()?
                .into_iter()
                .chain(sockets::tcp_connections()?)
            {
                add(socket.local, socket.peer);
            }
            // With NAT in the container, as for a sidecar, the sockets have other addresses.
            conntrack::for_each(Filter::All, |flow| {
                if flow.protocol == PROTO_TCP && (flow.from, flow.to) != (flow.reply_to, flow.by) {
                    add(flow.to, flow.from);
                    add(flow.reply_to, flow.by);
                }
            })?;
            let opens = sockets::tcp_opens().context("no TCP counters")?;
            Ok(Connections { ips, peers, opens })
        };
        match port.endpoint.router {
            true => read(),
            false => open_netns(&port.netns)?.run(read)?,
        }
    }

    /// The entries without a connection. An entry of a policy has the translated addresses of a
    /// connection through a VIP, and so is among them: the VIP's entry admits the replies.
    fn orphans(&self, entries: &[(Key, Entry)]) -> Vec<Ticket> {
        let gone = entries.iter().filter(|(key, _)| self.lacks(key));
        let ticket = |&(key, Entry { serial, .. })| Ticket { key, serial };
        let orphans: Vec<Ticket> = gone.map(ticket).collect();
        // If the kernel never had so many, they belong to another stack, such as a virtual machine's.
        match self.ips.is_some()
            && orphans.len() as u64 > self.opens.saturating_mul(Kind::QUOTAS as u64)
        {
            true => Vec::new(),
            false => orphans,
        }
    }

    fn lacks(&self, Key { kind, flow, .. }: &Key) -> bool {
        let (source, destination) = addresses(flow);
        let (local, peer) = match *kind {
            // The socket's peer is the address from before the host's redirection.
            Kind::REPLY => (destination, None),
            Kind::ACCEPTED => (destination, Some(source)),
            _ => (source, Some(destination)),
        };
        let has_peer =
            |peers: &HashSet<_>| peer.is_none_or(|peer| peers.contains(&without_alias(peer)));
        let is_own = self
            .ips
            .as_ref()
            .is_none_or(|ips| ips.contains(&local.ip()));
        is_own && !self.peers.get(&without_alias(local)).is_some_and(has_peer)
    }
}

/// Makes an address and its aliases the same, because the host and the programs see different ones.
fn without_alias(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(
        SubnetAlias::preferred(address.ip().into()).alias.ip(),
        address.port(),
    )
}

/// A flow's source and destination.
fn addresses(flow: &FlowKey) -> (SocketAddr, SocketAddr) {
    let [s0, s1, d0, d1] = flow.ports;
    let address = |ip, port| SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), port);
    (
        address(flow.src, be16(s0, s1)),
        address(flow.dst, be16(d0, d1)),
    )
}

#[cfg(test)]
mod tests {
    use overlay_common::wire::ip16;

    use super::*;

    #[test]
    fn only_connections_that_the_containers_kernel_has_lost_are_orphans() {
        let [own, other_port, routed, peer, gone] = [
            "10.0.0.2:80",
            "10.0.0.2:81",
            "10.9.0.2:80",
            "10.0.0.3:7",
            "10.0.0.3:8",
        ]
        .map(|it| it.parse::<SocketAddr>().unwrap());
        let mut live = Connections {
            ips: Some(vec![own.ip()]),
            peers: [(without_alias(own), [without_alias(peer)].into())].into(),
            opens: 9,
        };
        for (kind, src, dst, is_orphan) in [
            (Kind::INGRESS, own, peer, false),
            (Kind::INGRESS, own, gone, true),
            (Kind::INGRESS, routed, gone, false),
            (Kind::SERVICE, own, peer, false),
            (Kind::OPENED, other_port, peer, true),
            (Kind::ACCEPTED, peer, own, false),
            (Kind::ACCEPTED, gone, own, true),
            (Kind::REPLY, gone, own, false),
            (Kind::REPLY, peer, other_port, true),
        ] {
            let flow = FlowKey {
                src: ip16(src.ip()),
                dst: ip16(dst.ip()),
                ports: [0, src.port() as u8, 0, dst.port() as u8],
                ..FlowKey::default()
            };
            let entries = [(
                Key {
                    port: 7,
                    kind,
                    flow,
                },
                Entry::default(),
            )];
            for (opens, expected) in [(9, is_orphan), (0, false)] {
                live.opens = opens;
                assert_eq!(
                    live.orphans(&entries).len() == 1,
                    expected,
                    "{kind:?} {src} {dst} {opens}"
                );
            }
        }
    }
}
