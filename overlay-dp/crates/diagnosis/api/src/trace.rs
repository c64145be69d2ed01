//! The API for tracing a packet: where it would go, or why it would be dropped.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/trace` | [`TraceRequest`] | [`Trace`] |

mod conclusion;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::PortProtocol;

/// A request to trace a packet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TraceRequest {
    /// The sender: a container's name or address, or an address outside all networks.
    pub from: String,
    /// The destination: a name that the sender resolves, a container, a service, `gateway`, or any address. From outside, it is
    /// the name or an address of a host, or the name of a service.
    pub to: String,
    /// The network; needed if the names are on several.
    pub network: Option<String>,
    /// The kind of packet.
    pub protocol: Protocol,
    /// Destination port of TCP and UDP.
    pub port: u16,
    /// Length of the IP packet in bytes; a small one by default.
    pub size: Option<u16>,
    /// To which receivers a TCP trace ends with a real connection. Without it, nothing is sent.
    pub connect: Option<Connect>,
}

/// The receivers that a trace may connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Connect {
    /// The cluster's hosts, and the addresses of its networks.
    Cluster,
    /// Any address.
    Anywhere,
}

/// The real connection of a trace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "kebab-case")]
pub enum Connection {
    /// The handshake has succeeded.
    Established,
    /// It has failed.
    Failed {
        /// The error, as a clause.
        error: String,
        /// The last place where one of its packets was seen, as a clause.
        last_seen: String,
        /// Whether the receiver has answered with a refusal, so that the network has done its part.
        refused: bool,
    },
    /// It was not tried.
    Skipped {
        /// Why not.
        reason: String,
    },
}

/// The place of a last step that is worth a mention, but isn't about this packet.
pub const NOTE: &str = "note";

/// The result of a trace.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Trace {
    /// Describes the packet.
    pub packet: String,
    /// The places it passes, in order.
    pub steps: Vec<Step>,
    /// Whether nothing stops it. Steps name what was [not checked](Step::unchecked).
    pub arrives: bool,
    /// The results for each task of a receiving or sending service, and for each host of a published port.
    /// [`Trace::arrives`] includes them.
    pub paths: Vec<Path>,
    /// The receiving service. For a name that doesn't resolve, it is the one that was probably meant.
    pub service: Option<String>,
    /// The real connection, if one was asked for.
    pub connection: Option<Connection>,
    /// The result in one sentence, with the remedy.
    pub conclusion: String,
}

/// The result of the same packet with another sender, entry or receiver.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Path {
    /// What is special about it, such as `to web.2 on host3`.
    pub name: String,
    /// The step that stops the packet or the connection, if one does.
    pub problem: Option<Step>,
    /// Why it was not traced, or what was not checked at its end.
    pub skipped: Option<String>,
}

impl Path {
    /// A path that has these steps.
    pub fn traced(name: String, steps: &[Step]) -> Path {
        let problem = Step::worst(steps).cloned();
        // A packet that leaves the overlay is never followed to its end, which the main path says.
        let last = steps
            .last()
            .filter(|last| problem.is_none() && !["host", "route"].contains(&&*last.at));
        let skipped = last.and_then(|last| last.unchecked.first().cloned());
        Path {
            name,
            problem,
            skipped,
        }
    }

    /// A path that was not traced.
    pub fn skipped(name: String, reason: impl Into<String>) -> Path {
        Path {
            name,
            problem: None,
            skipped: Some(reason.into()),
        }
    }
}

impl Trace {
    /// Creates a trace with its conclusion.
    pub fn new(packet: String, steps: Vec<Step>, paths: Vec<Path>) -> Trace {
        let mut trace = Trace {
            packet,
            steps,
            paths,
            service: None,
            connection: None,
            arrives: false,
            conclusion: String::new(),
        };
        trace.conclude();
        trace
    }
}

/// A place that the packet passes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Step {
    /// The host's name.
    pub host: String,
    /// The place on that host, such as `port` or `uplink`.
    pub at: String,
    /// What happens there.
    pub says: String,
    /// False if the packet is lost here.
    pub good: bool,
    /// Details, one line each.
    pub details: Vec<String>,
    /// What to do if the packet is lost here.
    pub advice: Option<String>,
    /// What could stop the packet here or later, but was not checked.
    pub unchecked: Vec<String>,
    /// Why a connection fails here, as a clause for the conclusion. A good step may have one too, as when nothing listens.
    pub cause: Option<String>,
    /// What kind of step it is, if the rest of the trace depends on that.
    pub kind: Option<StepKind>,
}

/// The steps that the rest of a trace depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepKind {
    /// The receiver has no socket for the packet.
    NoListener,
    /// Policies drop it.
    Denied,
    /// Policies in audit mode would drop it.
    Audited,
    /// A kind of a later release.
    #[serde(other)]
    Unknown,
}

impl Step {
    /// A place without details.
    pub fn new(host: &str, at: impl Into<String>, good: bool, says: impl Into<String>) -> Step {
        Step {
            host: host.to_owned(),
            at: at.into(),
            says: says.into(),
            good,
            details: Vec::new(),
            advice: None,
            unchecked: Vec::new(),
            cause: None,
            kind: None,
        }
    }

    /// Says what happens here.
    pub fn says(mut self, text: impl Into<String>) -> Step {
        self.says = text.into();
        self
    }

    /// Says how the packet is lost here.
    pub fn fails(mut self, text: impl Into<String>) -> Step {
        self.good = false;
        self.says(text)
    }

    /// Adds a line of details.
    pub fn detail(mut self, line: impl Into<String>) -> Step {
        self.details.push(line.into());
        self
    }

    /// Names something that was not checked.
    pub fn unchecked(mut self, what: impl Into<String>) -> Step {
        self.unchecked.push(what.into());
        self
    }

    /// Says why a connection fails here.
    pub fn cause(mut self, clause: impl Into<String>) -> Step {
        self.cause = Some(clause.into());
        self
    }

    /// Says that policies drop the packet here, for this reason.
    pub fn denied(mut self, reason: &str) -> Step {
        self.kind = Some(StepKind::Denied);
        self.fails(format!("dropped: policy ({reason})"))
            .cause(format!("policies deny it ({reason})"))
    }

    /// The step that stops the packet, or else the first one at which a connection fails.
    pub fn worst<'a>(steps: impl IntoIterator<Item = &'a Step>) -> Option<&'a Step> {
        let problems = steps
            .into_iter()
            .filter(|step| !step.good || step.cause.is_some());
        problems.min_by_key(|step| step.good)
    }

    /// Its cause, or else what it says, with its place.
    pub fn explanation(&self) -> String {
        let Step { host, at, says, .. } = self;
        self.cause
            .clone()
            .unwrap_or_else(|| format!("{says} ({host}, {at})"))
    }

    /// Says what to do.
    pub fn advice(mut self, line: impl Into<String>) -> Step {
        self.advice = Some(line.into());
        self
    }
}

/// What a packet carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// A ping's request
    #[default]
    Icmp,
    /// The first packet of a connection
    Tcp,
    /// A datagram
    Udp,
}

impl Protocol {
    /// The same protocol as that of a published port. ICMP has no ports.
    pub const fn port_protocol(self) -> Option<PortProtocol> {
        match self {
            Protocol::Icmp => None,
            Protocol::Tcp => Some(PortProtocol::Tcp),
            Protocol::Udp => Some(PortProtocol::Udp),
        }
    }
}
