//! What is measured, and how good overlay-dp has to be at it.

use std::fmt;

use overlay_lab::Wire;
use serde::{Deserialize, Serialize};

use crate::bed::Peer;
use crate::http::Requests;
use crate::published::Task;

/// Metrics that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    UdpRoundTrip,
    TcpRoundTrip,
    UdpRate,
    Stream,
    Loaded,
    Http(Requests),
    Published(Task, Requests),
    ToSocket,
    Encap,
    Decap,
}

impl Case {
    /// Cases that are measured on every kind of wire.
    pub const ON_ANY_WIRE: [Case; 4] = [
        Case::UdpRoundTrip,
        Case::TcpRoundTrip,
        Case::UdpRate,
        Case::Stream,
    ];

    /// Cases that take long, and are only measured on the first wire.
    pub const ON_ONE_WIRE: [Case; 11] = [
        Case::Loaded,
        Case::Http(Requests::KeepAlive),
        Case::Http(Requests::Close),
        Case::Http(Requests::Large),
        Case::Published(Task::Local, Requests::KeepAlive),
        Case::Published(Task::Local, Requests::Close),
        Case::Published(Task::Local, Requests::Large),
        Case::Published(Task::Remote, Requests::KeepAlive),
        Case::Published(Task::Remote, Requests::Close),
        Case::Published(Task::Remote, Requests::Large),
        Case::Published(Task::Alternating, Requests::Close),
    ];

    /// Cases with live frames, for which the kind of wire doesn't matter.
    pub const LIVE: [Case; 3] = [Case::ToSocket, Case::Encap, Case::Decap];

    /// Whether this can be measured with a peer.
    pub fn is_for(self, peer: Peer) -> bool {
        match self {
            _ if peer == Peer::HostMode => matches!(self, Case::Published(Task::Local, _)),
            _ if peer.has_tasks() => matches!(self, Case::Published(..) | Case::Http(_)),
            Case::ToSocket | Case::Encap if peer.is_through_nat() => false,
            Case::Published(..) => matches!(peer, Peer::Kernel | Peer::Vip | Peer::Aliased),
            _ if peer == Peer::Aliased => false,
            Case::Http(_) => !matches!(peer, Peer::Bare | Peer::Xdp | Peer::Tcx),
            // The other cases bind to the address that they send to.
            _ if peer == Peer::Vip => false,
            // The kernel reuses the page of a sent frame, whose addresses routing has changed by
            // then. Docker's path is that of kernel vxlan, but its ends are out of reach.
            Case::ToSocket | Case::Encap => !matches!(
                peer,
                Peer::Bare | Peer::Docker | Peer::Encrypted | Peer::Previous | Peer::Wireguard
            ),
            // Frames passed on by tcx are skbs already, so the container's XDP program doesn't see them.
            Case::Decap => matches!(peer, Peer::Kernel | Peer::Xdp),
            _ => true,
        }
    }

    /// The metrics that a slice returns, in this order.
    pub fn metrics(self) -> Vec<Metric> {
        match self {
            Case::UdpRoundTrip => vec![Metric::UdpP50, Metric::UdpP99],
            Case::TcpRoundTrip => vec![Metric::TcpP50, Metric::TcpP99],
            Case::UdpRate => vec![Metric::UdpRate, Metric::UdpLoss],
            Case::Stream => vec![Metric::Stream, Metric::StreamCpu],
            Case::Loaded => vec![Metric::LoadedP50, Metric::LoadedP99],
            Case::Http(Requests::KeepAlive) => vec![Metric::HttpKeepAlive],
            Case::Http(Requests::Close) => vec![Metric::HttpClose],
            Case::Http(Requests::Large) => vec![Metric::HttpLarge],
            Case::Published(task @ Task::Alternating, requests) => {
                vec![Metric::Published(task, requests), Metric::RepeatedSyns]
            }
            Case::Published(task, requests) => vec![Metric::Published(task, requests)],
            Case::ToSocket => vec![Metric::ToSocket],
            Case::Encap => vec![Metric::Encap],
            Case::Decap => vec![Metric::Decap],
        }
    }
}

/// A number with a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Metric {
    UdpP50,
    UdpP99,
    TcpP50,
    TcpP99,
    UdpRate,
    UdpLoss,
    Stream,
    StreamCpu,
    LoadedP50,
    LoadedP99,
    HttpKeepAlive,
    HttpClose,
    HttpLarge,
    RepeatedSyns,
    Published(Task, Requests),
    ToSocket,
    Encap,
    Decap,
}

impl Metric {
    pub fn unit(self) -> &'static str {
        match self {
            Metric::UdpP50 | Metric::UdpP99 | Metric::TcpP50 | Metric::TcpP99 => "µs",
            Metric::UdpRate | Metric::ToSocket | Metric::Encap | Metric::Decap => "k/s",
            Metric::LoadedP50 | Metric::LoadedP99 => "µs",
            Metric::HttpKeepAlive
            | Metric::HttpClose
            | Metric::HttpLarge
            | Metric::Published(..) => "k/s",
            Metric::UdpLoss => "%",
            Metric::RepeatedSyns => "per turn",
            Metric::Stream => "Gbit/s",
            Metric::StreamCpu => "CPU s/GB",
        }
    }

    pub fn more_is_better(self) -> bool {
        match self {
            Metric::UdpP50 | Metric::UdpP99 | Metric::TcpP50 | Metric::TcpP99 => false,
            Metric::LoadedP50 | Metric::LoadedP99 => false,
            Metric::UdpLoss | Metric::StreamCpu | Metric::RepeatedSyns => false,
            Metric::HttpKeepAlive
            | Metric::HttpClose
            | Metric::HttpLarge
            | Metric::Published(..) => true,
            Metric::UdpRate | Metric::Stream => true,
            Metric::ToSocket | Metric::Encap | Metric::Decap => true,
        }
    }

    /// The ratios that `--strict` demands. Each is about half a tenth worse than the usual one, so that
    /// chance passes and a regression of a tenth fails. Ratios to bare routing differ least between machines.
    pub fn goals(self, wire: Option<Wire>) -> Vec<Goal> {
        let (kernel, bare) = match (self, wire) {
            // socat takes most of the time there.
            (_, Some(Wire::Tun)) => (None, None),
            (Metric::UdpP50 | Metric::TcpP50, _) => (None, Some(1.06)),
            (Metric::UdpP99 | Metric::TcpP99, _) => (None, Some(1.10)),
            (Metric::UdpRate, _) => (None, Some(0.97)),
            (Metric::Stream, Some(Wire::Mtu)) => (Some(1.01), None),
            (Metric::Stream, Some(Wire::MtuGro)) => (None, Some(0.84)),
            (Metric::Stream, _) => (None, Some(0.93)),
            (Metric::StreamCpu, Some(Wire::Mtu)) => (Some(1.00), None),
            (Metric::StreamCpu, Some(Wire::MtuGro)) => (None, Some(1.17)),
            (Metric::StreamCpu, _) => (None, Some(1.07)),
            (Metric::HttpKeepAlive, _) => (Some(1.24), None),
            (Metric::HttpClose, _) => (Some(1.30), None),
            (Metric::HttpLarge, _) => (Some(1.18), None),
            (Metric::Published(Task::Local, Requests::KeepAlive), _) => (Some(0.80), None),
            (Metric::Published(Task::Local, Requests::Close), _) => (Some(0.75), None),
            (Metric::Published(Task::Local, Requests::Large), _) => (Some(0.83), None),
            (Metric::Published(Task::Remote, Requests::KeepAlive), _) => (Some(1.00), None),
            (Metric::Published(Task::Remote, Requests::Close), _) => (Some(0.88), None),
            (Metric::Published(Task::Remote, Requests::Large), _) => (Some(1.02), None),
            (Metric::Published(Task::Alternating, _), _) => (Some(0.85), None),
            (Metric::RepeatedSyns, _) => (None, None),
            (Metric::ToSocket, _) => (Some(1.5), None),
            (Metric::Encap, _) => (Some(6.8), None),
            (Metric::Decap, _) => (Some(6.6), None),
            (Metric::UdpLoss | Metric::LoadedP50 | Metric::LoadedP99, _) => (None, None),
        };
        let docker = matches!(self, Metric::UdpP50 | Metric::TcpP50).then_some(0.70);
        let judged: &[Peer] = match self {
            Metric::Encap | Metric::Decap => &[Peer::Xdp],
            Metric::Published(..) => &[Peer::Vip, Peer::Aliased],
            _ => &[Peer::Auto],
        };
        let mut all = Vec::new();
        for (to, ratio) in [
            (Peer::Kernel, kernel),
            (Peer::Bare, bare),
            (Peer::Docker, docker),
        ] {
            all.extend(judged.iter().filter_map(|&of| {
                Some(Goal {
                    of,
                    to,
                    ratio: ratio?,
                })
            }));
        }
        if self == Metric::HttpClose {
            all.extend(
                [(Peer::Vip, 0.78), (Peer::Policies, 0.72)].map(|(of, ratio)| Goal {
                    of,
                    to: Peer::Auto,
                    ratio,
                }),
            );
        }
        let swarm = self.swarm_goals().iter();
        all.extend(swarm.map(|&(to, ratio)| Goal {
            of: Peer::Swarm,
            to,
            ratio,
        }));
        all
    }

    /// The ratios of Swarm's services on our network to those on Docker's. Unlike the other
    /// ratios, these are targets, and not derived from the usual results.
    fn swarm_goals(self) -> &'static [(Peer, f64)] {
        match self {
            Metric::Published(Task::Local, _) => &[(Peer::HostMode, 1.0), (Peer::Mesh, 1.25)],
            Metric::Published(Task::Remote, Requests::Large) => &[(Peer::Mesh, 1.35)],
            Metric::Published(Task::Remote, _) => &[(Peer::Mesh, 1.5)],
            Metric::HttpKeepAlive | Metric::HttpClose => &[(Peer::Mesh, 1.43)],
            Metric::HttpLarge => &[(Peer::Mesh, 1.3)],
            _ => &[],
        }
    }
}

impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Metric::UdpP50 => "UDP round trip p50",
            Metric::UdpP99 => "UDP round trip p99",
            Metric::TcpP50 => "TCP round trip p50",
            Metric::TcpP99 => "TCP round trip p99",
            Metric::UdpRate => "UDP 64 B rate",
            Metric::UdpLoss => "UDP 64 B loss",
            Metric::Stream => "TCP stream",
            Metric::StreamCpu => "TCP stream CPU",
            Metric::LoadedP50 => "latency under load p50",
            Metric::LoadedP99 => "latency under load p99",
            Metric::HttpKeepAlive => "HTTP keep-alive",
            Metric::HttpClose => "HTTP connections",
            Metric::HttpLarge => "HTTP 100 kB",
            Metric::Published(task, requests) => {
                let place = match task {
                    Task::Local => "local",
                    Task::Remote => "remote",
                    Task::Alternating => "alternating",
                };
                return f.pad(&format!(
                    "published {place} {}",
                    Case::Http(*requests).metrics()[0]
                ));
            }
            Metric::RepeatedSyns => "published alternating HTTP, repeated SYNs",
            Metric::ToSocket => "live frames to a socket",
            Metric::Encap => "live frames encap",
            Metric::Decap => "live frames decap",
        })
    }
}

/// A ratio of one peer to another that must be reached.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    pub of: Peer,
    pub to: Peer,
    pub ratio: f64,
}
