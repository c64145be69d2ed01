//! ESP to and from hosts that are known by their path addresses. It travels through the sockets of
//! the [`PathLayer`], and not over the uplink's hooks.

use std::sync::Arc;

use overlay_cluster::{EspReceiver, PathLayer};
use overlay_common::counters::DropReason;
use overlay_common::punt;
use overlay_common::wire::{ETH_LEN, OUTER_V6_LEN};
use overlay_core::model::HostId;
use overlay_esp::fragment;
use overlay_esp::frame::{Ports, seal_for_path, seal_fragment};
use overlay_esp::sa::Sas;
use overlay_path::wire::{Channel, HEADER_LEN, MAX_GSO_LEN};

use super::mss;
use super::queue::Queue;

/// More than any datagram.
const MAX_DATAGRAM: usize = 2 * punt::MTU as usize;

/// Datagrams for one host that wait to be sent as one GSO packet.
pub struct PathBatch {
    paths: Arc<PathLayer>,
    /// Allocated with the first datagram.
    bytes: Vec<u8>,
    len: usize,
    host: HostId,
    /// The size of each datagram but the last.
    stride: usize,
    added: u64,
}

impl PathBatch {
    /// Starts empty.
    pub fn new(paths: Arc<PathLayer>) -> PathBatch {
        PathBatch {
            paths,
            bytes: Vec::new(),
            len: 0,
            host: HostId(0),
            stride: 0,
            added: 0,
        }
    }

    /// Encrypts a VXLAN frame for a host whose path carries inner packets of `mtu` bytes. TCP is told
    /// to stay below that, and anything larger is fragmented.
    ///
    /// # Errors
    /// Returns the reason if the frame can't be encrypted.
    pub fn seal(
        &mut self,
        sas: &Sas,
        ports: Ports,
        (host, mtu): (HostId, usize),
        frame: &mut [u8],
    ) -> Result<(), DropReason> {
        let inner = frame.get_mut(OUTER_V6_LEN..).ok_or(DropReason::Truncated)?;
        mss::clamp(inner, mtu);
        if inner.len() <= ETH_LEN + mtu {
            return self.add(host, |out| seal_for_path(sas, ports, frame, out));
        }
        fragment::split(frame, mtu)
            .try_for_each(|part| self.add(host, |out| seal_fragment(sas, &part, out)))
    }

    /// Lets `seal` write an ESP packet and return its length. Sends what it can't be joined with.
    fn add(
        &mut self,
        host: HostId,
        seal: impl FnOnce(&mut [u8]) -> Result<usize, DropReason>,
    ) -> Result<(), DropReason> {
        self.bytes.resize(MAX_GSO_LEN + MAX_DATAGRAM, 0);
        let at = self.len;
        let len = HEADER_LEN + seal(&mut self.bytes[at + HEADER_LEN..at + MAX_DATAGRAM])?;
        if at > 0 && (host != self.host || len > self.stride || at + len > MAX_GSO_LEN) {
            self.send();
            self.bytes.copy_within(at..at + len, 0);
        }
        if self.len == 0 {
            (self.host, self.stride) = (host, len);
        }
        self.len += len;
        self.added += 1;
        if len < self.stride {
            self.send();
        }
        Ok(())
    }

    /// How many packets were ever added.
    pub fn added(&self) -> u64 {
        self.added
    }

    /// Sends what is there.
    pub fn send(&mut self) {
        let datagrams = &mut self.bytes[..std::mem::take(&mut self.len)];
        if !datagrams.is_empty() {
            self.paths
                .send(self.host, Channel::Esp, datagrams, self.stride);
        }
    }
}

impl EspReceiver for Queue {
    fn receive(&mut self, from: HostId, packet: &[u8]) {
        self.open_from_path(from, packet);
    }

    fn flush(&mut self) {
        Queue::flush(self);
        self.reload_keys();
    }
}
