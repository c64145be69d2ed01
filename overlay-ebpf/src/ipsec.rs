//! Tunnels that an IPsec policy of the host covers. They pass through the kernel's vxlan device on
//! the data port, so that the kernel applies the policy.

use aya_ebpf::bindings::{__sk_buff, BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX};
use aya_ebpf::helpers::{bpf_skb_get_tunnel_key, bpf_skb_set_tunnel_key};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::echo;
use overlay_common::layout::Config;
use overlay_common::outer::{OuterV4, OuterV6};
use overlay_common::underlay::{PathKey, Underlay};
use overlay_common::verdict::{Frame as _, Tables as _};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, Family, Ip16, UDP_LEN, VXLAN_LEN, be16, ip_eq, map_v4, words,
};

use crate::maps::{Maps, counted};
use crate::packet::{Packet, Skb};
use crate::stages::decapsulate::Decap as _;
use crate::stages::encapsulate::Encap as _;
use crate::stages::{discard, reply};
use crate::underlay::{AF_INET, DESTINATION, OVL_PATHS, OVL_UNDERLAY, read_address};
use crate::verifier::UNTOUCHED;

const EINVAL: i64 = 22;

/// The kernel's `struct bpf_tunnel_key`, without its unions. An IPv4 address is the first word, in
/// host order.
#[repr(C)]
#[derive(Default)]
struct TunnelKey {
    vni: u32,
    remote: [u32; 4],
    tos: u8,
    ttl: u8,
    unused: [u8; 6],
    local: [u32; 4],
}
const KEY_LEN: u32 = size_of::<TunnelKey>() as u32;
const _: () = assert!(KEY_LEN as usize == size_of::<aya_ebpf::bindings::bpf_tunnel_key>());

/// See [`Underlay::ipsec_device`].
#[inline(always)]
pub fn device() -> u32 {
    OVL_UNDERLAY.get(0).map_or(0, |state| state.ipsec_device)
}

#[inline(always)]
fn is_covered(vtep: [u32; 4]) -> bool {
    let ifindex = PathKey::IPSEC;
    OVL_PATHS.get_ptr(&PathKey { ifindex, vtep }).is_some()
}

/// Whether a frame with outer headers is for the data port. Our own ESP needs no second encryption.
#[inline(always)]
pub fn is_vxlan<P: Packet>(packet: &P) -> bool {
    let port_at = |family: Family| family.outer_len() - VXLAN_LEN - UDP_LEN + 2;
    let data_port = Maps.config().map_or(0, |config| config.data_port);
    let is_data_port = |[high, low]: &[u8; 2]| be16(*high, *low) == data_port;
    Some(true)
        == match packet.load(ETH_LEN - 2).map(u16::from_be_bytes) {
            Some(ETH_P_IP) => packet.read(port_at(Family::V4), is_data_port),
            _ => packet.read(port_at(Family::V6), is_data_port),
        }
}

/// Sends a frame without outer headers to a VTEP, if IPsec covers that. Otherwise returns
/// [`UNTOUCHED`]. This is a [global function](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn ovl_ipsec_send(ctx: *mut __sk_buff, vtep: *const Ip16, vni: u32, tos: u8) -> i32 {
    let mut packet = Skb::new(ctx);
    // SAFETY: the verifier has checked that the pointer is null, or leads to an address.
    let Some(vtep) = (unsafe { vtep.as_ref() }).map(words) else {
        return Skb::DROP;
    };
    if !is_covered(vtep) {
        return UNTOUCHED;
    }
    let sent = transmit(&mut packet, vtep, vni, tos);
    discard::on_error(&packet, counted(sent, Stat::Encapsulated))
}

/// Sends a frame with outer headers, which the kernel replaces with its own.
#[inline(always)]
pub fn resend(packet: &mut Skb) -> Result<i32, DropReason> {
    let mut vtep = [0; 4];
    let is_v4 = read_address(packet, DESTINATION, &mut vtep) == AF_INET;
    let [first, second] = packet.load(ETH_LEN).ok_or(DropReason::Truncated)?;
    let (vni, tos) = match is_v4 {
        true => (strip(packet, Family::V4)?, second),
        false => (strip(packet, Family::V6)?, first << 4 | second >> 4),
    };
    transmit(packet, vtep, vni, tos)
}

/// Removes the outer headers, and returns their VNI.
#[inline(always)]
fn strip(packet: &mut Skb, family: Family) -> Result<u32, DropReason> {
    let vni = packet.load(family.outer_len() - 4);
    let vni = u32::from_be_bytes(vni.ok_or(DropReason::Truncated)?) >> 8;
    packet.decap(family).map(|()| vni)
}

#[inline(always)]
fn transmit(packet: &mut Skb, vtep: [u32; 4], vni: u32, tos: u8) -> Result<i32, DropReason> {
    let (config, device) = (Maps.config().ok_or(DropReason::NoAgent)?, device());
    if device == Underlay::NO_DEVICE {
        return Err(DropReason::Unresolved);
    }
    let mut key = TunnelKey {
        vni,
        remote: vtep,
        tos,
        ttl: 64,
        unused: [0; 6],
        local: words(&config.vtep),
    };
    if family_flag(config) == 0 {
        (key.remote[0], key.local[0]) = (u32::from_be(key.remote[3]), u32::from_be(key.local[3]));
    }
    let flags = family_flag(config) | u64::from(BPF_F_ZERO_CSUM_TX);
    // SAFETY: `ctx` is the program's own context, and the key has the kernel's layout.
    if unsafe { bpf_skb_set_tunnel_key(packet.ctx, (&raw mut key).cast(), KEY_LEN, flags) } != 0 {
        return Err(DropReason::Helper);
    }
    // The host's routing rules and firewall would act on the mark of a router's frame.
    packet.set_mark(0);
    packet.redirect(device)
}

/// Returns the hook's return value if the frame is on the device, and has no outer headers yet.
#[inline(always)]
pub fn receive(packet: &Skb) -> Option<i32> {
    if packet.ifindex() != device() {
        return None;
    }
    Some(ovl_ipsec_receive(packet.ctx)).filter(|action| *action != UNTOUCHED)
}

/// Handles a frame on the device. One that the kernel has decapsulated gets outer headers again, and
/// arrives a second time, so that the kernel knows where they are. Then the result is [`UNTOUCHED`].
/// This is a [global function](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ipsec_receive(ctx: *mut __sk_buff) -> i32 {
    let mut packet = Skb::new(ctx);
    let Some(config) = Maps.config() else {
        return Skb::DROP;
    };
    let (mut key, flags) = (TunnelKey::default(), family_flag(config));
    // SAFETY: `ctx` is the program's own context, and the key has the kernel's layout.
    let found = unsafe { bpf_skb_get_tunnel_key(ctx, (&raw mut key).cast(), KEY_LEN, flags) };
    if found == -EINVAL {
        return UNTOUCHED;
    }
    if flags == 0 {
        let mapped = |ip: u32| words(&map_v4(ip.to_be_bytes()));
        (key.remote, key.local) = (mapped(key.remote[0]), mapped(key.local[0]));
    }
    // The device gets packets from anywhere, and for every address of the host.
    let is_for_vtep = found == 0 && ip_eq(bytes_of(&key.local), &config.vtep);
    let received = match is_for_vtep && is_covered(key.remote) {
        true if key.vni == echo::VNI && is_echo_request(&packet) => answer(&mut packet, key.remote),
        true => reenter(&mut packet, config, &key),
        false => Err(DropReason::WrongInterface),
    };
    discard::on_error(&packet, received)
}

#[inline(always)]
fn is_echo_request(packet: &Skb) -> bool {
    let is_request = |&[a, b, c, d, magic @ ..]: &[u8; 8]| {
        echo::is_request([a, b, c, d], magic) || echo::is_checksum_request([a, b, c, d], magic)
    };
    packet.read(0, is_request).unwrap_or(false)
}

/// The device can only send to the data port, so the answer goes there.
#[inline(always)]
fn answer(packet: &mut Skb, vtep: [u32; 4]) -> Result<i32, DropReason> {
    reply::exchange::<Skb, 2>(packet, 0)?;
    counted(transmit(packet, vtep, echo::VNI, 0), Stat::EchoReplies)
}

/// The kernel has already applied the outer ECN field, so the new headers have none.
#[inline(always)]
fn reenter(packet: &mut Skb, config: &Config, key: &TunnelKey) -> Result<i32, DropReason> {
    match Family::of(&config.vtep) {
        Family::V4 => packet.prepend(&OuterV4 {
            src: key.remote[3].to_ne_bytes(),
            ..OuterV4::punted(config, [0; ETH_LEN], key.vni)
        }),
        Family::V6 => packet.prepend(&OuterV6 {
            dst_mac: [0; 6],
            src_mac: [0; 6],
            src: bytes_of(&key.remote),
            dst: &config.vtep,
            tos: 0,
            flow_label: 0,
            src_port: config.data_port,
            dst_port: config.data_port,
            vni: key.vni,
        }),
    }?;
    packet.enter(packet.ifindex())
}

#[inline(always)]
fn family_flag(config: &Config) -> u64 {
    match Family::of(&config.vtep) {
        Family::V4 => 0,
        Family::V6 => BPF_F_TUNINFO_IPV6.into(),
    }
}

#[inline(always)]
fn bytes_of(ip: &[u32; 4]) -> &Ip16 {
    // SAFETY: both types have 16 bytes without padding, and bytes need no alignment.
    unsafe { &*core::ptr::from_ref(ip).cast() }
}
