//! Looks up sockets in the network namespaces behind ports.

use core::arch::asm;
use core::ffi::c_void;
use core::mem::offset_of;

use aya_ebpf::bindings::{
    BPF_F_NO_PREALLOC, BPF_TCP_CLOSE, BPF_TCP_LISTEN, BPF_TCP_TIME_WAIT, bpf_sock,
};
use aya_ebpf::helpers::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use aya_ebpf::macros::map;
use aya_ebpf::maps::HashMap;
use overlay_common::conntrack::{Conntrack, FlowKey, Key, Scratch};
use overlay_common::source_port::{self, Socket, Sockets};
use overlay_common::wire::word;

use crate::maps::Maps;
use crate::packet::Packet;
use crate::verifier::{global_function, lent};

/// See [`names::NAMESPACES`](overlay_common::layout::names::NAMESPACES).
#[map]
static OVL_NAMESPACES: HashMap<u32, i32> = HashMap::pinned(1 << 14, BPF_F_NO_PREALLOC);

/// From this offset on, a [`FlowKey`] is the IPv6 variant of `struct bpf_sock_tuple`.
const TUPLE_V6_AT: usize = offset_of!(FlowKey, src);
const TUPLE_V6_LEN: usize = size_of::<FlowKey>() - TUPLE_V6_AT;

/// The kernel's sockets, as the program that handles this frame can see them.
pub struct Kernel<'p, P>(pub &'p P);

impl<P: Packet> Sockets for Kernel<'_, P> {
    #[inline(always)]
    fn socket(&self, scratch: &mut Scratch) -> Socket {
        find_socket(self.0, scratch)
    }

    #[inline(always)]
    fn find_free<C: Conntrack>(&self, _: &C, scratch: &mut Scratch, port: u32) -> bool {
        find_free_port(self.0, scratch, port)
    }
}

/// Whether the sockets behind a port can be looked up.
#[inline(always)]
pub fn has_namespace(port: u32) -> bool {
    OVL_NAMESPACES.get_ptr(&port).is_some()
}

global_function!(
    /// See [`Sockets::socket`].
    pub fn find_socket<P: Hook>(packet: &mut P, scratch: *mut Scratch) -> Socket {
        lent(scratch).map_or(Socket::None, |scratch| find(packet.context(), scratch))
    }

    /// See [`source_port::find_free`].
    fn find_free_port<P: Hook>(packet: &mut P, scratch: *mut Scratch, port: u32) -> bool {
        lent(scratch)
            .is_some_and(|scratch| source_port::find_free(&Maps, &Kernel(packet), scratch, port))
    }
);

/// `ctx` is the program's context.
#[inline(always)]
fn find(ctx: *mut c_void, scratch: &Scratch) -> Socket {
    let Key { port, flow, .. } = &scratch.key;
    // SAFETY: as for the tables in `maps`: not preallocated, and only written by the agent.
    let Some(&namespace) = (unsafe { OVL_NAMESPACES.get(port) }) else {
        return Socket::None;
    };
    let v4 = [
        word(&flow.src, 12),
        word(&flow.dst, 12),
        word(&flow.ports, 0),
    ];
    let mut tuple = (&raw const *flow).cast::<u8>().wrapping_add(TUPLE_V6_AT);
    let mut len = TUPLE_V6_LEN;
    if scratch.packet.is_v4() {
        (tuple, len) = ((&raw const v4).cast(), size_of_val(&v4));
        // Keeps this one branch. With one for each value, older verifiers combine their outcomes.
        // SAFETY: there is no instruction.
        unsafe { asm!("/* {} */", inout(reg) len, options(nostack)) };
    }
    let (tuple, len, namespace) = (tuple.cast_mut().cast(), len as u32, namespace as u64);
    // The verifier refuses one load for both kinds of pointers, so the compiler must not merge the
    // two arms: `release` differs by its constant.
    // SAFETY: the helpers only read `len` bytes of the tuple, and `release` gets their results.
    unsafe {
        match flow.is_tcp() {
            true => release::<BPF_TCP_LISTEN>(bpf_skc_lookup_tcp(ctx, tuple, len, namespace, 0)),
            false => release::<BPF_TCP_CLOSE>(bpf_sk_lookup_udp(ctx, tuple, len, namespace, 0)),
        }
    }
}

/// Classifies a socket by its state, and releases it.
///
/// # Safety
/// `socket` must be the result of a lookup, and not be used afterwards.
#[inline(always)]
unsafe fn release<const UNCONNECTED: u32>(socket: *mut bpf_sock) -> Socket {
    if socket.is_null() {
        return Socket::None;
    }
    let difference: u64;
    // SAFETY: the caller holds a reference, and the instructions only read a field of the socket.
    unsafe {
        asm!(
            "{difference} = *(u32 *)({socket} + {offset})",
            "{difference} -= {unconnected}",
            difference = lateout(reg) difference,
            socket = in(reg) socket,
            offset = const offset_of!(bpf_sock, state),
            unconnected = const UNCONNECTED,
            options(nostack),
        );
        bpf_sk_release(socket.cast());
    }
    match difference {
        0 => Socket::Unconnected,
        _ if difference as u32 == BPF_TCP_TIME_WAIT.wrapping_sub(UNCONNECTED) => Socket::TimeWait,
        _ => Socket::Connected,
    }
}
