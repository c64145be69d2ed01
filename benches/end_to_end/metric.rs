//! What is measured.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::http::Requests;
use crate::lookups::Name;
use crate::peer::Peer;
use crate::published::Task;
use crate::swarm::Bystander;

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
    Bystander(Bystander, Requests),
    Lookups(Name),
    ByName,
    RequestCost,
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

    /// The case of [`Case::on_one_wire`] that depends most on the wire, and so is measured on all that `--wire` names.
    pub const FORWARDED_GSO: Case = Case::Published(Task::Remote, Requests::Large);

    /// Cases that take long, and are only measured on the first wire.
    pub fn on_one_wire() -> Vec<Case> {
        let mut all = vec![Case::Loaded];
        all.extend(Requests::ALL.map(Case::Http));
        for task in [Task::Local, Task::Remote] {
            all.extend(Requests::ALL.map(|requests| Case::Published(task, requests)));
        }
        all.push(Case::Published(Task::Alternating, Requests::Close));
        for bystander in Bystander::ALL {
            all.extend(Requests::ALL.map(|requests| Case::Bystander(bystander, requests)));
        }
        all.extend(
            [
                Name::Service,
                Name::Tasks,
                Name::First,
                Name::BesideUpdate,
                Name::Outside,
                Name::FirstOutside,
            ]
            .map(Case::Lookups),
        );
        all.extend([Case::ByName, Case::RequestCost]);
        all
    }

    /// Whether it needs nginx.
    pub fn is_http(self) -> bool {
        matches!(
            self,
            Case::Http(_)
                | Case::Published(..)
                | Case::Bystander(..)
                | Case::ByName
                | Case::RequestCost
        )
    }

    /// Cases with live frames, for which the kind of wire doesn't matter.
    pub const LIVE: [Case; 3] = [Case::ToSocket, Case::Encap, Case::Decap];

    /// Whether this can be measured with a peer.
    pub fn is_for(self, peer: Peer) -> bool {
        match self {
            _ if peer.is_older() => matches!(self, Case::Published(Task::Remote, _)),
            Case::Bystander(..) | Case::Lookups(_) | Case::ByName | Case::RequestCost => {
                peer.has_tasks()
            }
            _ if peer.has_tasks() => self.is_http(),
            _ if peer != Peer::Xdp && peer.xdp_port_hook().is_some() => {
                Case::ON_ANY_WIRE.contains(&self) || self == Case::Loaded
            }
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
            Case::Bystander(bystander, requests) => vec![Metric::Bystander(bystander, requests)],
            Case::Lookups(name) => vec![Metric::LookupRate(name), Metric::LookupLatency(name)],
            Case::ByName => vec![Metric::ByName],
            Case::RequestCost => vec![Metric::RequestCpu, Metric::NetworkCpu],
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
    Bystander(Bystander, Requests),
    LookupRate(Name),
    LookupLatency(Name),
    ByName,
    RequestCpu,
    NetworkCpu,
    ToSocket,
    Encap,
    Decap,
}

impl Metric {
    pub fn unit(self) -> &'static str {
        match self {
            Metric::UdpP50 | Metric::UdpP99 | Metric::TcpP50 | Metric::TcpP99 => "µs",
            Metric::UdpRate | Metric::ToSocket | Metric::Encap | Metric::Decap => "k/s",
            Metric::LoadedP50 | Metric::LoadedP99 | Metric::LookupLatency(_) => "µs",
            Metric::HttpKeepAlive
            | Metric::HttpClose
            | Metric::HttpLarge
            | Metric::Published(..)
            | Metric::Bystander(..)
            | Metric::LookupRate(_)
            | Metric::ByName => "k/s",
            Metric::RequestCpu | Metric::NetworkCpu => "CPU µs",
            Metric::UdpLoss => "%",
            Metric::RepeatedSyns => "per turn",
            Metric::Stream => "Gbit/s",
            Metric::StreamCpu => "CPU s/GB",
        }
    }

    /// Whether a ratio is as good as `bound`, or better.
    pub fn reaches(self, ratio: f64, bound: f64) -> bool {
        if self.more_is_better() {
            ratio >= bound
        } else {
            ratio <= bound
        }
    }

    pub fn more_is_better(self) -> bool {
        match self {
            Metric::UdpP50 | Metric::UdpP99 | Metric::TcpP50 | Metric::TcpP99 => false,
            Metric::LoadedP50 | Metric::LoadedP99 | Metric::LookupLatency(_) => false,
            Metric::UdpLoss | Metric::StreamCpu | Metric::RepeatedSyns => false,
            Metric::RequestCpu | Metric::NetworkCpu => false,
            Metric::HttpKeepAlive
            | Metric::HttpClose
            | Metric::HttpLarge
            | Metric::Published(..)
            | Metric::Bystander(..)
            | Metric::LookupRate(_)
            | Metric::ByName => true,
            Metric::UdpRate | Metric::Stream => true,
            Metric::ToSocket | Metric::Encap | Metric::Decap => true,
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
            Metric::Bystander(bystander, requests) => {
                let path = match bystander {
                    Bystander::Egress => "egress",
                    Bystander::HostMode => "host mode",
                    Bystander::Node => "node's server",
                    Bystander::DockersOverlay => "Docker's overlay",
                };
                return f.pad(&format!("{path} {}", Case::Http(*requests).metrics()[0]));
            }
            Metric::LookupRate(Name::Service) => "lookup of a service, rate",
            Metric::LookupRate(Name::Tasks) => "lookup of tasks, rate",
            Metric::LookupRate(Name::Outside) => "lookup of an outside name, rate",
            Metric::LookupLatency(Name::Service) => "lookup of a service, latency",
            Metric::LookupLatency(Name::Tasks) => "lookup of tasks, latency",
            Metric::LookupLatency(Name::Outside) => "lookup of an outside name, latency",
            Metric::LookupRate(Name::FirstOutside) => "first lookup of an outside name, rate",
            Metric::LookupLatency(Name::FirstOutside) => "first lookup of an outside name, latency",
            Metric::LookupRate(Name::First) => "first lookup, rate",
            Metric::LookupLatency(Name::First) => "first lookup, latency",
            Metric::LookupRate(Name::BesideUpdate) => "lookup beside an update, rate",
            Metric::LookupLatency(Name::BesideUpdate) => "lookup beside an update, latency",
            Metric::ByName => "lookup and connection",
            Metric::RequestCpu => "cost of a request",
            Metric::NetworkCpu => "cost of a request, the network's part",
            Metric::RepeatedSyns => "published alternating HTTP, repeated SYNs",
            Metric::ToSocket => "live frames to a socket",
            Metric::Encap => "live frames encap",
            Metric::Decap => "live frames decap",
        })
    }
}
