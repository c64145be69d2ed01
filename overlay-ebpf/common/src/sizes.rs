//! How many entries the largest maps have room for. Their memory is taken when they are created,
//! so on small machines the agent makes them smaller.

/// `OVL_FDB`: endpoints.
pub const FDB: u32 = 1 << 20;
/// `OVL_NEIGHBOURS`: addresses of endpoints.
pub const NEIGHBOURS: u32 = 1 << 20;
/// `OVL_SLOTS`: [`SLOTS`](crate::service::SLOTS) for each VIP.
pub const SLOTS: u32 = 1 << 20;
/// `OVL_RULES`: the peers and ports of all rule sets. It takes no memory while it is empty.
pub const RULES: u32 = 1 << 21;
/// `OVL_AUDITED`: kinds of connections in audit mode, until the agent reads them.
pub const AUDITED: u32 = 1 << 13;
/// Established TCP connections that conntrack has room for.
pub const CONNECTIONS: u32 = 1 << 18;
/// `OVL_CT_ANSWERED`: answered flows of other protocols. One through a VIP has two entries.
pub const ANSWERED: u32 = 1 << 17;
/// `OVL_CT_TRANSIENT`: unanswered flows and closed connections, likewise.
pub const TRANSIENT: u32 = 1 << 16;
/// `OVL_HANDSHAKES`: connections to services that no task has answered yet.
pub const HANDSHAKES: u32 = 1 << 15;

/// `OVL_CT_TCP`, for this many connections. One through a VIP has two entries.
pub const fn established(connections: u32) -> u32 {
    2 * connections
}

/// `OVL_CT_SWEEP`, for this many connections. It also holds closed ones until their turn comes.
pub const fn sweep_queue(connections: u32) -> u32 {
    connections + connections / 2
}
