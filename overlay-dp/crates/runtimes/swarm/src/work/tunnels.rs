//! Checks that the packets of Docker's overlay driver pass between the nodes. All nodes do this at the same time.
//!
//! The kernel owns the VXLAN port, so raw sockets listen. They get a copy of each packet that the node's firewall
//! admits. The probes are neither valid VXLAN nor ESP with a known key, so the kernel then drops them.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, Socket, Type};

/// How long to try. Nodes start their jobs at different times.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_millis(250);
/// How long a node goes on sending after it has heard from all others, which are listening by then.
const LINGER: Duration = Duration::from_secs(2);
/// The number of ESP in the IP header (RFC 4303).
const ESP: i32 = 50;

/// How Docker's driver sends a network's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tunnel {
    /// In the clear, to this UDP port.
    Vxlan(u16),
    /// Encrypted.
    Esp,
}

/// The nodes and tunnels that take part in a probe.
#[derive(Clone, Serialize, Deserialize)]
pub struct TunnelProbe {
    /// The nodes' addresses.
    pub addresses: Vec<IpAddr>,
    /// The tunnels to check.
    pub tunnels: BTreeSet<Tunnel>,
}

impl std::fmt::Display for Tunnel {
    fn fmt(&self, formatter: &mut std::fmt::Formatter) -> std::fmt::Result {
        match self {
            Tunnel::Vxlan(port) => write!(formatter, "UDP port {port}"),
            Tunnel::Esp => write!(formatter, "IP protocol {ESP} (ESP)"),
        }
    }
}

impl TunnelProbe {
    /// Returns the senders that don't reach the node with the address `own`. Blocks the thread.
    pub fn run(&self, own: IpAddr) -> Result<Vec<(IpAddr, Tunnel)>> {
        let open = |kind, protocol| {
            let socket = Socket::new(Domain::for_address((own, 0).into()), kind, Some(protocol));
            let socket = socket.context("can't open a socket for probes")?;
            socket.set_read_timeout(Some(INTERVAL / 10))?;
            anyhow::Ok(socket)
        };
        let udp = open(Type::DGRAM, Protocol::UDP)?;
        let raw_udp = open(Type::RAW, Protocol::UDP)?;
        let esp = open(Type::RAW, ESP.into())?;
        let others = self.addresses.iter().filter(|ip| **ip != own);
        let paths =
            Vec::from_iter(others.flat_map(|ip| self.tunnels.iter().map(|tunnel| (*ip, *tunnel))));
        let mut unheard = Vec::from_iter(paths.iter().map(|path| (*path, payload(path.0, path.1))));
        let (mut deadline, mut buffer) = (Instant::now() + TIMEOUT, [0; 256]);
        while Instant::now() < deadline {
            for (ip, tunnel) in &paths {
                let (socket, port) = match tunnel {
                    Tunnel::Vxlan(port) => (&udp, *port),
                    Tunnel::Esp => (&esp, 0),
                };
                // An error counts as a lost probe.
                let _ = socket.send_to(&payload(own, *tunnel), &SocketAddr::new(*ip, port).into());
            }
            for mut socket in [&raw_udp, &esp] {
                let started = Instant::now();
                while started.elapsed() < INTERVAL / 2 {
                    let len = socket.read(&mut buffer).unwrap_or(0);
                    unheard.retain(|(_, payload)| !buffer[..len].ends_with(payload));
                }
            }
            if unheard.is_empty() {
                deadline = deadline.min(Instant::now() + LINGER);
            }
        }
        Ok(unheard.into_iter().map(|(path, _)| path).collect())
    }
}

/// The first bytes are a VXLAN header without a VNI, and an ESP header with the SPI 256.
fn payload(sender: IpAddr, tunnel: Tunnel) -> Vec<u8> {
    format!("\0\0\x01\0\0\0\0\x01overlay-dp probes {tunnel} from {sender}").into_bytes()
}
