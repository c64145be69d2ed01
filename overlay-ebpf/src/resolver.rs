//! Passes the DNS queries that a container sends to Docker's resolver to the agent. Each container
//! has its own program, with the agent's sockets in that container's network namespace. If these
//! are missing, or the agent hangs, Docker's resolver gets the queries.

#![no_std]
#![no_main]

use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::macros::{map, sk_lookup};
use aya_ebpf::maps::{Array, SockMap};
use aya_ebpf::programs::SkLookupContext;
use overlay_common::resolver::{AGENT, DOCKER, TCP, UDP, WATCHED};

const AF_INET: u32 = 2;
const IPPROTO_TCP: u32 = 6;
const IPPROTO_UDP: u32 = 17;
const SK_PASS: u32 = 1;

#[map]
static OVL_RESOLVER: SockMap = SockMap::with_max_entries(2 * WATCHED, 0);

/// See [`DEADLINE`](overlay_common::resolver::DEADLINE).
#[map]
static OVL_DNS_UNTIL: Array<u64> = Array::pinned(1, 0);

/// Chooses the socket for a packet that belongs to no connected one.
#[sk_lookup]
pub fn ovl_resolver(ctx: SkLookupContext) -> u32 {
    // SAFETY: `lookup` is the program's own context.
    let lookup = unsafe { &*ctx.lookup };
    if lookup.family == AF_INET
        && lookup.local_ip4 == u32::from_ne_bytes(DOCKER)
        && lookup.remote_ip4 != u32::from_ne_bytes(AGENT)
    {
        let socket = match lookup.protocol {
            IPPROTO_UDP => UDP,
            IPPROTO_TCP => TCP,
            _ => return SK_PASS,
        };
        // If there is no such socket, the packet goes where it would go without this program.
        if !is_overdue() {
            let _ = OVL_RESOLVER.redirect_sk_lookup(&ctx, socket + WATCHED, 0);
        }
    }
    SK_PASS
}

#[inline(always)]
fn is_overdue() -> bool {
    // SAFETY: the helper has no arguments.
    let now = unsafe { bpf_ktime_get_ns() };
    OVL_DNS_UNTIL
        .get(0)
        .is_some_and(|&deadline| deadline != 0 && now > deadline)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // The verifier proves that this is never reached.
    loop {}
}
