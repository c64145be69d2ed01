//! The way of frames to the crypt workers. ESP packets mostly come one by one, so it has to be short.

use aya_ebpf::Global;
use aya_ebpf::bindings::BPF_F_MMAPABLE;
use aya_ebpf::helpers::{bpf_get_smp_processor_id, bpf_ktime_get_coarse_ns};
use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use overlay_common::TICK_SHIFT;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::esp;
use overlay_common::fair_queue::{self, Entry, Ticket};
use overlay_common::layout::Config;
use overlay_common::punt::{self, ETH_P_TO_CRYPT, Kind};
use overlay_common::verdict::{Frame as _, Tables as _};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, IPV4_LEN, IPV6_LEN, OUTER_V4_LEN, OUTER_V6_LEN, PROTO_TCP,
};

use super::discard;
use super::punt::mark;
use crate::internal_error::internal_error;
use crate::maps::{Maps, aligned, counted};
use crate::packet::{Packet, Skb, Xdp};
use crate::verifier::global_function;

/// An ordinary GSO packet with outer headers is smaller.
const LARGEST_FRAME: u32 = 66_000;

/// See [`names::CRYPT_FAR`](overlay_common::layout::names::CRYPT_FAR).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_CRYPT_FAR: Global<u32> = Global::new(0);
/// See [`names::SINGLE_UDP`](overlay_common::layout::names::SINGLE_UDP).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_SINGLE_UDP: Global<u8> = Global::new(0);

/// Pinned, because a restarted agent's workers begin with the last agent's programs.
#[map]
static OVL_CRYPT_FLOWS: Array<Entry> = Array::pinned(fair_queue::FLOWS, BPF_F_MMAPABLE);

global_function!(
    /// Gives a frame with outer headers to a crypt worker. If no worker runs, the frame is lost,
    /// because it must not be sent in any other way.
    pub fn to_crypt<P: Hook>(packet: &mut P, kind: Kind) -> i32 {
        let given = Maps.config().ok_or(DropReason::NoAgent).and_then(|config| {
            if is_to_be_cut(packet, kind) {
                mark(packet, kind, None)?;
                return packet.redirect(config.punt_ifindex);
            }
            enqueue(packet, kind)?;
            let stat = if matches!(kind, Kind::ToSeal) {
                Stat::ToSeal
            } else {
                Stat::ToOpen
            };
            counted(packet.to_workers(config), stat)
        });
        given.unwrap_or_else(|reason| discard::drop_frame(packet, reason, true))
    }
);

/// Whether a frame with outer headers must be segmented before a crypt worker can have it: if it is
/// a UDP super-packet, and packet sockets don't support these.
#[inline(always)]
fn is_to_be_cut<P: Packet>(packet: &P, kind: Kind) -> bool {
    if packet.gso_size() == 0 || OVL_SINGLE_UDP.load() == 0 {
        return false;
    }
    // ESP packets are in UDP.
    !matches!(kind, Kind::ToSeal)
        || match packet.load(ETH_LEN - 2).map(u16::from_be_bytes) {
            Some(ETH_P_IP) => !is_tcp(packet, OUTER_V4_LEN),
            _ => !is_tcp(packet, OUTER_V6_LEN),
        }
}

/// Whether the inner frame, which starts at `at`, contains TCP.
#[inline(always)]
fn is_tcp<P: Packet>(packet: &P, at: usize) -> bool {
    match packet.load(at + ETH_LEN - 2).map(u16::from_be_bytes) {
        Some(ETH_P_IP) => matches!(packet.load(at + ETH_LEN + 8), Some([_, PROTO_TCP])),
        _ => matches!(packet.load(at + ETH_LEN + 6), Some([PROTO_TCP, _])),
    }
}

/// Admits a frame to a worker's queue, and writes its marker, which ends with a [`Ticket`].
///
/// # Errors
/// Returns [`DropReason::CryptOverload`] if its flow's backlog is too long.
#[inline(always)]
fn enqueue<P: Packet>(packet: &mut P, kind: Kind) -> Result<(), DropReason> {
    let flow = match packet.load(ETH_LEN - 2).map(u16::from_be_bytes) {
        Some(ETH_P_IP) => flow_index(packet, kind, ETH_LEN + IPV4_LEN, 4),
        _ => flow_index(packet, kind, ETH_LEN + IPV6_LEN, 16),
    };
    let entry = OVL_CRYPT_FLOWS.get_ptr_mut(u32::from(flow));
    let entry = entry.ok_or_else(|| internal_error!())?;
    // SAFETY: the helpers take nothing. The entry is aligned, lives as long as the map, and any bytes
    // are valid in it. Another CPU may write it meanwhile, which at worst misjudges one frame.
    let (served, state, now, cpu) = unsafe {
        aligned(&*entry);
        let served = (&raw const (*entry).served).read_volatile();
        let now = bpf_ktime_get_coarse_ns() >> TICK_SHIFT;
        (served, &mut (*entry).flow, now, bpf_get_smp_processor_id())
    };
    let len = fair_queue::segmented_len(packet.total_len(), packet.gso_size());
    let class = state.admit(served, now as u16, len);
    let ticket = Ticket {
        flow,
        class: class.ok_or(DropReason::CryptOverload)?,
        position: state.position,
        cpu: cpu as u16,
    };
    let [m0, m1, m2, m3, m4, m5, ..] = punt::encode(kind, None, 0, 0);
    let [t0, t1, t2, t3, t4, t5] = ticket.to_bytes();
    packet.store(0, &[m0, m1, m2, m3, m4, m5, t0, t1, t2, t3, t4, t5])
}

/// All frames of a [subspace](esp::SUBSPACES) get the same worker. The outer IP header ends at
/// `udp_at`, with two addresses of `address_len` bytes.
#[inline(always)]
fn flow_index<P: Packet>(packet: &P, kind: Kind, udp_at: usize, address_len: usize) -> u16 {
    // Loads begin at even offsets.
    let odd_byte = |at: usize| packet.load(at - 1).map_or(0, |[_, byte]| byte);
    let port = packet.load(udp_at).map_or(0, u16::from_be_bytes);
    let lane = match kind {
        // The sender's address spreads the hosts that have only one subspace.
        Kind::ToOpen => odd_byte(udp_at + esp::SUBSPACE_AT) ^ odd_byte(udp_at - address_len - 1),
        _ => esp::subspace(port),
    };
    fair_queue::flow_index(kind, port, lane)
}

/// Frames that can be given to a crypt worker.
pub trait Crypt: Packet {
    /// Gives the frame, which has its ticket, to the workers.
    fn to_workers(&mut self, config: &Config) -> Result<i32, DropReason>;
}

impl Crypt for Xdp {
    #[inline(always)]
    fn to_workers(&mut self, config: &Config) -> Result<i32, DropReason> {
        self.redirect(config.crypt_ifindex)
    }
}

impl Crypt for Skb {
    /// The frame arrives on the far end without being sent on the near one.
    #[inline(always)]
    fn to_workers(&mut self, config: &Config) -> Result<i32, DropReason> {
        // The workers have no room for BIG TCP, so the link has to segment it.
        if self.total_len() > LARGEST_FRAME {
            return self.redirect(config.crypt_ifindex);
        }
        self.store(ETH_LEN - 2, &ETH_P_TO_CRYPT.to_be_bytes())?;
        self.enter(OVL_CRYPT_FAR.load())
    }
}
