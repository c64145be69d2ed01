//! Lists the TCP connections of a network namespace. Conntrack starts there with the first rules,
//! and can't tell who opened the connections that it finds. Without this list, an idle one would
//! break if its server is the next to send.

use std::collections::BTreeSet;

use overlay_host::sockets;

use super::table::Element;

/// Returns the connections in this thread's network namespace.
pub fn here() -> BTreeSet<Element> {
    sockets::tcp_connections()
        .filter(|it| !it.local.ip().is_loopback() && it.peer.port() != 0)
        .map(|it| Element::Connection([it.peer, it.local].map(|end| (end.ip(), end.port()))))
        .collect()
}
