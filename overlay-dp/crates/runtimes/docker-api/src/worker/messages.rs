//! The fields that we read of SwarmKit's protocol buffers. Nodes of different releases exchange these messages, so
//! their tags never change.

use prost::Message;

/// The values of a task's state.
pub const RUNNING: i32 = 512;
pub const SHUTDOWN: i32 = 640;
/// The names of a port's protocols, by their values.
pub const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];
/// The value of a port's mode for the routing mesh.
pub const INGRESS: i32 = 0;

#[derive(Message)]
pub struct Task {
    #[prost(int32, tag = "10")]
    pub desired_state: i32,
    #[prost(message, repeated, tag = "11")]
    pub networks: Vec<NetworkAttachment>,
    #[prost(message, required, tag = "12")]
    pub endpoint: Endpoint,
}

#[derive(Message)]
pub struct TaskStatus {
    #[prost(int32, tag = "2")]
    pub state: i32,
}

#[derive(Message)]
pub struct NetworkAttachment {
    #[prost(message, required, tag = "1")]
    pub network: Network,
    #[prost(string, repeated, tag = "2")]
    pub addresses: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    pub aliases: Vec<String>,
}

#[derive(Message)]
pub struct Network {
    #[prost(string, tag = "1")]
    pub id: String,
}

#[derive(Message)]
pub struct Endpoint {
    #[prost(message, repeated, tag = "2")]
    pub ports: Vec<PortConfig>,
    #[prost(message, repeated, tag = "3")]
    pub virtual_ips: Vec<VirtualIp>,
}

#[derive(Message)]
pub struct VirtualIp {
    #[prost(string, tag = "1")]
    pub network_id: String,
    #[prost(string, tag = "2")]
    pub addr: String,
}

#[derive(Message)]
pub struct PortConfig {
    #[prost(uint32, tag = "2")]
    pub protocol: u32,
    #[prost(uint32, tag = "3")]
    pub target_port: u32,
    #[prost(uint32, tag = "4")]
    pub published_port: u32,
    #[prost(int32, tag = "5")]
    pub publish_mode: i32,
}
