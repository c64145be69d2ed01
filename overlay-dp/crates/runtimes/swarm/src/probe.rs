//! Checks the UDP ports between the nodes, before agents listen there. All nodes do this at the same time.

mod listener;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use listener::Listener;

/// How long to try. Nodes start their jobs at different times.
const TIMEOUT: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_millis(250);
/// How long a node goes on answering after the last request, whose reply may be lost.
const LINGER: Duration = Duration::from_secs(1);
const REQUEST: &[u8] = b"overlay-dp?";
const REPLY: &[u8] = b"overlay-dp!";

/// The nodes and ports that take part in a probe.
#[derive(Clone, Serialize, Deserialize)]
pub struct Probe {
    /// The number of nodes that send requests.
    pub senders: usize,
    /// The nodes that listen, because no agent has used their addresses yet.
    pub listeners: Vec<IpAddr>,
    /// The ports to check.
    pub ports: Vec<u16>,
    /// The one of them that is for ESP. An IPsec server may have it.
    pub esp_port: u16,
}

/// What a node has found in a probe.
pub struct Probed {
    /// The addresses that haven't replied.
    pub silent: BTreeSet<SocketAddr>,
    /// Whether another program has the port for ESP.
    pub is_esp_port_taken: bool,
}

impl Probe {
    /// Returns the addresses that don't reply to the node with the address `own`. If it `is_member`, its agent
    /// may hold the ports. Blocks the thread.
    pub fn run(&self, own: Option<IpAddr>, is_member: bool) -> Result<Probed> {
        let own = own.context("the node has lost its address")?;
        let any: IpAddr = if own.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let bind = |port: &u16| {
            let socket = UdpSocket::bind((any, *port))
                .with_context(|| format!("can't listen on UDP port {port}"))?;
            socket.set_nonblocking(true)?;
            anyhow::Ok(socket)
        };
        // Requests leave from another port, or they would open the listeners' in a stateful firewall.
        let sender = bind(&0)?;
        let listens = self.listeners.contains(&own);
        let is_esp_port_taken = listens && !is_member && bind(&self.esp_port).is_err();
        let listeners: Vec<_> = self
            .ports
            .iter()
            .filter(|port| listens && !(is_esp_port_taken && **port == self.esp_port))
            .map(|port| {
                if is_member {
                    Listener::raw((own, *port).into())
                        .with_context(|| format!("can't open a raw socket at {own}"))
                } else {
                    bind(port).map(Listener::Bound)
                }
            })
            .collect::<Result<_>>()?;
        let others = self.listeners.iter().filter(|ip| **ip != own);
        let mut silent: BTreeSet<SocketAddr> = others
            .flat_map(|ip| self.ports.iter().map(|port| (*ip, *port).into()))
            .collect();
        let (started, mut last_request, mut heard) =
            (Instant::now(), Instant::now(), BTreeSet::new());
        let expected = listeners.len() * self.senders.saturating_sub(1);
        while started.elapsed() < TIMEOUT
            && (!silent.is_empty() || heard.len() < expected || last_request.elapsed() < LINGER)
        {
            // An error counts as a missing reply.
            silent
                .iter()
                .for_each(|to| drop(sender.send_to(REQUEST, to)));
            std::thread::sleep(INTERVAL);
            for (index, listener) in listeners.iter().enumerate() {
                while let Ok(request) = listener.answer()
                    && started.elapsed() < TIMEOUT
                {
                    if let Some(from) = request {
                        heard.insert((index, from));
                        last_request = Instant::now();
                    }
                }
            }
            let mut buffer = [0; REPLY.len()];
            while let Ok((len, from)) = sender.recv_from(&mut buffer)
                && started.elapsed() < TIMEOUT
            {
                if buffer[..len] == *REPLY {
                    silent.remove(&from);
                }
            }
        }
        Ok(Probed {
            silent,
            is_esp_port_taken,
        })
    }
}
