//! Replaces addresses and ports in a parsed frame, and keeps its checksums correct.

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR};
use aya_ebpf::helpers::{bpf_csum_update, bpf_l3_csum_replace, bpf_l4_csum_replace};
use overlay_common::checksum::{difference, fold};
use overlay_common::conntrack::{Headers, Peer, Scratch};
use overlay_common::counters::DropReason;
use overlay_common::verdict::Frame as _;
use overlay_common::wire::{Ip16, PROTO_UDP, ip_eq, unmap_v4};

use crate::packet::{Packet, Skb, Xdp};
use crate::verifier::{global_function, lent};

/// Selects one of a packet's two addresses or ports.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum End {
    Source,
    Destination,
}

impl End {
    #[inline(always)]
    fn other(self) -> End {
        match self {
            End::Source => End::Destination,
            End::Destination => End::Source,
        }
    }
}

/// Replaces the server's address, which is at `end`, and the client's port, which is at the other
/// end, with those of `scratch.entry.peer`.
#[inline(always)]
pub fn translate<P: Packet>(packet: &P, scratch: &mut Scratch, end: End) -> Result<(), DropReason> {
    if !try_translate(packet, scratch, end) {
        return Err(DropReason::Helper);
    }
    Ok(())
}

global_function!(
    /// Returns false if the kernel refused to change the frame.
    fn try_translate<P: Hook>(packet: &mut P, scratch: *mut Scratch, end: End) -> bool {
        lent(scratch).is_some_and(|scratch| translate_packet(packet, scratch, end).is_ok())
    }
);

#[inline(always)]
fn translate_packet<P: Rewrite>(
    packet: &mut P,
    scratch: &Scratch,
    end: End,
) -> Result<(), DropReason> {
    let (headers, new) = (&scratch.packet, &scratch.entry.peer);
    if headers.is_error() {
        return translate_error(packet, scratch, end);
    }
    let address = replace_address(packet, headers, end, &new.ip)?;
    // In IPv4, the header's checksum makes up for the address, and `mend_sum` assumes that. Its helper
    // has `BPF_F_IPV6` for the other case, but only on recent kernels, and later fragments never get there.
    if !headers.is_v4() {
        packet.add_to_complete_sum(address);
    }
    // The first fragment has the ports, and the checksum of the whole datagram.
    if !headers.has_header() {
        return Ok(());
    }
    let (at, protocol) = (checksum_at(headers), headers.flow.protocol as u8);
    packet.mend_sum(at, address, protocol, Covers::Addresses)?;
    match replace_port(packet, headers, end.other(), new)? {
        0 => Ok(()),
        port => packet.mend_sum(at, port, protocol, Covers::Datagram),
    }
}

/// The same for an ICMP error (RFC 5508 section 4.2). The quoted packet went the other way. The
/// checksums of ICMP errors are never offloaded.
#[inline(always)]
fn translate_error<P: Rewrite>(
    packet: &mut P,
    scratch: &Scratch,
    end: End,
) -> Result<(), DropReason> {
    let (outer, quoted, new) = (&scratch.packet, &scratch.quoted, &scratch.entry.peer);
    let address = replace_address(packet, quoted, end.other(), &new.ip)?;
    let port = replace_port(packet, quoted, end, new)?;
    // In IPv4, the quoted header's checksum makes up for the address.
    let mut change = if outer.is_v4() { port } else { port + address };
    // The quote may end before the checksum of TCP.
    if let Ok(true) = mend(
        packet,
        checksum_at(quoted),
        address + port,
        !quoted.flow.is_tcp(),
    ) {
        change += u32::from(!fold(address + port));
    }
    // An error from somewhere on the way keeps its source.
    if end == End::Destination || ip_eq(&outer.flow.src, &quoted.flow.dst) {
        let address = replace_address(packet, outer, end, &new.ip)?;
        // Only the checksum of ICMPv6 has a pseudo-header.
        if !outer.is_v4() {
            change += address;
        }
    }
    mend(packet, outer.transport_at as usize + 2, change, false).map(drop)
}

/// Exchanges source and destination address. Checksums don't change if two of the words that they
/// cover are exchanged.
#[inline(always)]
pub fn swap_addresses<P: Packet>(packet: &mut P, headers: &Headers) -> Result<(), DropReason> {
    put_address(packet, headers, End::Source, &headers.flow.dst)?;
    put_address(packet, headers, End::Destination, &headers.flow.src)
}

/// The offset of the TCP or UDP checksum.
#[inline(always)]
fn checksum_at(headers: &Headers) -> usize {
    headers.transport_at as usize + if headers.flow.is_tcp() { 16 } else { 6 }
}

/// Replaces a port with that of `new`, unless that is 0. Returns the difference for checksums.
#[inline(always)]
fn replace_port<P: Packet>(
    packet: &mut P,
    headers: &Headers,
    end: End,
    new: &Peer,
) -> Result<u32, DropReason> {
    let [s0, s1, d0, d1] = headers.flow.ports;
    let (old, at) = match end {
        End::Source => ([s0, s1], 0),
        End::Destination => ([d0, d1], 2),
    };
    let (old, port) = (u16::from_ne_bytes(old), u16::from_ne_bytes(new.port));
    if port == 0 || port == old {
        return Ok(0);
    }
    packet.store_at(headers.transport_at as usize + at, &new.port)?;
    Ok(u32::from(!old) + u32::from(port))
}

/// Replaces an address, and updates the IPv4 header's checksum. Returns the difference for other
/// checksums.
#[inline(always)]
fn replace_address<P: Rewrite>(
    packet: &mut P,
    headers: &Headers,
    end: End,
    new: &Ip16,
) -> Result<u32, DropReason> {
    let old = match end {
        End::Source => &headers.flow.src,
        End::Destination => &headers.flow.dst,
    };
    // The prefix of IPv4-mapped addresses cancels out.
    let difference = difference(old, new).into();
    if headers.is_v4() {
        packet.mend_header_sum(headers.ip_at as usize + 10, difference)?;
    }
    put_address(packet, headers, end, new)?;
    Ok(difference)
}

#[inline(always)]
fn put_address<P: Packet>(
    packet: &mut P,
    headers: &Headers,
    end: End,
    ip: &Ip16,
) -> Result<(), DropReason> {
    let at = headers.ip_at as usize;
    match (headers.is_v4(), end) {
        (true, End::Source) => packet.store_at(at + 12, &unmap_v4(ip)),
        (true, End::Destination) => packet.store_at(at + 16, &unmap_v4(ip)),
        (false, End::Source) => packet.store_at(at + 8, ip),
        (false, End::Destination) => packet.store_at(at + 24, ip),
    }
}

/// A frame whose checksums can be updated after a change.
pub trait Rewrite: Packet {
    /// Updates the sum of all bytes that some NICs report (`CHECKSUM_COMPLETE`), if the frame has one.
    /// Frames in XDP have none.
    #[inline(always)]
    fn add_to_complete_sum(&mut self, _difference: u32) {}

    /// Updates an IPv4 header's checksum.
    fn mend_header_sum(&mut self, at: usize, difference: u32) -> Result<(), DropReason>;

    /// Updates the checksum of TCP or UDP.
    fn mend_sum(
        &mut self,
        at: usize,
        difference: u32,
        protocol: u8,
        changed: Covers,
    ) -> Result<(), DropReason>;
}

/// Which part of the data that the checksum of TCP or UDP covers has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Covers {
    /// The addresses: the pseudo-header.
    Addresses,
    /// The datagram or segment itself.
    Datagram,
}

impl Rewrite for Skb {
    #[inline(always)]
    fn add_to_complete_sum(&mut self, difference: u32) {
        // SAFETY: `ctx` is the program's own context. The helper only fails if there is no such sum.
        unsafe { bpf_csum_update(self.ctx, difference) };
    }

    #[inline(always)]
    fn mend_header_sum(&mut self, at: usize, difference: u32) -> Result<(), DropReason> {
        // SAFETY: the helper checks the offset; no packet pointer is held.
        match unsafe { bpf_l3_csum_replace(self.ctx, at as u32, 0, difference.into(), 0) } {
            0 => Ok(()),
            _ => Err(DropReason::Helper),
        }
    }

    #[inline(always)]
    fn mend_sum(
        &mut self,
        at: usize,
        difference: u32,
        protocol: u8,
        changed: Covers,
    ) -> Result<(), DropReason> {
        // An offloaded checksum only covers the pseudo-header so far. With this flag, the kernel
        // handles that.
        let mut flags = match changed {
            Covers::Addresses => BPF_F_PSEUDO_HDR as u64,
            Covers::Datagram => 0,
        };
        if protocol == PROTO_UDP {
            flags |= BPF_F_MARK_MANGLED_0 as u64;
            // Without a checksum, nothing makes up for the change.
            let mut checksum = [0; 2];
            if changed == Covers::Datagram
                && self.read_into(at, &mut checksum)
                && u16::from_ne_bytes(checksum) == 0
            {
                self.add_to_complete_sum(difference);
            }
        }
        // SAFETY: as above.
        match unsafe { bpf_l4_csum_replace(self.ctx, at as u32, 0, difference.into(), flags) } {
            0 => Ok(()),
            _ => Err(DropReason::Helper),
        }
    }
}

impl Rewrite for Xdp {
    #[inline(always)]
    fn mend_header_sum(&mut self, at: usize, difference: u32) -> Result<(), DropReason> {
        mend(self, at, difference, false).map(drop)
    }

    #[inline(always)]
    fn mend_sum(
        &mut self,
        at: usize,
        difference: u32,
        protocol: u8,
        _: Covers,
    ) -> Result<(), DropReason> {
        mend(self, at, difference, protocol == PROTO_UDP).map(drop)
    }
}

/// Updates a checksum that isn't offloaded (RFC 1624, equation 3). Returns whether there is one: in
/// UDP, 0 means that there is none.
#[inline(always)]
fn mend<P: Packet>(
    packet: &mut P,
    at: usize,
    difference: u32,
    udp: bool,
) -> Result<bool, DropReason> {
    let mut old = [0; 2];
    if !packet.read_into(at, &mut old) {
        return Err(DropReason::Truncated);
    }
    let old = u16::from_ne_bytes(old);
    if udp && old == 0 {
        return Ok(false);
    }
    // The byte order doesn't matter for such sums, as long as it is the same for all numbers.
    let new = !fold(u32::from(!old) + u32::from(fold(difference)));
    let new = if udp && new == 0 { 0xffff } else { new };
    packet.store_at(at, &new.to_ne_bytes()).map(|()| true)
}
