//! Refuses hosts that know no spoken format. Every connection is checked here before it is used.

use std::fmt::Display;
use std::net::SocketAddr;

use overlay_core::format::Format;
use overlay_core::model::HostId;
use quinn::Connection;

use super::{CloseReason, format, peer};

/// The other side of a refused connection.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("{}", describe("it"))]
pub struct Outdated {
    /// The host that its certificate names. `None` if it wants to join.
    pub host: Option<HostId>,
    pub addr: SocketAddr,
    /// The latest format that it knows.
    pub format: Format,
}

/// Returns the connection if its format is spoken, and closes it otherwise.
pub fn check(connection: Connection) -> Result<Connection, Outdated> {
    let format = format(&connection);
    if format.is_spoken() {
        return Ok(connection);
    }
    let outdated = Outdated {
        host: peer(&connection),
        addr: connection.remote_address(),
        format,
    };
    // The other side may show the reason to its user.
    let reason = describe("this host");
    connection.close(CloseReason::Outdated.code(), reason.as_bytes());
    Err(outdated)
}

/// Says that `subject` is outdated, and what to do.
pub fn describe(subject: impl Display) -> String {
    let (needed, own) = (Format::OLDEST_SPOKEN.release(), env!("CARGO_PKG_VERSION"));
    format!(
        "{subject} runs a release before {needed}, which can't be in one cluster with {own}: upgrade \
         it to {needed} first, or stop all agents and upgrade them together"
    )
}
