//! Drops the frames that have bypassed a container's IP stack, and with it the nftables table in its namespace.
//! With `CAP_NET_RAW`, packet sockets and AF_XDP sockets send such frames. Some of them pass no hook inside
//! the container, so this program runs on the outer end of its veth pair.

#![no_std]
#![no_main]

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{__sk_buff, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use overlay_common::wire::{ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, IPV6_LEN, PROTO_TCP};

const AF_INET: u32 = 2;
const AF_INET6: u32 = 10;
const PROTO_IGMP: u8 = 2;

/// Filters a frame by the socket that has sent it. The frame keeps that socket until the IP layer receives it.
#[classifier]
pub fn ovl_ip_only(ctx: TcContext) -> i32 {
    let skb: *const __sk_buff = ctx.as_ptr().cast();
    // SAFETY: `skb` is the program's own context, and a socket lives as long as its frame.
    let passes = match unsafe { (*skb).__bindgen_anon_2.sk.as_ref() } {
        Some(socket) => matches!(socket.family, AF_INET | AF_INET6),
        None => is_kernels_own(&ctx) == Some(true),
    };
    if passes { TC_ACT_UNSPEC } else { TC_ACT_SHOT }
}

/// The kernel sends ARP, IGMP, SYN cookies and some resets without a socket. A packet socket's GSO packet loses its
/// socket when it is segmented, but each of its segments has data.
#[inline(always)]
fn is_kernels_own(ctx: &TcContext) -> Option<bool> {
    let byte = |offset| ctx.load::<u8>(offset).ok();
    let (protocol, ip_len) = match u16::from_be(ctx.load(ETH_LEN - 2).ok()?) {
        ETH_P_IP => (byte(ETH_LEN + 9)?, usize::from(byte(ETH_LEN)? & 0x0f) * 4),
        ETH_P_IPV6 => (byte(ETH_LEN + 6)?, IPV6_LEN),
        other => return Some(other == ETH_P_ARP),
    };
    if protocol != PROTO_TCP {
        return Some(protocol == PROTO_IGMP);
    }
    let tcp_len = usize::from(byte(ETH_LEN + ip_len + 12)? >> 4) * 4;
    Some(ctx.len() as usize == ETH_LEN + ip_len + tcp_len)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // The verifier proves that this is never reached.
    loop {}
}
