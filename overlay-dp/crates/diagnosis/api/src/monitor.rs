//! The API for watching dropped packets.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/monitor` | [`MonitorRequest`] | [`DroppedFlows`] |
//!
//! The agent collects drops from the first request on, until none has come for three seconds.

use std::net::IpAddr;

use overlay_core::model::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

/// Asks for the latest drops.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct MonitorRequest {
    /// [`DroppedFlows::next`] of the last response. Absent in the first request.
    pub after: Option<u64>,
}

/// The drops since the last request. Under heavy loss, they are a sample.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DroppedFlows {
    /// The oldest first.
    pub flows: Vec<DroppedFlow>,
    /// The position for the next request.
    pub next: u64,
}

/// Packets of one flow that were dropped for the same reason.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DroppedFlow {
    /// The VNI. Without one, the addresses are those of the underlay.
    pub vni: Option<Vni>,
    /// The name of that network, if it is known.
    pub network: Option<String>,
    /// The source.
    pub from: FlowEnd,
    /// The destination.
    pub to: FlowEnd,
    /// The DNS name from which the source has got the destination's address, if it is known.
    pub domain: Option<String>,
    /// `tcp`, `udp`, `sctp`, `icmp`, another IP protocol's number, `ip` if options hide that, `arp`,
    /// `ethernet`, or `dns` for a query that was refused.
    pub protocol: String,
    /// The reason, as `status` counts it.
    pub reason: String,
    /// Which policies deny the flow, or would without audit mode, if that is the reason.
    pub policy: Option<String>,
    /// How many packets were seen.
    pub packets: u64,
}

/// One end of a flow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FlowEnd {
    /// The name of the container, if it is one.
    pub name: Option<String>,
    /// The service that the container belongs to.
    pub service: Option<String>,
    /// The MAC address in the frame.
    pub mac: Option<MacAddr>,
    /// The IP address.
    pub ip: Option<IpAddr>,
    /// The port.
    pub port: Option<u16>,
}
