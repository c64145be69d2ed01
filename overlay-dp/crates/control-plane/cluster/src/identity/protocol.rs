//! The protocols between hosts, and their ALPN names.
//!
//! Most protocols also have names for the formats that are no longer spoken. A handshake with such a
//! name only serves to learn from the certificate which host is [outdated](crate::transport::outdated).

use overlay_core::format::Format;
use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;

/// The protocol of a port. Its ALPN name ends with the number of the format that messages use.
#[derive(Clone, Copy)]
pub struct Protocol {
    prefix: &'static str,
    /// The oldest format that has an ALPN name.
    since: Format,
    /// Other protocols that the same port serves.
    companions: &'static [Protocol],
}

/// Joins, and requests to managers.
pub const CONTROL: Protocol = Protocol {
    prefix: "overlay-dp/control/",
    since: Format::FIRST,
    companions: &[],
};
/// Gossip about membership, endpoints and the cluster state.
pub const GOSSIP: Protocol = Protocol {
    prefix: "overlay-dp/gossip/",
    since: Format::FIRST,
    companions: &[SURVEY, PATH],
};
/// Queries of a host that recovers the cluster. They don't depend on the state that either side has.
pub const SURVEY: Protocol = Protocol {
    prefix: "overlay-dp/survey/",
    // An outdated host takes a failed negotiation for a sign of life, but not a closed connection. So
    // it refuses to replace the CA of a manager that runs this version.
    since: Format::OLDEST_SPOKEN,
    companions: &[],
};
/// Proves that two hosts reach each other at their private addresses.
pub const PATH: Protocol = Protocol {
    prefix: "overlay-dp/path/",
    since: Format::OLDEST_SPOKEN,
    companions: &[],
};

/// Gives two hosts the key of their path.
pub const SESSION: Protocol = Protocol {
    prefix: "overlay-dp/session/",
    since: Format::FIRST,
    companions: &[],
};
/// All that members say to each other on paths.
pub const ON_PATHS: Protocol = Protocol {
    companions: &[GOSSIP, SURVEY, CONTROL],
    ..SESSION
};
/// What a relay accepts from someone without a session: handshakes and joins.
pub const AT_RELAYS: Protocol = Protocol {
    companions: &[CONTROL],
    ..SESSION
};
/// Datagrams in TLS on TCP.
pub const RELAY: Protocol = Protocol {
    prefix: "overlay-dp/relay/",
    since: Format::FIRST,
    companions: &[],
};

impl Protocol {
    /// The ALPN names of this protocol, latest first. The server picks the
    /// first of its own that the client offers too.
    pub fn names(self) -> Vec<Vec<u8>> {
        let name = |format| format!("{}{format}", self.prefix).into_bytes();
        let formats = Format::all().filter(|format| *format >= self.since);
        formats.map(name).collect()
    }

    /// The ALPN names that this protocol's port accepts.
    pub fn served_names(self) -> Vec<Vec<u8>> {
        let companions = self.companions.iter().flat_map(|it| it.names());
        self.names().into_iter().chain(companions).collect()
    }

    /// Whether this is the protocol of a connection.
    pub fn is_of(self, connection: &Connection) -> bool {
        alpn(connection).is_some_and(|name| name.starts_with(self.prefix))
    }
}

/// The message format negotiated for a connection.
pub fn format(connection: &Connection) -> Format {
    let number = alpn(connection).and_then(|name| name.rsplit_once('/')?.1.parse().ok());
    number.and_then(Format::known).unwrap_or(Format::FIRST)
}

fn alpn(connection: &Connection) -> Option<String> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>();
    String::from_utf8(data.ok()?.protocol?).ok()
}
