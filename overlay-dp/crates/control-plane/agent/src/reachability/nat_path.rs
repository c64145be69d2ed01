//! The paths to hosts behind NAT, as users see them.

use overlay_api::{PathInfo, PathKind};
use overlay_cluster::Cluster;
use overlay_core::model::HostId;
use overlay_path::{Obstacle, RelayAddr, RelayStatus, Remote, Way};

/// Describes the path to a host that is known by its path address.
pub fn path_info(cluster: &Cluster, host: HostId) -> PathInfo {
    let status = cluster.paths().status(host);
    let name_of = |id: HostId| cluster.state(|state| state.host_label(id));
    let (kind, address, relay) = match status.map(|status| status.way) {
        None => (PathKind::Idle, None, None),
        Some(None) => (PathKind::None, None, None),
        Some(Some(Way::Direct(Remote::Udp(addr)))) => (PathKind::Direct, Some(addr), None),
        Some(Some(Way::Direct(Remote::Stream(_)))) => (PathKind::Tcp, None, None),
        Some(Some(Way::Relay(relay))) => (PathKind::Relayed, None, Some(name_of(relay))),
    };
    let obstacle = status.and_then(|status| status.obstacle);
    PathInfo {
        kind,
        address,
        relay,
        reason: obstacle.map(|obstacle| reason(obstacle).0.to_owned()),
        explanation: obstacle.map(|obstacle| reason(obstacle).1.to_owned()),
    }
}

/// Names the ports to open if this host is behind NAT and reaches no relay. All that it sends to
/// managers takes these, so it is cut off.
pub fn relay_problem(cluster: &Cluster) -> Option<String> {
    let relays = cluster.paths().relays();
    let is_cut_off = !relays.is_empty() && relays.iter().all(|it| it.remote.is_none());
    let ports = |relay: &RelayStatus| {
        let RelayAddr { udp, tcp_port } = relay.addr;
        let tcp = tcp_port.map_or(String::new(), |port| format!(" or {port}/tcp"));
        format!("{}/udp{tcp} to {}", udp.port(), udp.ip())
    };
    (is_cut_off && cluster.me().is_behind_nat()).then(|| {
        let ports: Vec<String> = relays.iter().map(ports).collect();
        format!(
            "this host reaches no relay: unless the managers are down, allow {}",
            ports.join(", ")
        )
    })
}

/// A name for programs, and a text for people.
fn reason(obstacle: Obstacle) -> (&'static str, &'static str) {
    match obstacle {
        Obstacle::NoRelay => (
            "no-relay",
            "this host reaches no relay: see 'overlay-dp cluster status'",
        ),
        Obstacle::Silent => (
            "silent",
            "it answers through no relay: it is down, or reaches none that this host reaches",
        ),
        Obstacle::NoUdpHere => (
            "no-udp-here",
            "UDP from this host reaches no relay: a firewall drops it",
        ),
        Obstacle::NoUdpThere => (
            "no-udp-there",
            "UDP from that host reaches no relay: a firewall drops it",
        ),
        Obstacle::Checking => ("checking", "a direct path is being looked for"),
        Obstacle::ChecksFailed => (
            "checks-failed",
            "hole punching has failed, as it does if a NAT changes ports: forward a UDP port to one of the two, and \
             give it to --path-port there",
        ),
    }
}
