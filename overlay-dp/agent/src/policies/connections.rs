//! Tells conntrack of the TCP connections that are older than their container's policies. Without
//! that, an idle connection would break if its server is the next to send.

use std::collections::HashSet;

use anyhow::Result;
use overlay_bpf::Tracker;
use overlay_common::policy::Direction;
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
    let (listening, connections) = open_netns(&port.netns)?.run(|| {
        let listening: HashSet<u16> = sockets::tcp_listeners().map(|it| it.port()).collect();
        (listening, sockets::tcp_connections().collect::<Vec<_>>())
    })?;
    let place = (port.endpoint.vni.get(), port.ifindex());
    for socket in connections.iter().filter(|it| !it.local.ip().is_loopback()) {
        let opened = match listening.contains(&socket.local.port()) {
            true => Direction::Ingress,
            false => Direction::Egress,
        };
        tracker.add(place, (socket.local, socket.peer), opened)?;
    }
    Ok(())
}
