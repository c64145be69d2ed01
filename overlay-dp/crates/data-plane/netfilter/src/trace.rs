//! Receives the packets for which a rule has [turned tracing on](crate::nftables::Rule::trace).

use std::io;

use netlink_sys::Socket;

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
        let socket = Socket::new(libc::NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.add_membership(NFNLGRP_NFTRACE)?;
        socket.set_no_enobufs(true)?;
        socket.set_nonblocking(true)?;
        let buffer = vec![0; BUFFER];
        Ok(Traces { socket, buffer })
    }

    /// Reads up to `limit` notifications. Returns the network and transport headers of the packets
    /// whose trace begins in one of these chains, each with that chain's value.
    pub fn read<T: Copy>(
        &mut self,
        table: &str,
        chains: &[(&str, T)],
        limit: usize,
    ) -> Vec<(T, Vec<u8>)> {
        let headers = |message: Message<'_>| {
            let name = |kind| attribute(&message, kind)?.strip_suffix(&[0]);
            let chain = name(NFTA_TRACE_CHAIN)
                .filter(|_| name(NFTA_TRACE_TABLE) == Some(table.as_bytes()))?;
            let (_, value) = chains.iter().find(|(it, _)| it.as_bytes() == chain)?;
            let network = attribute(&message, NFTA_TRACE_NETWORK_HEADER)?;
            let transport = attribute(&message, NFTA_TRACE_TRANSPORT_HEADER);
            Some((*value, [network, transport.unwrap_or_default()].concat()))
        };
        let mut all = Vec::new();
        for _ in 0..limit {
            let Ok(len) = self.socket.recv(&mut self.buffer, 0) else {
                break;
            };
            all.extend(messages_in(&self.buffer[..len]).filter_map(headers));
        }
        all
    }
}
