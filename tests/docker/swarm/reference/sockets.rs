//! The test's own sockets in containers. Starting a program for each probe would take too long.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::NameServer;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The source address of a program's queries.
pub const USUAL: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// The agent doesn't intercept queries from this address, so Docker's resolver answers them.
pub const DIRECT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
/// Timeout for a response, and for data on an established connection.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A network namespace, which needs no name.
pub struct Namespace(File);

impl Namespace {
    /// Opens a namespace's file.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let file = File::open(path).with_context(|| format!("no namespace {}", path.display()))?;
        Ok(Self(file))
    }

    /// Moves this thread into the namespace while `job` runs.
    pub fn within<T>(&self, job: impl FnOnce() -> T) -> Result<T> {
        let original = File::open("/proc/thread-self/ns/net")?;
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))?;
        let result = job();
        move_into_link_name_space(original.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(result)
    }

    /// Sends a query for A records to the container's resolver.
    pub fn query(&self, source: Ipv4Addr, name: &str) -> Result<Query> {
        let socket = self.within(|| UdpSocket::bind((source, 0)))??;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let length = socket.send_to(&NameServer::query(name), "127.0.0.11:53")?;
        Ok(Query { socket, length })
    }
}

/// A DNS query that has been sent.
pub struct Query {
    socket: UdpSocket,
    length: usize,
}

impl Query {
    /// Waits for the response. An unknown name has no addresses, and other error codes fail.
    pub fn addresses(self) -> Result<BTreeSet<Ipv4Addr>> {
        const NAME_ERROR: u8 = 3;
        const POINTER: u8 = 0xc0;
        let mut response = [0; 1500];
        let length = self.socket.recv(&mut response).context("no response")?;
        let [_, _, _, flags, _, _, _, count, ..] = response;
        let code = flags & 0xf;
        ensure!(matches!(code, 0 | NAME_ERROR), "response code {code}");
        let mut rest = response.get(self.length..length).context("no question")?;
        let mut addresses = BTreeSet::new();
        for _ in 0..count {
            let end = rest.iter().position(|byte| matches!(*byte, 0 | POINTER..));
            let end = end.context("a record has no name")?;
            let fields = rest.get(end + if rest[end] == 0 { 1 } else { 2 }..);
            // Type, class, TTL and length take ten bytes (RFC 1035, 4.1.3).
            let record = fields.and_then(<[u8]>::split_first_chunk::<14>);
            let (&[.., a, b, c, d], next) = record.context("a record is too short")?;
            addresses.insert(Ipv4Addr::new(a, b, c, d));
            rest = next;
        }
        Ok(addresses)
    }
}

/// Both ends of a TCP connection.
pub struct Connection {
    pub client: TcpStream,
    pub server: TcpStream,
}

impl Connection {
    /// Sends a byte in each direction.
    pub fn exchange(&self) -> io::Result<()> {
        for (mut from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
            to.set_read_timeout(Some(TIMEOUT))?;
            from.write_all(b".")?;
            to.read_exact(&mut [0])?;
        }
        Ok(())
    }
}
