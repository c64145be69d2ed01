//! Requests to a network and IPAM plugin, and the replies (libnetwork's remote API). Fields that
//! the agent doesn't need are left out. Those that Docker omits are empty.

pub mod http;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The media type of requests and replies.
pub const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// In the options of `CreateNetwork`: those that were set with `-o`.
pub const GENERIC: &str = "com.docker.network.generic";
/// In the options of `Join` and `ProgramExternalConnectivity`: the ports to publish (`-p`).
pub const PORT_MAP: &str = "com.docker.network.portmap";
/// `--internal`.
pub const INTERNAL: &str = "com.docker.network.internal";
/// In the options of `RequestAddress`: what the address is for.
pub const ADDRESS_TYPE: &str = "RequestAddressType";
/// The gateway, as an [`ADDRESS_TYPE`] and in a pool's data.
pub const GATEWAY: &str = "com.docker.network.gateway";

/// `/IpamDriver.RequestPool`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestPool {
    /// `--subnet`, or empty.
    pub pool: String,
    /// `--ip-range`, or empty.
    pub sub_pool: String,
    /// `--ipam-opt`
    pub options: Option<BTreeMap<String, String>>,
    pub v6: bool,
}

/// The reply to `RequestPool`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestPoolResponse {
    #[serde(rename = "PoolID")]
    pub pool_id: String,
    /// In CIDR notation.
    pub pool: String,
    pub data: BTreeMap<String, String>,
}

/// `/IpamDriver.ReleasePool`, `RequestAddress`, `ReleaseAddress`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PoolRequest {
    #[serde(rename = "PoolID")]
    pub pool_id: String,
    /// Empty for any address.
    pub address: String,
    pub options: Option<BTreeMap<String, String>>,
}

/// `/NetworkDriver.CreateNetwork`, `DeleteNetwork`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkRequest {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    pub options: Option<BTreeMap<String, Value>>,
    #[serde(rename = "IPv4Data")]
    pub ipv4: Option<Vec<PoolData>>,
    #[serde(rename = "IPv6Data")]
    pub ipv6: Option<Vec<PoolData>>,
}

/// The subnet and gateway that a network got from its IPAM driver.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PoolData {
    /// In CIDR notation.
    pub pool: String,
    /// In CIDR notation, or empty.
    pub gateway: String,
}

/// The other `/NetworkDriver` requests.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointRequest {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The file of the container's network namespace.
    pub sandbox_key: String,
    pub interface: Option<Interface>,
    pub options: Option<BTreeMap<String, Value>>,
}

/// An endpoint's addresses. The request has those that were chosen before, and the reply may only
/// have those that the request left empty.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Interface {
    /// In CIDR notation.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// In CIDR notation.
    #[serde(rename = "AddressIPv6", skip_serializing_if = "String::is_empty")]
    pub address_ipv6: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mac_address: String,
}

/// The reply to `Join`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JoinResponse {
    pub interface_name: InterfaceName,
    pub gateway: String,
    #[serde(rename = "GatewayIPv6")]
    pub gateway_ipv6: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub static_routes: Vec<StaticRoute>,
    pub disable_gateway_service: bool,
}

/// A route that Docker adds in the container.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct StaticRoute {
    /// In CIDR notation.
    pub destination: &'static str,
    pub next_hop: IpAddr,
}

/// The interface that Docker moves into the container, and the prefix of its name there, to which
/// Docker adds a number.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct InterfaceName {
    pub src_name: String,
    pub dst_prefix: String,
    /// The whole name, which Docker prefers from 29.8 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dst_name: Option<String>,
}

/// Shortens an id as Docker does in its output.
pub(crate) fn short(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}
