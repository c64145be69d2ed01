//! What only `sock_diag(7)` knows of the calling thread's network namespace: the details of its listeners, and
//! which side has opened each TCP connection.
//!
//! The kernel has no flag for the latter, but its counters show it. The side that has connected counts its
//! SYN as an acknowledged byte. An accepted socket is created after the handshake, and doesn't.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_SOCK_DIAG;
use rtnetlink::packet_core::NLM_F_DUMP;

use crate::raw_netlink::{attribute, bytes, exchange};
use crate::sockets;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The attribute with a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The attribute with `IPV6_V6ONLY`.
const INET_DIAG_SKV6ONLY: u16 = 11;
/// The offsets of the queues' lengths in `struct inet_diag_msg`.
const RQUEUE: usize = 56;
const WQUEUE: usize = 60;
/// The sizes of `struct inet_diag_req_v2` and `inet_diag_msg`.
const REQUEST: usize = 56;
const MESSAGE: usize = 72;
/// `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`, as a set of states.
const SENDING: u32 = 1 << 1 | 1 << 8;
/// The states in which the socket has queued its FIN: `TCP_FIN_WAIT1`, `TCP_FIN_WAIT2`,
/// `TCP_LAST_ACK` and `TCP_CLOSING`.
const FINISHED: u32 = 1 << 4 | 1 << 5 | 1 << 9 | 1 << 11;

/// `TCP_LISTEN`, and `TCP_CLOSE` for UDP sockets without a peer.
const LISTENING: u32 = 1 << 10;
const UNCONNECTED: u32 = 1 << 7;

/// A socket that takes packets from anybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    /// Its address.
    pub address: SocketAddr,
    /// Whether it is for TCP, and not for UDP.
    pub is_tcp: bool,
    /// Whether an IPv6 socket also takes IPv4. `None` if the kernel doesn't say.
    pub is_dual_stack: Option<bool>,
    /// The number of connections that wait for `accept`.
    pub waiting: u32,
    /// Whether their queue is full.
    pub is_full: bool,
}

/// The listeners of TCP and UDP.
///
/// # Errors
/// Fails if neither `sock_diag` nor `/proc` lists them.
pub fn listeners() -> io::Result<Vec<Listener>> {
    let mut all = Vec::new();
    for (is_tcp, protocol, states) in [
        (true, libc::IPPROTO_TCP, LISTENING),
        (false, libc::IPPROTO_UDP, UNCONNECTED),
    ] {
        let parse = |message: &[u8]| {
            let [waiting, limit] =
                [RQUEUE, WQUEUE].map(|at| bytes(message, at).map(u32::from_ne_bytes));
            let only_ipv6 = attribute(message.get(MESSAGE..)?, INET_DIAG_SKV6ONLY);
            Some(Listener {
                address: ends(message)?.0,
                is_tcp,
                is_dual_stack: Some(only_ipv6 == Some(&[0])),
                waiting: waiting.filter(|_| is_tcp).unwrap_or(0),
                is_full: is_tcp && waiting > limit,
            })
        };
        if let Ok(found) = dump(protocol, states, parse) {
            all.extend(found);
            continue;
        }
        let addresses = if is_tcp {
            sockets::tcp_listeners()?
        } else {
            sockets::other_udp_listeners()?
        };
        all.extend(addresses.into_iter().map(|address| Listener {
            address,
            is_tcp,
            is_dual_stack: None,
            waiting: 0,
            is_full: false,
        }));
    }
    Ok(all)
}

/// How a socket has got its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// By `connect`.
    Active,
    /// By `accept`.
    Passive,
}

/// The connections by their local and remote address. One is missing if its counters don't add up,
/// because they have changed while they were read, or a packet was dropped on its way out.
///
/// # Errors
/// Fails if the kernel refuses, or lacks `CONFIG_INET_TCP_DIAG`.
pub fn opens() -> io::Result<HashMap<(SocketAddr, SocketAddr), Open>> {
    dump(libc::IPPROTO_TCP, SENDING | FINISHED, |message| {
        ends(message).zip(open(message))
    })
    .map(HashMap::from_iter)
}

/// Parses the `struct inet_diag_msg` of each socket that is in one of these states.
fn dump<T>(protocol: i32, states: u32, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut found = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let extensions = 1 << (INET_DIAG_INFO - 1);
        let mut request = vec![family as u8, protocol as u8, extensions, 0];
        request.extend(states.to_ne_bytes());
        request.resize(REQUEST, 0);
        exchange(
            NETLINK_SOCK_DIAG,
            SOCK_DIAG_BY_FAMILY,
            NLM_F_DUMP,
            &request,
            |message| {
                found.extend(parse(message));
                Ok(())
            },
        )?;
    }
    Ok(found)
}

/// The local and the remote address in a `struct inet_diag_msg`.
fn ends(message: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    const LOCAL: (usize, usize) = (8, 4);
    const REMOTE: (usize, usize) = (24, 6);
    let end = |(ip_at, port_at)| {
        let ip = match i32::from(*message.first()?) {
            libc::AF_INET => IpAddr::from(bytes::<4>(message, ip_at)?),
            _ => IpAddr::from(bytes::<16>(message, ip_at)?).to_canonical(),
        };
        let port = u16::from_be_bytes(bytes(message, port_at)?);
        Some(SocketAddr::new(ip, port))
    };
    end(LOCAL).zip(end(REMOTE))
}

/// Compares the sequence numbers that a socket has used with the data that it has sent.
fn open(message: &[u8]) -> Option<Open> {
    const STATE: usize = 1;
    // These are in `struct tcp_info`.
    const BYTES_ACKED: usize = 120;
    const NOTSENT_BYTES: usize = 144;
    const BYTES_SENT: usize = 200;
    const BYTES_RETRANS: usize = 208;

    let info = attribute(message.get(MESSAGE..)?, INET_DIAG_INFO)?;
    let counter = |at| bytes(info, at).map(u64::from_ne_bytes).map(i128::from);
    let queued = i128::from(u32::from_ne_bytes(bytes(message, WQUEUE)?));
    let unsent = i128::from(u32::from_ne_bytes(bytes(info, NOTSENT_BYTES)?));
    let state = 1_u32.checked_shl((*message.get(STATE)?).into())?;
    let fin = i128::from(state & FINISHED != 0 && unsent == 0);
    let used = counter(BYTES_ACKED)? + queued - unsent;
    match used - fin - (counter(BYTES_SENT)? - counter(BYTES_RETRANS)?) {
        0 => Some(Open::Passive),
        1 => Some(Open::Active),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::time::Duration;

    use overlay_lab::wait_until;

    use super::*;

    #[test]
    fn the_side_that_has_connected_is_known_without_a_listener() {
        let listener = TcpListener::bind("[::]:0").unwrap();
        let server = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
        let mut connected = TcpStream::connect(server).unwrap();
        let client = connected.local_addr().unwrap();
        let (mut accepted, _) = listener.accept().unwrap();
        drop(listener);
        let check = |what| {
            let is_right = || {
                let opens = opens().unwrap();
                opens.get(&(client, server)) == Some(&Open::Active)
                    && opens.get(&(server, client)) == Some(&Open::Passive)
            };
            wait_until(what, Duration::from_secs(5), is_right).unwrap();
        };
        check("idle");
        connected.write_all(b"request").unwrap();
        check("with data");
        accepted.set_nonblocking(true).unwrap();
        while accepted.write(&[0; 4096]).is_ok() {}
        check("with a full window");
        connected.shutdown(Shutdown::Write).unwrap();
        check("half closed");
    }
}
