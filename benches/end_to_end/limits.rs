//! How good overlay-dp has to be, and how good we want it to be.

use overlay_lab::Wire;

use crate::http::Requests;
use crate::lookups::Name;
use crate::metric::Metric;
use crate::peer::Peer;
use crate::published::Task;

/// A ratio of one peer to another that must be reached.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// Our peer.
    pub of: Peer,
    /// The peer that it is compared with.
    pub to: Peer,
    /// The worst ratio that passes.
    pub ratio: f64,
}

/// The ratios that a run demands. Each lies outside the noise around the usual result, so only a regression
/// fails. Ratios to bare routing differ least between machines.
pub fn limits(metric: Metric, wire: Option<Wire>) -> Vec<Limit> {
    use Peer::{
        Aliased, Auto, Bare, Docker, Kernel, Mesh, Policies, Swarm, SwarmOlder, Vip, VipOlder, Xdp,
    };
    let published = |ratio, in_swarm| {
        vec![
            (Vip, Kernel, ratio),
            (Aliased, Kernel, ratio),
            (VipOlder, Kernel, ratio),
            (Swarm, Mesh, in_swarm),
            (SwarmOlder, Mesh, in_swarm),
        ]
    };
    let all = match (metric, wire) {
        // socat takes most of the time there.
        (_, Some(Wire::Tun)) => vec![],
        (Metric::UdpP50 | Metric::TcpP50, _) => vec![(Auto, Bare, 1.12), (Auto, Docker, 0.75)],
        (Metric::UdpP99 | Metric::TcpP99, _) => vec![(Auto, Bare, 1.25)],
        (Metric::UdpRate, _) => vec![(Auto, Bare, 0.92)],
        (Metric::Stream, Some(Wire::Mtu)) => vec![(Auto, Kernel, 0.95)],
        (Metric::Stream, Some(Wire::MtuGro)) => vec![(Auto, Bare, 0.75)],
        (Metric::Stream, _) => vec![(Auto, Bare, 0.82)],
        (Metric::StreamCpu, Some(Wire::Mtu)) => vec![(Auto, Kernel, 1.05)],
        (Metric::StreamCpu, Some(Wire::MtuGro)) => vec![(Auto, Bare, 1.35)],
        (Metric::StreamCpu, _) => vec![(Auto, Bare, 1.25)],
        (Metric::HttpKeepAlive | Metric::HttpLarge, _) => {
            vec![(Auto, Kernel, 1.10), (Swarm, Mesh, 1.20)]
        }
        (Metric::HttpClose, _) => vec![
            (Auto, Kernel, 1.10),
            (Vip, Auto, 0.65),
            (Policies, Auto, 0.55),
            (Swarm, Mesh, 1.20),
        ],
        (Metric::Published(Task::Local, _), _) => published(0.65, 0.95),
        (Metric::Published(Task::Remote, Requests::KeepAlive | Requests::Large), _) => {
            published(0.85, 1.05)
        }
        (Metric::Published(..), _) => published(0.80, 1.00),
        (Metric::Bystander(..), _) => vec![(Swarm, Mesh, 0.85)],
        (Metric::LookupRate(Name::FirstOutside), _) => vec![(Swarm, Mesh, 0.60)],
        (Metric::LookupLatency(Name::FirstOutside), _) => vec![(Swarm, Mesh, 1.60)],
        (Metric::LookupRate(Name::First), _) => vec![(Swarm, Mesh, 1.10)],
        (Metric::LookupRate(_), _) => vec![(Swarm, Mesh, 1.50)],
        (Metric::LookupLatency(_), _) => vec![(Swarm, Mesh, 1.00)],
        (Metric::ByName, _) => vec![(Swarm, Mesh, 1.20)],
        // The rates have the limits, and this only explains them.
        (Metric::RequestCpu | Metric::NetworkCpu, _) => vec![],
        (Metric::ToSocket, _) => vec![(Auto, Kernel, 1.5)],
        (Metric::Encap, _) => vec![(Xdp, Kernel, 6.8)],
        (Metric::Decap, _) => vec![(Xdp, Kernel, 6.6)],
        (Metric::UdpLoss | Metric::LoadedP50 | Metric::LoadedP99 | Metric::RepeatedSyns, _) => {
            vec![]
        }
    };
    let xdp = xdp_limit(metric).into_iter().flat_map(|ratio| {
        [
            (Xdp, Peer::Redirect, ratio),
            (Peer::XdpUplink, Peer::RedirectUplink, ratio),
        ]
    });
    all.into_iter()
        .chain(xdp)
        .map(|(of, to, ratio)| Limit { of, to, ratio })
        .collect()
}

/// The worst ratio of our XDP programs to those that only redirect.
fn xdp_limit(metric: Metric) -> Option<f64> {
    match metric {
        Metric::UdpP50 | Metric::TcpP50 => Some(1.20),
        Metric::UdpRate => Some(0.80),
        Metric::Stream => Some(0.70),
        _ => None,
    }
}

/// Whether the summary shows a peer's ratio even if it is within its limit.
pub fn is_headline(metric: Metric, wire: Option<Wire>, peer: Peer) -> bool {
    match metric {
        Metric::UdpP50 | Metric::UdpRate => wire == Some(Wire::Mtu),
        Metric::Stream | Metric::HttpKeepAlive | Metric::HttpClose => true,
        Metric::Published(_, Requests::KeepAlive) => peer != Peer::Aliased,
        _ => false,
    }
}

/// The ratio that our swarm should have to one with only Docker. It is only printed.
pub fn swarm_goal(metric: Metric) -> Option<f64> {
    Some(match metric {
        Metric::HttpKeepAlive | Metric::HttpClose | Metric::HttpLarge => 1.5,
        Metric::Published(Task::Local, _) => 1.2,
        Metric::Published(Task::Remote, _) => 1.35,
        Metric::Bystander(..) => 0.97,
        Metric::LookupRate(Name::FirstOutside) => 0.8,
        Metric::LookupLatency(Name::FirstOutside) => 1.3,
        Metric::LookupRate(Name::Outside) => 2.0,
        Metric::LookupRate(_) => 1.5,
        Metric::LookupLatency(_) => 1.0,
        _ => return None,
    })
}
