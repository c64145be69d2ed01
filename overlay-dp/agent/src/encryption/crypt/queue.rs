//! A crypt worker. It splits the GSO packets that it reads, encrypts or decrypts each packet, and
//! merges consecutive packets again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use overlay_common::counters::DropReason;
use overlay_common::punt::{self, Kind, Marker};
use overlay_common::wire::{
    ETH_LEN, IPV6_LEN, OUTER_V4_LEN, OUTER_V6_LEN, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP,
};
use overlay_esp::frame;
use overlay_esp::sa::Sas;
use overlay_gso::batch::Batch;
use overlay_gso::coalesce::SuperPacket;
use overlay_gso::offload::{Checksum, Offload};
use overlay_gso::segment::{finish_checksum, segment};
use overlay_gso::socket::PacketSocket;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use super::placement::Placement;
use super::spin::SpinBudget;
use super::{CryptState, Stop};

/// How long a spinning worker waits for the rest of a TCP GSO packet. Each part that it sends
/// alone wakes the receiver, and is acknowledged.
const REST_OF_TCP: Duration = Duration::from_micros(30);
/// Buffer size for a single packet. Those of an encrypted network are smaller.
const LARGEST_PACKET: usize = 1 << 16;

/// A worker with all its buffers.
pub struct CryptWorker {
    output: Output,
    sealed: SuperPacket,
    opened: SuperPacket,
}

/// Encrypts or decrypts packets, and sends the results.
struct Output {
    socket: PacketSocket,
    shared: Arc<CryptState>,
    sas: Arc<Sas>,
    packet: Box<[u8]>,
}

impl CryptWorker {
    /// `joins_udp` says whether the kernel accepts UDP GSO packets.
    pub fn new(socket: PacketSocket, shared: Arc<CryptState>, joins_udp: bool) -> CryptWorker {
        CryptWorker {
            output: Output {
                socket,
                sas: shared.sas(),
                shared,
                packet: vec![0; LARGEST_PACKET].into(),
            },
            sealed: SuperPacket::new(joins_udp),
            opened: SuperPacket::new(joins_udp),
        }
    }

    /// Runs until it is told to stop.
    pub(super) fn run(mut self, stop: &Stop) {
        let (mut batch, mut budget) = (Batch::default(), SpinBudget::new());
        let mut placement = Placement::new();
        let mut now = Instant::now();
        let mut lap = || {
            let before = std::mem::replace(&mut now, Instant::now());
            now - before
        };
        let mut idle = Duration::ZERO;
        // This is checked after every batch, so that a flood can't delay the stop.
        while !stop.asked.load(Ordering::Acquire) {
            if let Err(error) = self.output.socket.receive(&mut batch) {
                tracing::debug!(%error, "a frame for a crypt worker is lost");
                self.output.shared.count_drop(DropReason::NotPunted);
            }
            if !batch.is_empty() {
                let lone = lone_packet(&mut batch);
                self.pass_all(&mut batch);
                placement.follow(lone);
                budget.worked(lap());
                idle = Duration::ZERO;
            }
            if batch.is_full() {
                continue;
            }
            if !(budget.is_left() && self.opened.expects_more() && idle < REST_OF_TCP) {
                self.output.send(&mut self.opened);
            }
            if budget.is_left() {
                std::thread::yield_now();
            } else if let Err(error) = self.sleep(stop) {
                tracing::error!(%error, "a crypt worker ends: it can't wait for frames");
                return;
            }
            let pause = lap();
            budget.paused(pause);
            idle += pause;
        }
    }

    /// Waits for a frame, or to be stopped.
    fn sleep(&self, stop: &Stop) -> Result<(), Errno> {
        let socket = PollFd::new(&self.output.socket, PollFlags::IN);
        let event = PollFd::new(&stop.event, PollFlags::IN);
        match poll(&mut [socket, event], None) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Handles the frames that were read, and sends the results, except for decrypted packets that
    /// the next batch may continue.
    fn pass_all(&mut self, batch: &mut Batch) {
        self.output.sas = self.output.shared.sas();
        let opened_before = self.opened.pushed();
        for frame in batch.frames() {
            let passed = frame.and_then(|(offload, frame)| self.pass(&offload, frame));
            if passed.is_none() {
                self.output.shared.count_drop(DropReason::NotPunted);
            }
            // Acknowledgements in particular must not wait while GSO packets are encrypted.
            if !self.opened.can_grow() {
                self.output.send(&mut self.opened);
            }
        }
        self.output.send(&mut self.sealed);
        let may_go_on = batch.is_full() || self.opened.expects_more();
        if !may_go_on || self.opened.pushed() == opened_before {
            self.output.send(&mut self.opened);
        }
    }

    /// Encrypts or decrypts all packets of a frame. Returns `None` if it isn't a frame for the
    /// workers, or if its headers and `offload` don't agree.
    fn pass(&mut self, offload: &Offload, frame: &mut [u8]) -> Option<()> {
        let output = &mut self.output;
        let marker = punt::decode(frame.first_chunk()?)?;
        let ip_at = inner_ip_at(frame)?;
        match marker.kind {
            Kind::ToSeal => {
                // Computing the checksum must not change the headers by which the BPF program has
                // judged the packet.
                if let Some(checksum) = offload.checksum
                    && !is_in_place(frame, ip_at, checksum)?
                {
                    return None;
                }
                segment(frame, offload, ip_at, |packet| {
                    if let Some(checksum) = offload.checksum {
                        finish_checksum(packet, checksum);
                    }
                    output.add(&mut self.sealed, ETH_LEN, |sas, ports, out| {
                        frame::seal(sas, ports, packet, out)
                    });
                })?;
                // The receiver waits for the end of a GSO packet.
                if offload.segments.is_some() {
                    output.send(&mut self.sealed);
                }
                Some(())
            }
            Kind::ToOpen => segment(frame, offload, ETH_LEN, |packet| {
                output.add(&mut self.opened, ip_at, |sas, ports, out| {
                    frame::open(sas, ports, packet, out)
                });
            }),
            _ => None,
        }
    }
}

impl Output {
    /// Creates a packet with `make` and adds it to `joined`. The new packet's IP header is at
    /// `ip_at`.
    fn add(
        &mut self,
        joined: &mut SuperPacket,
        ip_at: usize,
        make: impl Fn(&Sas, frame::Ports, &mut [u8]) -> Result<usize, DropReason>,
    ) {
        let ports = self.shared.ports;
        let mut made = make(&self.sas, ports, &mut self.packet);
        if matches!(made, Err(DropReason::UnknownSpi | DropReason::NoKey)) {
            // The key may have been negotiated since the batch began.
            self.sas = self.shared.sas();
            made = make(&self.sas, ports, &mut self.packet);
        }
        let len = match made {
            Ok(0) => return,
            Ok(len) => len,
            Err(reason) => return self.shared.count_drop(reason),
        };
        if !joined.push(&self.packet[..len], ip_at) {
            self.send(joined);
            joined.push(&self.packet[..len], ip_at);
        }
    }

    /// Sends what has been merged.
    fn send(&self, joined: &mut SuperPacket) {
        let Some(frame) = joined.take() else {
            return;
        };
        if let Err(error) = self.socket.send(frame) {
            tracing::debug!(%error, "can't send a frame");
            self.shared.count_drop(DropReason::PuntQueueFull);
        }
    }
}

/// The marker of the batch's packet, if it has only one.
fn lone_packet(batch: &mut Batch) -> Option<Marker> {
    let mut frames = batch.frames();
    let (offload, frame) = frames.next()??;
    let is_alone = offload.segments.is_none() && frames.next().is_none();
    punt::decode(frame.first_chunk()?).filter(|_| is_alone)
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
