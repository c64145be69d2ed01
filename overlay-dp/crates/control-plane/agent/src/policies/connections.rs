//! Tells conntrack which side has begun the flows that are older than their container's policies.
//! The programs haven't seen the first packets of these, and would apply the rules to both directions.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use overlay_common::policy::{Direction, EPHEMERAL};
use overlay_common::wire::PROTO_UDP;
use overlay_core::model::SubnetAlias;
use overlay_dataplane::Datapath;
use overlay_dataplane::bpf::{Restricted, Tracker};
use overlay_host::sockets::{self, Socket};
use overlay_host::tcp_diag::{self, Open};
use overlay_netfilter::conntrack::{self, Filter};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::local::{ContainerPort, LocalState, open_netns};

/// How often the counters of busy connections are read, to get consistent ones.
const DIAG_ATTEMPTS: u32 = 6;
/// Each attempt waits this much longer. A connection whose replies are dropped soon stands still.
const DIAG_PAUSE: Duration = Duration::from_millis(5);

/// Reads the sockets of the containers that have just been restricted, in another thread. Returns that, if
/// there are any.
pub fn track_older(datapath: &mut Datapath, local: &LocalState) -> Option<JoinHandle<()>> {
    let restricted = datapath.take_restricted().into_iter();
    let ports: Vec<_> = restricted
        .filter_map(|it| Some((local.port_at(it.ifindex)?.clone(), it)))
        .collect();
    if ports.is_empty() {
        return None;
    }
    let routers = ports
        .iter()
        .filter_map(|(port, _)| local.router(port.endpoint.vni));
    let mut aliases: Vec<SubnetAlias> = routers
        .flat_map(|router| router.subnet_aliases.clone())
        .collect();
    aliases.dedup();
    let tracker = datapath.bpf().tracker();
    Some(spawn_blocking(move || match tracker {
        Ok(mut tracker) => {
            let log = |port: &ContainerPort, result: Result<()>| {
                if let Err(error) = result
                    && !matches!(
                        error.downcast_ref(),
                        Some(overlay_host::Error::NoProcess(_))
                    )
                {
                    tracing::warn!(
                        container = %port.endpoint.name,
                        "can't read the container's sockets, so its policies may drop replies on \
                         connections that were already open: {error:#}"
                    );
                }
            };
            // UDP comes first: its sockets are read quickly, and lost replies aren't sent again.
            let mut udp = HashMap::new();
            for (port, _) in &ports {
                log(port, track_udp(port, &mut tracker, &mut udp));
            }
            if let Err(error) = track_routed(&udp, &aliases, &mut tracker) {
                tracing::warn!(
                    "can't read the host's conntrack, so policies may drop replies on existing UDP flows: {error:#}"
                );
            }
            for (port, restricted) in &ports {
                log(port, track_tcp(port, restricted, &mut tracker));
            }
        }
        Err(error) => tracing::warn!("can't track the connections of containers: {error:#}"),
    }))
}

/// The VNI and the port's ifindex for each address at which a container has a UDP socket.
type UdpSockets = HashMap<SocketAddr, (u32, u32)>;

fn track_udp(port: &ContainerPort, tracker: &mut Tracker, found: &mut UdpSockets) -> Result<()> {
    let place = (port.endpoint.vni.get(), port.ifindex());
    let mut add_sockets = || {
        let list = || (sockets::udp(), ephemeral_ports());
        let (sockets, ephemeral) = open_netns(&port.netns)?.run(list)?;
        let mut all_connected = HashMap::new();
        for socket in sockets?.iter().filter(|it| !it.local.ip().is_loopback()) {
            *all_connected.entry(socket.local.port()).or_insert(true) &= socket.is_established();
        }
        all_connected
            .into_iter()
            .try_for_each(|(local, connected)| {
                let ips = port.endpoint.ips.iter();
                found.extend(ips.map(|ip| (SocketAddr::new(*ip, local), place)));
                let opened = udp_direction(connected, ephemeral.contains(&local));
                tracker.add_socket(port.ifindex(), local, opened)
            })
    };
    let added = add_sockets();
    let listed = match added {
        Ok(()) => port.endpoint.ips.as_slice(),
        Err(_) => &[],
    };
    tracker.open_window(port.ifindex(), listed).and(added)
}

/// Records the flows that these sockets have begun through the host, to the outside or to a
/// Kubernetes service. The kernel's conntrack has seen their first datagrams.
fn track_routed(
    sockets: &UdpSockets,
    aliases: &[SubnetAlias],
    tracker: &mut Tracker,
) -> Result<()> {
    let mut added = Ok(());
    if !sockets.is_empty() {
        conntrack::for_each(Filter::All, |flow| {
            let from = SocketAddr::new(
                SubnetAlias::resolve(aliases, flow.from.ip()),
                flow.from.port(),
            );
            if let Some(place) = sockets.get(&from)
                // A machine outside may have the container's real address.
                && SubnetAlias::apply(aliases, from.ip()) == flow.from.ip()
                && flow.protocol == PROTO_UDP
                && added.is_ok()
            {
                added = tracker.add_opened_udp(*place, (from, flow.to));
            }
        })?;
    }
    added
}

/// The direction in which a UDP socket's flows begin, if it is a plain client or a plain server.
fn udp_direction(is_connected: bool, is_ephemeral: bool) -> Option<Direction> {
    match (is_connected, is_ephemeral) {
        (true, true) => Some(Direction::Egress),
        (false, false) => Some(Direction::Ingress),
        _ => None,
    }
}

fn track_tcp(port: &ContainerPort, restricted: &Restricted, tracker: &mut Tracker) -> Result<()> {
    let place = (port.endpoint.vni.get(), port.ifindex());
    for (socket, opened) in open_netns(&port.netns)?.run(tcp_origins)?? {
        if restricted.filter.sets(opened.reversed()).restrict() {
            tracker.add_connection(place, &socket, opened)?;
        }
    }
    Ok(())
}

/// The TCP connections in the thread's namespace whose direction can be found out.
fn tcp_origins() -> Result<Vec<(Socket, Direction)>> {
    let listening: HashSet<u16> = sockets::tcp_listeners()?
        .iter()
        .map(SocketAddr::port)
        .collect();
    let mut connections = sockets::tcp_connections()?;
    connections.retain(|socket| !socket.local.ip().is_loopback());
    let mut opens = HashMap::new();
    for attempt in 0..DIAG_ATTEMPTS {
        let is_missing = |it: &Socket| !opens.contains_key(&(it.local, it.peer));
        if !connections.iter().any(is_missing) {
            break;
        }
        sleep(DIAG_PAUSE * attempt);
        match tcp_diag::opens() {
            Ok(found) => opens.extend(found),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "can't read the counters of TCP sockets, so policies may drop replies on a \
                     container's existing connections: load the kernel module tcp_diag"
                );
                break;
            }
        }
    }
    let origin = |socket: Socket| {
        let open = opens.get(&(socket.local, socket.peer)).copied();
        let listens = listening.contains(&socket.local.port());
        Some((socket, tcp_origin(open, listens)?))
    };
    Ok(connections.into_iter().filter_map(origin).collect())
}

/// The direction of a TCP connection's SYN, by its counters and by whether its local port has a
/// listener.
fn tcp_origin(open: Option<Open>, listens: bool) -> Option<Direction> {
    match (open, listens) {
        (Some(Open::Passive), _) | (None, true) => Some(Direction::Ingress),
        (Some(Open::Active), false) => Some(Direction::Egress),
        // The first is a server with TCP Fast Open, or a client that shares a listener's port.
        (Some(Open::Active), true) | (None, false) => None,
    }
}

/// The ports that the kernel gives to clients in the thread's namespace.
fn ephemeral_ports() -> RangeInclusive<u16> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let parse = |range: String| {
        let mut ends = range.split_whitespace().map(str::parse);
        Some(ends.next()?.ok()?..=ends.next()?.ok()?)
    };
    range.ok().and_then(parse).unwrap_or(EPHEMERAL..=u16::MAX)
}
