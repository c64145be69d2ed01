//! Tells conntrack of the TCP connections that are older than their container's policies. Without
//! that, an idle connection would break if its server is the next to send.

use std::collections::HashSet;

use anyhow::Result;
use overlay_bpf::Tracker;
use overlay_common::policy::{Direction, EPHEMERAL};
use overlay_host::sockets;

use crate::datapath::Datapath;
use crate::local::{ContainerPort, LocalState, open_netns};

/// Records the connections of the containers that have just been restricted, in another thread.
pub fn track_older(datapath: &mut Datapath, local: &LocalState) {
    let restricted = datapath.take_restricted().into_iter();
    let ports: Vec<_> = restricted
        .filter_map(|it| local.port_at(it).cloned())
        .collect();
    if ports.is_empty() {
        return;
    }
    let tracker = datapath.bpf().tracker();
    tokio::task::spawn_blocking(move || match tracker {
        Ok(mut tracker) => {
            for port in ports {
                if let Err(error) = track(&port, &mut tracker) {
                    tracing::debug!(container = %port.endpoint.name, "can't list its connections: {error:#}");
                }
            }
        }
        Err(error) => tracing::warn!("can't track the connections of containers: {error:#}"),
    });
}

fn track(port: &ContainerPort, tracker: &mut Tracker) -> Result<()> {
    let (listening, connections, first_ephemeral) = open_netns(&port.netns)?.run(|| {
        let listening: HashSet<u16> = sockets::tcp_listeners().map(|it| it.port()).collect();
        let connections: Vec<_> = sockets::tcp_connections().collect();
        (listening, connections, first_ephemeral_port())
    })?;
    let place = (port.endpoint.vni.get(), port.ifindex());
    for socket in connections.iter().filter(|it| !it.local.ip().is_loopback()) {
        // A server may have closed its listener, but then its port is not that of a client.
        let port = socket.local.port();
        let opened = match listening.contains(&port) || port < first_ephemeral {
            true => Direction::Ingress,
            false => Direction::Egress,
        };
        tracker.add(place, (socket.local, socket.peer), opened)?;
    }
    Ok(())
}

/// The lowest port that the kernel gives to clients in the thread's namespace.
fn first_ephemeral_port() -> u16 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let first = |range: String| range.split_whitespace().next()?.parse().ok();
    range.ok().and_then(first).unwrap_or(EPHEMERAL)
}
