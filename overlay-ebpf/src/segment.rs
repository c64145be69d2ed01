//! Turns a frame into a TCP segment without data that goes back to its sender.

use core::hint::assert_unchecked;

use aya_ebpf::helpers::bpf_csum_diff;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use overlay_common::checksum::fold;
use overlay_common::conntrack::Headers;
use overlay_common::counters::DropReason;
use overlay_common::redispatch::TCP_HEADER_LEN;
use overlay_common::verdict::Frame;
use overlay_common::wire::{ETH_LEN, IPV4_LEN, PROTO_TCP, half};

use crate::nat::{Covers, Rewrite, swap_addresses};
use crate::packet::{Packet, Skb};

/// The offsets of fields in a TCP header.
pub const SEQUENCE_AT: usize = 4;
pub const ACKNOWLEDGEMENT_AT: usize = 8;
const DATA_OFFSET_AT: usize = 12;
const FLAGS_AT: usize = 13;
const CHECKSUM_AT: usize = 16;
const OPTIONS_AT: usize = 20;

/// A TCP header of the greatest length, whose checksum is zero. Zeros after its options end them.
pub type Header = [u8; TCP_HEADER_LEN];

/// The header that this CPU builds. The stack has no room for it.
#[map]
static OVL_CPU_HEADER: PerCpuArray<[u32; TCP_HEADER_LEN / 4]> = PerCpuArray::with_max_entries(1, 0);

/// Copies the parsed segment's header to `header`, which must be aligned to four bytes.
#[inline(always)]
pub fn copy_header<P: Packet>(packet: &P, parsed: &Headers, header: &mut Header) -> Option<()> {
    clear(header);
    let (at, len) = (
        parsed.transport_at as usize,
        parsed.tcp_header_len() as usize,
    );
    for (index, word) in header.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        if 4 * index >= len.max(OPTIONS_AT) {
            break;
        }
        packet.read_into(at + 4 * index, word).then_some(())?;
    }
    header[DATA_OFFSET_AT] |= 0xf0;
    header[CHECKSUM_AT..][..2].fill(0);
    Some(())
}

/// Begins this CPU's header, with nothing but these flags. No caller may use an earlier result.
#[inline(always)]
pub fn new_header(flags: u8) -> Option<&'static mut Header> {
    let header = OVL_CPU_HEADER.get_ptr_mut(0)?;
    // SAFETY: this CPU's own element, which is aligned, has a header's size, and outlives the program's run.
    let header = unsafe {
        assert_unchecked(header.is_aligned());
        &mut *header.cast::<Header>()
    };
    clear(header);
    (header[DATA_OFFSET_AT], header[FLAGS_AT]) = (0xf0, flags);
    Some(header)
}

/// Replaces the payload of the parsed packet with `header`, and exchanges its IP addresses. The checksum
/// is correct whether it is offloaded or not.
#[inline(always)]
pub fn answer_with(packet: &mut Skb, parsed: &Headers, header: &Header) -> Result<(), DropReason> {
    let at = parsed.transport_at as usize;
    packet.resize((at + TCP_HEADER_LEN) as u32)?;
    packet.store_at(at, header)?;
    // The prefix of IPv4-mapped addresses has no effect on the sum.
    let rest = (u16::from(PROTO_TCP) + TCP_HEADER_LEN as u16).to_be();
    let pseudo_header = sum(&parsed.flow.src) + sum(&parsed.flow.dst) + u32::from(rest);
    let at = at + CHECKSUM_AT;
    packet.mend_sum(at, pseudo_header, PROTO_TCP, Covers::Addresses)?;
    packet.mend_sum(at, sum(header), PROTO_TCP, Covers::Datagram)?;
    swap_addresses(packet, parsed)?;
    if !parsed.is_v4() {
        let [high, low] = (TCP_HEADER_LEN as u16).to_be_bytes();
        return packet.store(ETH_LEN + 4, &[high, low, PROTO_TCP]);
    }
    let len = ((IPV4_LEN + TCP_HEADER_LEN) as u16).to_be_bytes();
    replace_in_ipv4(packet, ETH_LEN + 2, len)?;
    let [ttl, _] = packet.load(ETH_LEN + 8).ok_or(DropReason::Truncated)?;
    replace_in_ipv4(packet, ETH_LEN + 8, [ttl, PROTO_TCP])
}

#[inline(always)]
fn replace_in_ipv4(packet: &mut Skb, at: usize, new: [u8; 2]) -> Result<(), DropReason> {
    let old: [u8; 2] = packet.load(at).ok_or(DropReason::Truncated)?;
    let difference = u32::from(!half(&old, 0)) + u32::from(half(&new, 0));
    packet.mend_header_sum(ETH_LEN + 10, difference)?;
    packet.store(at, &new)
}

/// The compiler would call a function that clears single bytes.
#[inline(always)]
fn clear(header: &mut Header) {
    for index in 0..TCP_HEADER_LEN / 4 {
        // SAFETY: a word within the header, which all callers have aligned.
        unsafe {
            header
                .as_mut_ptr()
                .cast::<u32>()
                .add(index)
                .write_volatile(0)
        };
    }
}

#[inline(always)]
fn sum<const N: usize>(bytes: &[u8; N]) -> u32 {
    let (none, bytes) = (core::ptr::null_mut(), bytes.as_ptr().cast_mut().cast());
    // SAFETY: the helper only reads these N bytes.
    fold(unsafe { bpf_csum_diff(none, 0, bytes, N as u32, 0) } as u32).into()
}
