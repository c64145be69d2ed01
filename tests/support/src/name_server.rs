//! A DNS server that stands for a host's resolver, over UDP and TCP.
//!
//! | query | response |
//! |---|---|
//! | A or AAAA of a name that was [set](NameServer::set) | a CNAME record, and its addresses with a TTL of 0 |
//! | A of a name that ends with `example.test` | [`NameServer::ADDRESS`] |
//! | AAAA of such a name | no address, and an SOA record |
//! | TXT of such a name | [`NameServer::TEXTS`] records, 53 KB in all; truncated over UDP |
//! | a name that ends with `silent.test` | none |
//! | any other | no such name |

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;

use crate::{Ns, wait_until};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(20);
const HEADER: usize = 12;
const A: u8 = 1;
const CNAME: u8 = 5;
const SOA: u8 = 6;
const TXT: u8 = 16;
const AAAA: u8 = 28;

/// The running server. Dropping this stops it.
pub struct NameServer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    asked: Mutex<BTreeSet<String>>,
    zone: Mutex<BTreeMap<String, Vec<IpAddr>>>,
    stop: AtomicBool,
}

impl NameServer {
    /// The address of the names that it knows.
    pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 77);
    /// How many TXT records they have.
    pub const TEXTS: usize = 250;

    /// Listens on port 53 of an address in a namespace.
    ///
    /// # Errors
    /// Returns an error if that port is taken.
    pub fn start(ns: &Ns, ip: &str) -> Result<NameServer> {
        let bind = || Ok((UdpSocket::bind((ip, 53))?, TcpListener::bind((ip, 53))?));
        let (udp, tcp) = ns.within(bind)?;
        udp.set_read_timeout(Some(POLL_INTERVAL))?;
        tcp.set_nonblocking(true)?;
        let shared = Arc::new(Shared::default());
        let server = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            while !server.stop.load(Ordering::Relaxed) {
                // Errors only say that nothing has come, or that a client is gone.
                let _ = server.serve_udp(&udp);
                let _ = tcp.accept().and_then(|(it, _)| server.serve_tcp(it));
            }
        });
        let thread = Some(thread);
        Ok(NameServer { shared, thread })
    }

    /// Gives a name these addresses.
    pub fn set(&self, name: &str, ips: impl IntoIterator<Item = IpAddr>) {
        self.shared
            .zone()
            .insert(name.to_owned(), ips.into_iter().collect());
    }

    /// The names that it was asked about, in lower case.
    pub fn asked(&self) -> BTreeSet<String> {
        self.shared.asked().clone()
    }

    /// Sends `count` queries that this server never answers from `ns` to the resolver at `via`, and
    /// waits until all have been forwarded here.
    ///
    /// # Errors
    /// Returns an error if one doesn't arrive.
    pub fn leave_unanswered(&self, ns: &Ns, via: &str, count: usize) -> Result<()> {
        let socket = ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        let names: Vec<String> = (0..count).map(|n| format!("n{n}.silent.test")).collect();
        // Few enough at once for every receive buffer on the way.
        for batch in names.chunks(64) {
            for name in batch {
                socket.send_to(&NameServer::query(name), (via, 53))?;
            }
            wait_until(&format!("{} is forwarded", batch[0]), TIMEOUT, || {
                let asked = self.shared.asked();
                batch.iter().all(|name| asked.contains(name))
            })?;
        }
        Ok(())
    }

    /// A query for the IPv4 addresses of a name.
    pub fn query(name: &str) -> Vec<u8> {
        let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.push(label.len() as u8);
            query.extend(label.as_bytes());
        }
        query.extend([0, 0, A, 0, 1]);
        query
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn asked(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn zone(&self) -> MutexGuard<'_, BTreeMap<String, Vec<IpAddr>>> {
        self.zone.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve_udp(&self, socket: &UdpSocket) -> io::Result<()> {
        let mut query = [0; 2000];
        let (len, from) = socket.recv_from(&mut query)?;
        if let Some(response) = self.respond(&query[..len], 512) {
            socket.send_to(&response, from)?;
        }
        Ok(())
    }

    fn serve_tcp(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut len = [0; 2];
        stream.read_exact(&mut len)?;
        let mut query = vec![0; u16::from_be_bytes(len).into()];
        stream.read_exact(&mut query)?;
        let response = self.respond(&query, u16::MAX.into()).unwrap_or_default();
        stream.write_all(&[&(response.len() as u16).to_be_bytes(), &response[..]].concat())
    }

    fn respond(&self, query: &[u8], limit: usize) -> Option<Vec<u8>> {
        let (mut labels, mut at) = (Vec::new(), HEADER);
        while let len @ 1.. = usize::from(*query.get(at)?) {
            labels.push(String::from_utf8_lossy(query.get(at + 1..=at + len)?).to_lowercase());
            at += 1 + len;
        }
        let (name, kind) = (labels.join("."), *query.get(at + 2)?);
        let set = self.zone().get(&name).cloned();
        let (is_known, is_silent) = (
            name.ends_with("example.test") || set.is_some(),
            name.ends_with("silent.test"),
        );
        self.asked().insert(name);
        let text = |n| [&[200], format!("{n:0200}").as_bytes()].concat();
        let records: Vec<Vec<u8>> = match kind {
            _ if is_silent => return None,
            _ if set.is_some() => set
                .iter()
                .flatten()
                .filter_map(|ip| match (ip, kind) {
                    (IpAddr::V4(ip), A) => Some(ip.octets().to_vec()),
                    (IpAddr::V6(ip), AAAA) => Some(ip.octets().to_vec()),
                    _ => None,
                })
                .collect(),
            A if is_known => vec![NameServer::ADDRESS.octets().to_vec()],
            TXT if is_known => (0..NameServer::TEXTS).map(text).collect(),
            _ => Vec::new(),
        };
        let mut response = query.get(..at + 5)?.to_vec();
        let code = if is_known { 0 } else { 3 };
        response[2..HEADER].copy_from_slice(&[0x81, 0x80 | code, 0, 1, 0, 0, 0, 0, 0, 0]);
        let (mut owner, mut ttl, mut count) = (HEADER as u8, 60, records.len() as u16);
        if set.is_some() {
            let target = b"\x03cdn\x04test\0";
            response.extend([
                0xc0,
                owner,
                0,
                CNAME,
                0,
                1,
                0,
                0,
                0,
                ttl,
                0,
                target.len() as u8,
            ]);
            (owner, ttl, count) = (response.len() as u8, 0, count + 1);
            response.extend(target);
        }
        for data in &records {
            response.extend([
                0xc0,
                owner,
                0,
                kind,
                0,
                1,
                0,
                0,
                0,
                ttl,
                0,
                data.len() as u8,
            ]);
            response.extend(data);
        }
        if is_known && count == 0 {
            // Both of its names are the root, and each of its five numbers is 60.
            response.extend([0xc0, owner, 0, SOA, 0, 1, 0, 0, 0, ttl, 0, 22, 0, 0]);
            response.extend([0, 0, 0, ttl].repeat(5));
            response[9] = 1;
        }
        if response.len() > limit {
            response.truncate(at + 5);
            response[2] |= 0x02;
        } else {
            response[6..8].copy_from_slice(&count.to_be_bytes());
        }
        Some(response)
    }
}
