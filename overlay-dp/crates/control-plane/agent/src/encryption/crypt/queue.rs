//! One queue of a crypt worker. It splits the GSO packets that were read, encrypts or decrypts each
//! packet, and merges consecutive packets again.

use std::sync::Arc;

use overlay_common::counters::DropReason;
use overlay_common::fair_queue::Ticket;
use overlay_common::punt::{self, Kind};
use overlay_common::wire::{
    ETH_LEN, IPV6_LEN, OUTER_V4_LEN, OUTER_V6_LEN, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP,
};
use overlay_core::model::HostId;
use overlay_esp::fragment::Reassembly;
use overlay_esp::frame;
use overlay_esp::sa::Sas;
use overlay_gso::batch::Batch;
use overlay_gso::coalesce::SuperPacket;
use overlay_gso::offload::{Checksum, Offload};
use overlay_gso::outbox::Outbox;
use overlay_gso::segment::{finish_checksum, segment, with_checksum};
use overlay_gso::socket::PacketSocket;

use super::CryptState;
use super::path::PathBatch;

/// Buffer size for a single packet. Those of an encrypted network are smaller.
const LARGEST_PACKET: usize = 1 << 16;
/// While the backlog lasts, the socket's drops are counted after this many batches.
const DROPS_INTERVAL: u32 = 64;

/// A queue's socket and output buffers.
pub struct Queue {
    output: Output,
    sealed: Unsent,
    opened: Unsent,
    reassembly: Reassembly,
    /// The full batches since the socket's drops were counted. It can't overflow without one.
    full_batches: u32,
}

/// The results of one direction that wait to be sent.
struct Unsent {
    packet: SuperPacket,
    /// Sealed packets for a path address.
    by_path: PathBatch,
    /// The tickets of the frames that are finished once the packet is sent.
    tickets: Vec<Ticket>,
}

/// Encrypts or decrypts packets, and sends the results.
struct Output {
    socket: Arc<PacketSocket>,
    shared: Arc<CryptState>,
    sas: Arc<Sas>,
    packet: Box<[u8]>,
    outbox: Outbox,
    /// The tickets of the frames that are finished once the outbox is sent.
    tickets: Vec<Ticket>,
}

impl Queue {
    /// `joins_udp` says whether the kernel accepts UDP GSO packets.
    pub fn new(socket: Arc<PacketSocket>, shared: Arc<CryptState>, joins_udp: bool) -> Queue {
        let unsent = || Unsent {
            packet: SuperPacket::new(joins_udp),
            by_path: PathBatch::new(Arc::clone(&shared.paths)),
            tickets: Vec::new(),
        };
        Queue {
            sealed: unsent(),
            opened: unsent(),
            reassembly: Reassembly::default(),
            output: Output {
                socket,
                sas: shared.sas(),
                shared,
                packet: vec![0; LARGEST_PACKET].into(),
                outbox: Outbox::default(),
                tickets: Vec::new(),
            },
            full_batches: 0,
        }
    }

    /// Replaces the frames in `batch` by some of those that wait, or by none.
    pub fn receive(&mut self, batch: &mut Batch) {
        let Output { socket, shared, .. } = &self.output;
        if let Err(error) = socket.receive(batch) {
            tracing::debug!(%error, "a frame for a crypt worker is lost");
            shared.count_drops(DropReason::NotPunted, 1);
        }
        self.full_batches += u32::from(batch.is_full());
        if self.full_batches >= if batch.is_full() { DROPS_INTERVAL } else { 1 } {
            self.full_batches = 0;
            let dropped = socket.take_drops().unwrap_or(0);
            shared.count_drops(DropReason::CryptOverload, dropped.into());
        }
    }

    /// Handles the frames that were read, and sends the results, except for decrypted packets that
    /// the next batch may continue.
    pub fn pass_all(&mut self, batch: &mut Batch) {
        self.reload_keys();
        let opened_before = self.opened.packet.pushed();
        for frame in batch.frames() {
            let passed = frame.and_then(|(offload, frame)| self.pass(&offload, frame));
            if passed.is_none() {
                self.output.shared.count_drops(DropReason::NotPunted, 1);
            }
            if !self.opened.packet.can_grow() {
                self.output.finish(&mut self.opened);
            }
        }
        self.output.finish(&mut self.sealed);
        let may_go_on = batch.is_full() || self.expects_more();
        if !may_go_on || self.opened.packet.pushed() == opened_before {
            self.output.finish(&mut self.opened);
        }
        self.output.send_outbox();
    }

    /// Handles the frames that were read, and sends all results.
    pub fn pass_and_flush(&mut self, batch: &mut Batch) {
        self.pass_all(batch);
        self.flush();
    }

    /// Decrypts an ESP packet that has come by a path. [`Queue::flush`] sends the rest.
    pub fn open_from_path(&mut self, from: HostId, packet: &[u8]) {
        let open = |sas: &Sas, ports, out: &mut [u8]| {
            frame::open_from_path(sas, ports, (from, packet), &mut self.reassembly, out)
        };
        self.output
            .add(&mut self.opened, OUTER_V6_LEN + ETH_LEN, open);
        if !self.opened.packet.can_grow() {
            self.output.finish(&mut self.opened);
        }
    }

    /// Stops using keys that have ended.
    pub fn reload_keys(&mut self) {
        self.output.sas = self.output.shared.sas();
    }

    /// Whether decrypted TCP segments wait for the rest of their GSO packet.
    pub fn expects_more(&self) -> bool {
        self.opened.packet.expects_more()
    }

    /// Sends the decrypted packets that [`Queue::pass_all`] has kept.
    pub fn flush(&mut self) {
        self.output.finish(&mut self.opened);
        self.output.send_outbox();
    }

    /// How many packets were ever encrypted or decrypted.
    pub fn passed(&self) -> u64 {
        self.sealed.packet.pushed() + self.sealed.by_path.added() + self.opened.packet.pushed()
    }

    /// Encrypts or decrypts all packets of a frame. Returns `None` if it isn't a frame for the
    /// workers, or if its headers and `offload` don't agree.
    fn pass(&mut self, offload: &Offload, frame: &mut [u8]) -> Option<()> {
        let marker = frame.first_chunk()?;
        let (kind, ticket) = (punt::decode(marker)?.kind, Ticket::read(marker));
        let ip_at = inner_ip_at(frame)?;
        let output = &mut self.output;
        match kind {
            Kind::ToSeal => {
                // Acknowledgements in particular must not wait while a GSO packet is encrypted.
                if offload.segments.is_some() {
                    output.send_outbox();
                }
                let sealed = with_checksum(frame, *offload, ip_at)
                    .and_then(|offload| output.seal(&mut self.sealed, &offload, frame, ip_at));
                self.sealed.tickets.extend(ticket);
                // The receiver waits for the end of a GSO packet.
                if offload.segments.is_some() {
                    output.finish(&mut self.sealed);
                }
                sealed
            }
            Kind::ToOpen => {
                let offload = with_checksum(frame, *offload, ETH_LEN).unwrap_or(*offload);
                let opened = segment(frame, &offload, ETH_LEN, |packet| {
                    output.add(&mut self.opened, ip_at, |sas, ports, out| {
                        frame::open(sas, ports, packet, out)
                    });
                });
                self.opened.tickets.extend(ticket);
                opened
            }
            _ => None,
        }
    }
}

impl Output {
    /// Encrypts all packets of a frame whose inner IP header is at `ip_at`.
    fn seal(
        &mut self,
        sealed: &mut Unsent,
        offload: &Offload,
        frame: &mut [u8],
        ip_at: usize,
    ) -> Option<()> {
        // Computing the checksum must not change the headers by which the BPF program has judged
        // the packet.
        if let Some(checksum) = offload.checksum
            && !is_in_place(frame, ip_at, checksum)?
        {
            return None;
        }
        let path = frame::path_host(frame).map(|host| (host, self.shared.path_mtus.get(host)));
        segment(frame, offload, ip_at, |packet| {
            if let Some(checksum) = offload.checksum {
                finish_checksum(packet, checksum);
            }
            if let Some(path) = path {
                if let Err(reason) = sealed
                    .by_path
                    .seal(&self.sas, self.shared.ports, path, packet)
                {
                    self.shared.count_drops(reason, 1);
                }
                return;
            }
            self.add(sealed, ETH_LEN, |sas, ports, out| {
                frame::seal(sas, ports, packet, out)
            });
        })
    }

    /// Creates a packet with `make` and adds it to `unsent`. The new packet's IP header is at
    /// `ip_at`.
    fn add(
        &mut self,
        unsent: &mut Unsent,
        ip_at: usize,
        mut make: impl FnMut(&Sas, frame::Ports, &mut [u8]) -> Result<usize, DropReason>,
    ) {
        let ports = self.shared.ports;
        let mut made = unsent
            .packet
            .make(&mut self.packet, |out| make(&self.sas, ports, out));
        if matches!(made, Err(DropReason::UnknownSpi | DropReason::NoKey)) {
            // The key may have been negotiated since the batch began.
            self.sas = self.shared.sas();
            made = unsent
                .packet
                .make(&mut self.packet, |out| make(&self.sas, ports, out));
        }
        let len = match made {
            Ok(0) => return,
            Ok(len) => len,
            Err(reason) => return self.shared.count_drops(reason, 1),
        };
        if !unsent.packet.push(&self.packet[..len], ip_at) {
            self.finish(unsent);
            unsent.packet.push(&self.packet[..len], ip_at);
        }
    }

    /// Takes what has been merged. A small frame goes to the outbox, and a large one is sent.
    fn finish(&mut self, unsent: &mut Unsent) {
        unsent.by_path.send();
        let frame = unsent.packet.take();
        if let Some(frame) = frame.filter(|frame| !self.outbox.push(frame)) {
            self.send_outbox();
            if let Err(error) = self.socket.send(frame) {
                tracing::debug!(%error, "can't send a frame");
                self.shared.count_drops(DropReason::PuntQueueFull, 1);
            }
        }
        self.tickets.append(&mut unsent.tickets);
        if self.outbox.is_empty() {
            self.report_served();
        }
    }

    fn send_outbox(&mut self) {
        let refused = self.socket.send_all(&mut self.outbox);
        if refused > 0 {
            self.shared.count_drops(DropReason::PuntQueueFull, refused);
        }
        self.report_served();
    }

    fn report_served(&mut self) {
        let tickets = self.tickets.drain(..);
        if let Some(flows) = self.shared.flows.get() {
            tickets.for_each(|ticket| flows.served(ticket));
        }
    }
}

/// Where the inner IP header of a VXLAN frame is, for the IP version of its outer header.
fn inner_ip_at(frame: &[u8]) -> Option<usize> {
    let outer_len = match frame.get(ETH_LEN)? >> 4 {
        4 => OUTER_V4_LEN,
        _ => OUTER_V6_LEN,
    };
    Some(outer_len + ETH_LEN)
}

/// Whether an offloaded checksum is where the protocol behind the IP header at `at` has it. A
/// container with CAP_NET_RAW can name any other place.
fn is_in_place(frame: &[u8], at: usize, checksum: Checksum) -> Option<bool> {
    let (l4_at, protocol) = match frame.get(at)? {
        first if first >> 4 == 4 => (usize::from(first & 15) * 4, frame.get(at + 9)?),
        _ => (IPV6_LEN, frame.get(at + 6)?),
    };
    let offset = match *protocol {
        PROTO_TCP => 16,
        PROTO_UDP => 6,
        PROTO_ICMPV6 => 2,
        PROTO_SCTP => 8,
        // With extension headers, nothing behind them has been judged.
        0 | 43 | 44 | 51 | 60 => return Some(usize::from(checksum.start) >= at + l4_at),
        _ => return Some(false),
    };
    Some(usize::from(checksum.start) == at + l4_at && checksum.offset == offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_is_only_computed_where_it_belongs() {
        let mut frame = [0; 100];
        (frame[10], frame[19]) = (0x45, PROTO_UDP);
        let is = |frame: &[u8], start, offset| is_in_place(frame, 10, Checksum { start, offset });
        assert_eq!(is(&frame, 30, 6), Some(true));
        // The source address, and the destination port.
        assert_eq!(is(&frame, 10, 12), Some(false));
        assert_eq!(is(&frame, 30, 2), Some(false));
        // With options, the header is longer.
        frame[10] = 0x46;
        assert_eq!(is(&frame, 30, 6), Some(false));
        assert_eq!(is(&frame, 34, 6), Some(true));
        assert_eq!(is(&frame[..12], 34, 6), None);
    }
}
