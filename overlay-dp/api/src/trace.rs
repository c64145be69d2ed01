//! The API for tracing a packet: where it would go, or why it would be dropped.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/trace` | [`TraceRequest`] | [`Trace`] |

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A request to trace a packet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TraceRequest {
    /// The sender: a container's name or address, or an address outside all networks.
    pub from: String,
    /// The destination: the name of a container or service, `gateway`, or any address. From outside, it is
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
}

/// The result of a trace.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Trace {
    /// Describes the packet.
    pub packet: String,
    /// The places it passes, in order.
    pub steps: Vec<Step>,
    /// Whether nothing stops it. Steps name what was [not checked](Step::unchecked).
    pub arrives: bool,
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
    #[serde(default)]
    pub unchecked: Vec<String>,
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
        }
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
