//! Finds and keeps paths between hosts that NATs or firewalls separate. This crate has no sockets
//! and no clock: the caller passes datagrams and the time to [`Paths`], and carries out its
//! [`Command`]s.
//!
//! ```text
//!               relay                 a manager that all hosts can call
//!          UDP /     \ UDP or TCP
//!        NAT  /       \  NAT
//!      host A --------- host B        direct, where ICE finds a way through
//! ```
//!
//! Two hosts share a session key, which the caller gets from a handshake with certificates. With it
//! they authenticate pings on each route between them: a UDP address, a TCP connection, or a relay.
//! Traffic takes the best route that answers. Whatever has failed is tried again, for ever.
//!
//! Payloads are neither encrypted nor authenticated here. They are QUIC and ESP.
#![forbid(unsafe_code)]

mod attempts;
mod contact;
mod message;
mod paths;
mod peer;
mod punch;
mod route;
mod session;
mod types;
pub mod wire;

pub use paths::Paths;
pub use session::Keying;
pub use types::{
    Command, DuplicateHost, Hop, Link, Obstacle, PathStatus, Received, Refusal, RelayAddr,
    RelayStatus, Remote, StreamId, Target, Way,
};

#[doc(hidden)]
pub mod fuzzing;
