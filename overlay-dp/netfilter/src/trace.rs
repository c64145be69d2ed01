//! Receives the packets for which a rule has [turned tracing on](crate::nftables::Rule::trace).

use std::io;

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::socket::{BUFFER, Message, attribute, messages_in};

const NFNLGRP_NFTRACE: u32 = 9;
const NFTA_TRACE_TABLE: u16 = 1;
const NFTA_TRACE_CHAIN: u16 = 2;
const NFTA_TRACE_NETWORK_HEADER: u16 = 8;
const NFTA_TRACE_TRANSPORT_HEADER: u16 = 9;

/// A subscription. The kernel drops what doesn't fit into its socket.
pub struct Traces {
    socket: Socket,
    buffer: Vec<u8>,
}

impl Traces {
    /// Subscribes.
    ///
    /// # Errors
    /// Fails without CAP_NET_ADMIN, or if the kernel has no netfilter.
    pub fn open() -> io::Result<Traces> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.add_membership(NFNLGRP_NFTRACE)?;
        socket.set_no_enobufs(true)?;
        socket.set_non_blocking(true)?;
        let buffer = Vec::with_capacity(BUFFER);
        Ok(Traces { socket, buffer })
    }

    /// Reads up to `limit` notifications. Returns the network and transport headers of the packets
    /// whose trace begins in this chain.
    pub fn read(&mut self, table: &str, chain: &str, limit: usize) -> Vec<Vec<u8>> {
        let headers = |message: Message<'_>| {
            let name = |kind| attribute(&message, kind)?.strip_suffix(&[0]);
            let is_ours = name(NFTA_TRACE_TABLE)? == table.as_bytes()
                && name(NFTA_TRACE_CHAIN)? == chain.as_bytes();
            let network = attribute(&message, NFTA_TRACE_NETWORK_HEADER).filter(|_| is_ours)?;
            let transport = attribute(&message, NFTA_TRACE_TRANSPORT_HEADER);
            Some([network, transport.unwrap_or_default()].concat())
        };
        let mut all = Vec::new();
        for _ in 0..limit {
            self.buffer.clear();
            if self.socket.recv(&mut self.buffer, 0).is_err() {
                break;
            }
            all.extend(messages_in(&self.buffer).filter_map(headers));
        }
        all
    }
}
