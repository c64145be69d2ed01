//! Passes the DNS queries that a container sends to Docker's resolver to the agent. Each container
//! has its own program, with the agent's sockets in that container's network namespace. If these
//! are missing, or the agent hangs, Docker's resolver gets the queries.

#![no_std]
#![no_main]

use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::macros::{map, sk_lookup};
use aya_ebpf::maps::{Array, SockMap};
use aya_ebpf::programs::SkLookupContext;
use overlay_common::resolver::{self, AGENT, DOCKER, IMPATIENT_UDP, TCP, UDP, WATCHED};

const AF_INET: u32 = 2;
const IPPROTO_TCP: u32 = 6;
const IPPROTO_UDP: u32 = 17;
const SK_PASS: u32 = 1;

#[map]
static OVL_RESOLVER: SockMap = SockMap::with_max_entries(IMPATIENT_UDP + 1, 0);

/// See [`DEADLINE`](overlay_common::resolver::DEADLINE).
#[map]
static OVL_DNS_UNTIL: Array<u64> = Array::pinned(1, 0);

/// See [`resolver::is_stalled`].
#[map]
static OVL_DNS_UNREAD: Array<u64> = Array::with_max_entries(1, 0);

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
        // SAFETY: the helper has no arguments.
        let now = unsafe { bpf_ktime_get_ns() };
        let deadline = OVL_DNS_UNTIL.get(0).copied().unwrap_or(0);
        // If there is no such socket, the packet goes where it would go without this program.
        let select = |index| OVL_RESOLVER.redirect_sk_lookup(&ctx, index, 0).is_ok();
        let is_overdue = deadline != 0 && now > deadline;
        if !is_overdue && !select(socket + WATCHED) && socket == UDP && !is_stalled(deadline, now) {
            select(IMPATIENT_UDP);
        }
    }
    SK_PASS
}

#[inline(always)]
fn is_stalled(deadline: u64, now: u64) -> bool {
    // SAFETY: an aligned number that outlives the program's run. Another CPU may write a time as recent as this one.
    let check = |unread: *mut u64| resolver::is_stalled(unsafe { &mut *unread }, deadline, now);
    OVL_DNS_UNREAD.get_ptr_mut(0).is_some_and(check)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // The verifier proves that this is never reached.
    loop {}
}
