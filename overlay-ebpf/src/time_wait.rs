//! Saves a SYN that meets a socket in TIME-WAIT, and repeats it after a RST if the socket refuses it:
//! see [`overlay_common::ingress`].
//!
//! Only such SYNs are saved, so the challenge ACK of a live socket (RFC 5961) always reaches its client.

use core::hint::{assert_unchecked, black_box};

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::{bpf_clone_redirect, bpf_csum_diff};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{LruHashMap, PerCpuArray};
use overlay_common::checksum::fold;
use overlay_common::conntrack::{Headers, Key, Kind, Scratch, tcp};
use overlay_common::counters::DropReason;
use overlay_common::punt;
use overlay_common::source_port::Socket;
use overlay_common::verdict::{Frame, Tables};
use overlay_common::wire::{ETH_LEN, IPV4_LEN, Mac, PROTO_TCP, copy_mac, half, word};

use crate::aside::{Aside, mark};
use crate::maps::Maps;
use crate::nat::{Covers, Rewrite, swap_addresses};
use crate::packet::{Packet, Skb, Xdp};
use crate::service::with_parsed;

/// The length of the longest TCP header. Shorter ones are padded with zeros, which end the options.
const HEADER_LEN: usize = 60;
const SEQUENCE_AT: usize = 4;
const ACKNOWLEDGEMENT_AT: usize = 8;
const DATA_OFFSET_AT: usize = 12;
const FLAGS_AT: usize = 13;
const CHECKSUM_AT: usize = 16;
const OPTIONS_AT: usize = 20;

/// A segment to send in a client's place.
#[repr(C, align(4))]
struct Segment {
    /// Its checksum is zero.
    header: [u8; HEADER_LEN],
    router: Mac,
    /// In a saved SYN: not 0 once the RST was sent.
    is_reset_sent: u16,
}

/// By the keys of their conntrack entries. A container's kernel answers at once, so this map is small.
#[map]
static OVL_CT_SYNS: LruHashMap<Key, Segment> = LruHashMap::with_max_entries(1 << 13, 0);
/// The segment that this CPU builds. The stack has no room for it.
#[map]
static OVL_CPU_SEGMENT: PerCpuArray<Segment> = PerCpuArray::with_max_entries(1, 0);

/// Saves the parsed SYN if the container behind `port` has its connection in TIME-WAIT.
#[inline(always)]
pub fn save_syn<P: Aside>(packet: &P, scratch: &mut Scratch, port: u32) -> Option<()> {
    scratch.select(port, Kind::INGRESS);
    if packet.find_socket(scratch) != Socket::TimeWait {
        return None;
    }
    scratch.select_reversed(port, Kind::INGRESS);
    let syn = empty_segment()?;
    copy_mac(&mut syn.router, scratch.src_mac());
    let (at, len) = (
        scratch.packet.transport_at as usize,
        scratch.packet.tcp_header_len() as usize,
    );
    for (index, word) in syn.header.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        if 4 * index >= len.max(OPTIONS_AT) {
            break;
        }
        packet.read_into(at + 4 * index, word).then_some(())?;
    }
    syn.header[DATA_OFFSET_AT] |= 0xf0;
    syn.header[CHECKSUM_AT..][..2].fill(0);
    OVL_CT_SYNS.insert(&scratch.key, &*syn, 0).ok()
}

/// See [`Conntrack::refuses_saved_syn`](overlay_common::conntrack::Conntrack::refuses_saved_syn).
#[inline(always)]
pub fn refuses_saved_syn(Scratch { key, packet, .. }: &Scratch) -> bool {
    if OVL_CT_SYNS.get_ptr(key).is_none() {
        return false;
    }
    let is_refusal = packet.is_routine();
    if !is_refusal {
        let _ = OVL_CT_SYNS.remove(key);
    }
    is_refusal
}

/// A frame that may be the ACK with which a container refuses a saved SYN.
pub trait Refusal {
    /// Sends a RST and the SYN to `port`, in place of this frame. Returns the hook's return value.
    fn repeat_syn(&mut self, port: u32) -> Result<i32, DropReason>;
}

impl Refusal for Skb {
    /// The frame becomes the RST, and a clone of it, which passes this program again, the SYN. If the
    /// container got both in one batch, it would look up the SYN's socket before it acts on the RST.
    #[inline(always)]
    fn repeat_syn(&mut self, port: u32) -> Result<i32, DropReason> {
        let entry = Maps.port(port).ok_or(DropReason::UnknownPort)?;
        let sent = with_parsed(self, entry.vni, |packet, scratch| {
            scratch.select(port, Kind::INGRESS);
            let syn = OVL_CT_SYNS
                .get_ptr_mut(&scratch.key)
                .ok_or(DropReason::Helper)?;
            // SAFETY: an aligned element, whose memory outlives the program's run. Any bytes are a
            // valid value, and only this connection's refusal uses it.
            let syn = unsafe {
                assert_unchecked(syn.is_aligned());
                &mut *syn
            };
            if syn.is_reset_sent == 0 {
                syn.is_reset_sent = 1;
                // SAFETY: `ctx` is the program's own context; no packet pointer is held.
                unsafe { bpf_clone_redirect(packet.ctx, packet.ifindex(), BPF_F_INGRESS.into()) };
                let reset = reset_for(packet, &scratch.packet, syn).ok_or(DropReason::Truncated)?;
                put_segment(packet, &scratch.packet, reset)?;
            } else {
                put_segment(packet, &scratch.packet, syn)?;
                // A second refusal goes to the client.
                let _ = OVL_CT_SYNS.remove(&scratch.key);
            }
            packet.store(0, &entry.mac)?;
            turn_around(packet, &scratch.packet)?;
            packet.deliver_at_once(port)
        });
        sent.ok_or(DropReason::Helper)?
    }
}

impl Refusal for Xdp {
    #[inline(always)]
    fn repeat_syn(&mut self, port: u32) -> Result<i32, DropReason> {
        // The marker has the ifindex already. But callers wouldn't set an unused argument, and the verifier checks it.
        black_box(port);
        let config = mark(self, punt::Kind::ToReopen, None)?;
        self.redirect(config.punt_ifindex)
    }
}

/// Builds the RST that answers the parsed ACK.
#[inline(always)]
fn reset_for(packet: &Skb, ack: &Headers, syn: &Segment) -> Option<&'static Segment> {
    let reset = empty_segment()?;
    copy_mac(&mut reset.router, &syn.router);
    let header = &mut reset.header;
    header[..SEQUENCE_AT].copy_from_slice(&word(&syn.header, 0).to_ne_bytes());
    (header[DATA_OFFSET_AT], header[FLAGS_AT]) = (0xf0, tcp::RST);
    let expected_at = ack.transport_at as usize + ACKNOWLEDGEMENT_AT;
    packet
        .read_into(expected_at, &mut header[SEQUENCE_AT..ACKNOWLEDGEMENT_AT])
        .then_some(reset)
}

/// Makes the parsed frame's IP header that of a [`Segment`] to its sender.
#[inline(always)]
fn turn_around(packet: &mut Skb, headers: &Headers) -> Result<(), DropReason> {
    swap_addresses(packet, headers)?;
    if !headers.is_v4() {
        return packet.store(ETH_LEN + 4, &(HEADER_LEN as u16).to_be_bytes());
    }
    let old: [u8; 2] = packet.load(ETH_LEN + 2).ok_or(DropReason::Truncated)?;
    let new = ((IPV4_LEN + HEADER_LEN) as u16).to_be_bytes();
    packet.mend_header_sum(
        ETH_LEN + 10,
        u32::from(!half(&old, 0)) + u32::from(half(&new, 0)),
    )?;
    packet.store(ETH_LEN + 2, &new)
}

/// Replaces the parsed frame's segment, with a checksum that is correct whether it is offloaded or not.
#[inline(always)]
fn put_segment(packet: &mut Skb, headers: &Headers, segment: &Segment) -> Result<(), DropReason> {
    let at = headers.transport_at as usize;
    packet.resize((at + HEADER_LEN) as u32)?;
    packet.store(6, &segment.router)?;
    packet.store_at(at, &segment.header)?;
    // The prefix of IPv4-mapped addresses has no effect on the sum.
    let rest = (u16::from(PROTO_TCP) + HEADER_LEN as u16).to_be();
    let pseudo_header = sum(&headers.flow.src) + sum(&headers.flow.dst) + u32::from(rest);
    packet.mend_sum(
        at + CHECKSUM_AT,
        pseudo_header,
        PROTO_TCP,
        Covers::Addresses,
    )?;
    packet.mend_sum(
        at + CHECKSUM_AT,
        sum(&segment.header),
        PROTO_TCP,
        Covers::Datagram,
    )
}

#[inline(always)]
fn sum<const N: usize>(bytes: &[u8; N]) -> u32 {
    let (none, bytes) = (core::ptr::null_mut(), bytes.as_ptr().cast_mut().cast());
    // SAFETY: the helper only reads these N bytes.
    fold(unsafe { bpf_csum_diff(none, 0, bytes, N as u32, 0) } as u32).into()
}

#[inline(always)]
fn empty_segment() -> Option<&'static mut Segment> {
    let segment = OVL_CPU_SEGMENT.get_ptr_mut(0)?;
    // SAFETY: this CPU's own element, which is aligned and outlives the program's run. No caller uses
    // an earlier result.
    unsafe {
        assert_unchecked(segment.is_aligned());
        for index in 0..HEADER_LEN / 4 {
            segment.cast::<u32>().add(index).write_volatile(0);
        }
        Some(&mut *segment)
    }
}
