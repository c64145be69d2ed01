//! Drops the frames that have bypassed a container's IP stack, and with it the nftables table in its namespace.
//! With `CAP_NET_RAW`, packet sockets and AF_XDP sockets send such frames. Some of them pass no hook inside
//! the container, so this program runs on the outer end of its veth pair.

#![no_std]
#![no_main]

use aya_ebpf::bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;

const AF_INET: u32 = 2;
const AF_INET6: u32 = 10;
const ETH_P_ARP: u16 = 0x0806;

/// Filters a frame by the socket that has sent it. The frame keeps that socket until the IP layer receives it.
#[classifier]
pub fn ovl_ip_only(ctx: TcContext) -> i32 {
    // SAFETY: `skb` is the program's own context, and `sk` is the only member of its union.
    let (socket, protocol) = unsafe {
        let skb = ctx.skb.skb;
        ((*skb).__bindgen_anon_2.sk, (*skb).protocol)
    };
    let passes = if socket.is_null() {
        // The kernel sends ARP without a socket. A packet socket's GSO packet loses its socket when it is segmented.
        protocol == u32::from(ETH_P_ARP.to_be())
    } else {
        // SAFETY: the socket lives as long as its frame.
        matches!(unsafe { (*socket).family }, AF_INET | AF_INET6)
    };
    if passes { TC_ACT_UNSPEC } else { TC_ACT_SHOT }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // The verifier proves that this is never reached.
    loop {}
}
