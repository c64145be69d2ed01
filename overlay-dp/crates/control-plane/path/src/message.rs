//! The messages between two hosts, in postcard. Receivers ignore trailing bytes and unknown variants.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The maximum number of public addresses in an offer. A member must not have others scan for it.
pub const MAX_PUBLIC: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Ping(Ping),
    /// Returns on the route that the ping came by.
    Pong {
        nonce: u64,
        /// The ping's source, if it came directly by UDP.
        seen: Option<SocketAddr>,
    },
    /// A STUN message of ICE.
    Check(Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// Random, so that a pong proves that the ping has arrived.
    pub nonce: u64,
    /// Whether the sender's traffic takes this route.
    pub is_active: bool,
    /// Whether the sender has a use for the path. It ends when neither host has.
    pub is_wanted: bool,
    pub offer: Option<Offer>,
}

/// Asks for a round of connectivity checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Counts the sender's rounds.
    pub round: u32,
    pub candidates: Candidates,
}

/// The UDP addresses at which a host may be reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidates {
    /// That of its uplink.
    pub local: SocketAddr,
    /// Those from which relays see it.
    pub public: Vec<SocketAddr>,
}
