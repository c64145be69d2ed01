//! Sending to the underlay and receiving from it, whatever its interfaces are.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_NO_PREALLOC, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS,
    TC_ACT_REDIRECT, bpf_hdr_start_off::BPF_HDR_START_NET,
};
use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::{
    bpf_fib_lookup, bpf_ktime_get_coarse_ns, bpf_redirect_neigh, bpf_skb_change_head,
    bpf_skb_load_bytes_relative, bpf_skb_vlan_pop, bpf_xdp_adjust_head,
};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap};
use overlay_common::counters::DropReason;
use overlay_common::punt::{Kind, Reason};
use overlay_common::underlay::{PathKey, Underlay};
use overlay_common::verdict::{Frame, Tables};
use overlay_common::wire::{
    ETH_LEN, ETH_P_8021Q, ETH_P_IP, ETH_P_IPV6, IPV4_LEN, IPV6_LEN, Ip16, Mac, PROTO_UDP, UDP_LEN,
    VLAN_ID_MASK, be16, word, words,
};

use crate::ipsec;
use crate::maps::Maps;
use crate::packet::{Buffer, Packet, Skb, Xdp};
use crate::stages::discard;
use crate::stages::punt::{fits, mark};
use crate::verifier::{UNTOUCHED, global_function};

#[map]
pub static OVL_UNDERLAY: Array<Underlay> = Array::pinned(1, 0);
#[map]
pub static OVL_PATHS: HashMap<PathKey, u32> = HashMap::pinned(1 << 16, BPF_F_NO_PREALLOC);

pub const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const VLAN_LEN: usize = 4;

/// Where the addresses of an outer IP header are.
#[derive(Clone, Copy)]
pub struct At {
    v4: usize,
    v6: usize,
}
const SOURCE: At = At { v4: 12, v6: 8 };
pub const DESTINATION: At = At { v4: 16, v6: 24 };

/// The kernel's `struct bpf_fib_lookup`, without its unions.
#[repr(C, align(8))]
#[derive(Default)]
pub struct Route {
    family: u8,
    protocol: u8,
    ports: [u16; 2],
    len: u16,
    ifindex: u32,
    tos: u32,
    src: [u32; 4],
    dst: [u32; 4],
    vlan: u32,
    src_mac: Mac,
    dst_mac: Mac,
}
const _: () = assert!(size_of::<Route>() == size_of::<aya_ebpf::bindings::bpf_fib_lookup>());

/// What the kernel knows about a [`Route`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    /// Nothing that leads over a path to the VTEP.
    Nothing,
    /// The interface.
    Interface,
    /// The interface and the MACs.
    Neighbour,
}

/// A frame that can be exchanged with the underlay.
pub trait Underlaid: Packet {
    /// Whether it has what it takes to be redirected to the next hop that it is addressed to.
    fn can_leave(&self) -> bool;

    /// Sends it as the kernel's routes and neighbours say. `ifindex` is the agent's last choice.
    fn route(&mut self, ifindex: u32) -> Result<i32, DropReason>;

    /// Removes a priority tag that is in the metadata.
    fn clear_tag(&mut self) -> Result<(), DropReason>;

    /// Sends it through the kernel's stack, for [`ipsec`]. It has outer headers.
    fn resend_by_stack(&mut self) -> Result<i32, DropReason>;

    /// See [`ipsec::ovl_ipsec_send`]. Only tc programs can do that.
    #[inline(always)]
    fn send_by_stack(&self, _vtep: &Ip16, _vni: u32, _tos: u8) -> i32 {
        UNTOUCHED
    }
}

/// Sends a frame with outer headers to its VTEP. It is addressed to the next hop on `ifindex`.
#[inline(always)]
pub fn send<P: Underlaid>(packet: &P, ifindex: u32) -> Result<i32, DropReason> {
    if ipsec::device() != 0 && needs_ipsec(packet, true) {
        return Ok(to_ipsec(packet));
    }
    // SAFETY: the helper only reads a clock.
    let now = unsafe { bpf_ktime_get_coarse_ns() };
    if OVL_UNDERLAY.get(0).is_some_and(|it| now < it.lease_ns) && packet.can_leave() {
        return packet.redirect(ifindex);
    }
    if needs_lease(packet) {
        return Err(DropReason::NoAgent);
    }
    match route_by_kernel(packet, ifindex) {
        action if action == P::DROP => Err(DropReason::Helper),
        action => Ok(action),
    }
}

/// Checks that a tunnel packet has come in where it may, and removes its priority tag.
#[inline(always)]
pub fn accept<P: Underlaid>(packet: &mut P) -> Result<(), DropReason> {
    if OVL_UNDERLAY.get(0).is_some_and(|it| it.checks_paths != 0) && !is_on_path(packet) {
        return Err(DropReason::WrongInterface);
    }
    packet.clear_tag()
}

/// Whether a packet from the underlay has yet to pass the host's [`ipsec`].
#[inline(always)]
pub fn awaits_ipsec<P: Packet>(packet: &P) -> bool {
    ipsec::device() != 0 && needs_ipsec(packet, false)
}

global_function!(
    /// Whether a tunnel packet has come in on a path to its sender.
    fn is_on_path<P: Hook>(packet: &mut P) -> bool {
        // The sender of what comes by the device has been checked before.
        packet.ifindex() == ipsec::device() || has_path(packet, packet.ifindex(), SOURCE)
    }

    /// Whether a frame with outer headers has yet to pass the host's [`ipsec`].
    fn needs_ipsec<P: Hook>(packet: &mut P, is_sent: bool) -> bool {
        let is_covered = match is_sent {
            true => has_path(packet, PathKey::IPSEC, DESTINATION),
            false => {
                packet.ifindex() != ipsec::device() && has_path(packet, PathKey::IPSEC, SOURCE)
            }
        };
        is_covered && ipsec::is_vxlan(packet)
    }

    /// Whether a frame with outer headers is for a VTEP with [`PathKey::NEEDS_LEASE`].
    fn needs_lease<P: Hook>(packet: &mut P) -> bool {
        has_path(packet, PathKey::NEEDS_LEASE, DESTINATION)
    }

    /// See [`Underlaid::route`]. Returns [`Packet::DROP`] if that fails.
    fn route_by_kernel<P: Hook>(packet: &mut P, ifindex: u32) -> i32 {
        packet.route(ifindex).unwrap_or(P::DROP)
    }

    /// See [`Underlaid::resend_by_stack`].
    fn to_ipsec<P: Hook>(packet: &mut P) -> i32 {
        let sent = packet.resend_by_stack();
        discard::on_error(packet, sent)
    }
);

#[inline(always)]
fn has_path<P: Packet>(packet: &P, ifindex: u32, at: At) -> bool {
    let mut key = PathKey {
        ifindex,
        vtep: [0; 4],
    };
    read_address(packet, at, &mut key.vtep) != 0 && OVL_PATHS.get_ptr(&key).is_some()
}

/// Reads an outer address, IPv4-mapped if it is IPv4. Returns its family, or 0.
#[inline(always)]
pub fn read_address<P: Packet>(packet: &P, at: At, to: &mut [u32; 4]) -> u8 {
    let family = match packet.load(ETH_LEN - 2).map(u16::from_be_bytes) {
        Some(ETH_P_IP) => packet.read(ETH_LEN + at.v4, |ip: &[u8; 4]| {
            *to = [0, 0, 0xffff_u32.to_be(), word(ip, 0)];
            AF_INET
        }),
        _ => packet.read(ETH_LEN + at.v6, |ip| {
            *to = words(ip);
            AF_INET6
        }),
    };
    family.unwrap_or(0)
}

/// Looks up the route of a frame with outer headers.
///
/// The kernel only does so for an interface that forwards. The agent turns that on for IPv4 on the
/// punt link. For IPv6 it can't, because the host would lose its routes from router advertisements.
#[inline(always)]
fn look_up<P: Packet>(packet: &P, ctx: *mut c_void, route: &mut Route) -> Found {
    let Some(config) = Maps.config() else {
        return Found::Nothing;
    };
    let mut key = PathKey {
        ifindex: 0,
        vtep: [0; 4],
    };
    route.family = read_address(packet, DESTINATION, &mut key.vtep);
    (route.src, route.dst) = (words(&config.vtep), key.vtep);
    if route.family == AF_INET {
        (route.src[0], route.dst[0]) = (route.src[3], route.dst[3]);
    }
    // Without a length, the kernel would compare that of a GSO packet with the MTU.
    (route.protocol, route.len, route.ifindex) = (PROTO_UDP, 1, config.punt_ifindex);
    let (params, len) = ((&raw mut *route).cast(), size_of::<Route>() as i32);
    // SAFETY: `ctx` is the program's own context, and `params` has the kernel's layout.
    let found = match unsafe { bpf_fib_lookup(ctx, params, len, 0) } as u32 {
        BPF_FIB_LKUP_RET_SUCCESS => Found::Neighbour,
        BPF_FIB_LKUP_RET_NO_NEIGH => Found::Interface,
        _ => return Found::Nothing,
    };
    // This keeps tunnels inside a VPN, also when its routes are gone.
    key.ifindex = route.ifindex;
    match OVL_PATHS.get_ptr(&key) {
        Some(_) => found,
        None => Found::Nothing,
    }
}

impl Underlaid for Skb {
    /// The kernel removes the Ethernet header for an interface that has none.
    #[inline(always)]
    fn can_leave(&self) -> bool {
        true
    }

    #[inline(always)]
    fn route(&mut self, ifindex: u32) -> Result<i32, DropReason> {
        let mut route = Route::default();
        let ifindex = match look_up(self, self.ctx.cast(), &mut route) {
            Found::Nothing => ifindex,
            Found::Interface | Found::Neighbour => route.ifindex,
        };
        // Unlike the MAC from the lookup, this makes the kernel confirm or resolve the neighbour.
        // SAFETY: the helper takes numbers only, and any number.
        match unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) } as i32 {
            TC_ACT_REDIRECT => Ok(TC_ACT_REDIRECT),
            _ => Err(DropReason::Helper),
        }
    }

    #[inline(always)]
    fn clear_tag(&mut self) -> Result<(), DropReason> {
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        match self.has_vlan_aside() && unsafe { bpf_skb_vlan_pop(self.ctx) } != 0 {
            true => Err(DropReason::Helper),
            false => Ok(()),
        }
    }

    #[inline(always)]
    fn resend_by_stack(&mut self) -> Result<i32, DropReason> {
        ipsec::resend(self)
    }

    #[inline(always)]
    fn send_by_stack(&self, vtep: &Ip16, vni: u32, tos: u8) -> i32 {
        ipsec::ovl_ipsec_send(self.ctx, vtep, vni, tos)
    }
}

impl Underlaid for Xdp {
    /// A next hop without a MAC is on a layer-3 interface, on which XDP can't send.
    #[inline(always)]
    fn can_leave(&self) -> bool {
        let is_set = |mac: &Mac| word(mac, 0) | word(mac, 2) != 0;
        self.read(0, is_set).unwrap_or(false)
    }

    #[inline(always)]
    fn route(&mut self, ifindex: u32) -> Result<i32, DropReason> {
        if self.can_leave() {
            let mut route = Route::default();
            match look_up(self, self.ctx.cast(), &mut route) {
                Found::Neighbour if route.ifindex == ifindex => {
                    self.store(0, &route.dst_mac)?;
                    self.store(6, &route.src_mac)?;
                    return self.redirect(ifindex);
                }
                Found::Neighbour | Found::Interface if fits(self, 0).is_ok() => {}
                _ => return self.redirect(ifindex),
            }
        }
        leave_to_tc(self)
    }

    #[inline(always)]
    fn resend_by_stack(&mut self) -> Result<i32, DropReason> {
        fits(self, 0)?;
        leave_to_tc(self)
    }

    #[inline(always)]
    fn clear_tag(&mut self) -> Result<(), DropReason> {
        Ok(())
    }
}

/// Sends a frame with outer headers over the punt link, and back to a tc program.
#[inline(always)]
fn leave_to_tc(packet: &mut Xdp) -> Result<i32, DropReason> {
    let config = mark(packet, Kind::ToVtep, Some(Reason::CantEncap))?;
    packet.redirect(config.punt_ifindex)
}

/// Removes a priority tag (802.1Q with VLAN 0) from the frame's bytes. Linux ignores it as well.
#[inline(always)]
pub fn strip_priority_tag(packet: &mut Xdp) -> Result<(), DropReason> {
    let is_tag = |[t0, t1, c0, c1]: &[u8; VLAN_LEN]| {
        be16(*t0, *t1) == ETH_P_8021Q && be16(*c0, *c1) & VLAN_ID_MASK == 0
    };
    if packet.read(ETH_LEN - 2, is_tag) != Some(true) {
        return Ok(());
    }
    let mut room = Buffer::<12>::new();
    let macs = packet.fill(0, &mut room).ok_or(DropReason::Truncated)?;
    packet.store(VLAN_LEN, macs)?;
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    if unsafe { bpf_xdp_adjust_head(packet.ctx, VLAN_LEN as i32) } != 0 {
        return Err(DropReason::Helper);
    }
    packet.len -= VLAN_LEN as u32;
    Ok(())
}

/// Whether the packet starts with an Ethernet header. One that has come without it gets one, if it
/// may be ours.
#[inline(always)]
pub fn has_ethernet(packet: &Skb) -> bool {
    let version = match packet.protocol() {
        ETH_P_IP => 4,
        _ => 6,
    };
    // Most MACs can't be mistaken for an IP header.
    packet.read(0, |first: &[u8; 2]| first[0] >> 4) != Some(version) || ovl_add_ethernet(packet.ctx)
}

/// The rest of [`has_ethernet`]. This is a global function: see
/// [`global_function`](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_add_ethernet(ctx: *mut __sk_buff) -> bool {
    let mut packet = Skb::new(ctx);
    let mut ip = 0_u64;
    // SAFETY: the destination is eight writable bytes; the helper checks the length.
    let failed = unsafe {
        bpf_skb_load_bytes_relative(ctx.cast(), 0, (&raw mut ip).cast(), 8, BPF_HDR_START_NET)
    };
    if failed != 0 || packet.read(0, |first| u64::from_ne_bytes(*first) == ip) != Some(true) {
        return true;
    }
    // Other programs on the interface expect the host's own packets as they were.
    let is_ours = match packet.protocol() {
        ETH_P_IP => is_tunnel::<9, IPV4_LEN>(&packet),
        ETH_P_IPV6 => is_tunnel::<6, IPV6_LEN>(&packet),
        _ => false,
    };
    let ethertype = packet.protocol().to_be_bytes();
    // SAFETY: `ctx` is the program's own context; no packet pointer is held. The room is zeroed.
    is_ours
        && unsafe { bpf_skb_change_head(ctx, ETH_LEN as u32, 0) } == 0
        && packet.store(ETH_LEN - 2, &ethertype).is_ok()
}

/// Whether a bare IP packet is for the data port, or is ESP with an SPI of ours.
#[inline(always)]
fn is_tunnel<const PROTOCOL_AT: usize, const UDP_AT: usize>(packet: &Skb) -> bool {
    let is_udp = |pair: &[u8; 2]| pair[PROTOCOL_AT % 2] == PROTO_UDP;
    let Some(config) = Maps.config() else {
        return false;
    };
    let is_ours = |udp: &[u8; UDP_LEN + 4]| match be16(udp[2], udp[3]) {
        port if port == config.esp_port => Maps.has_spi(word(udp, UDP_LEN)),
        port => port == config.data_port,
    };
    packet.read(PROTOCOL_AT & !1, is_udp) == Some(true)
        && packet.read(UDP_AT, is_ours) == Some(true)
}
