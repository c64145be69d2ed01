//! The first byte of a stream on a gossip connection, which says what the stream is for.

/// The host that opens the stream follows the other.
pub const FOLLOW: u8 = 0;
/// The host that opens the stream asks a manager that it doesn't know for the cluster state.
pub const STATE_REQUEST: u8 = 1;
/// The opener's agent has a request for the other host's.
pub const AGENT_REQUEST: u8 = 2;
/// The host that opens the stream decides which addresses the two use with each other.
pub const OFFER_ADDRESS: u8 = 3;
/// The manager that opens the stream asks another which releases the hosts run. Since format 10.
pub const RELEASES_REQUEST: u8 = 4;
