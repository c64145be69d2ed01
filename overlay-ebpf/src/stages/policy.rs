//! Applies policies and rate limits. This module has their maps, and a cache of their decisions for each CPU.
//!
//! A cached flow skips the rules and conntrack. Its slot lasts for less than a second, so that its
//! conntrack entry stays fresh, and until the agent changes a map: see [`crate::cache`].

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::helpers::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::maps::{HashMap, LpmTrie, PerCpuArray};
use overlay_common::conntrack::{FlowKey, Scratch};
use overlay_common::counters::DropReason;
use overlay_common::layout::MARK_UNFILTERED;
use overlay_common::policy::audit::{self, AuditKey};
use overlay_common::policy::{self, Direction, Filter, Passage, RuleKey, Rules};
use overlay_common::sizes;
use overlay_common::verdict::Verdict;
use overlay_common::wire::{half, ip_eq, word};

use super::discard;
use crate::atomic::exchange;
use crate::cache::{GOLDEN, generation};
use crate::maps::{Maps, aligned, count_drop};
use crate::packet::Packet;
use crate::verifier::{Admission, global_function, global_methods, lent};

#[map]
static OVL_FILTERS: HashMap<u32, Filter> = HashMap::pinned(4096, BPF_F_NO_PREALLOC);
/// The key that the helper takes is a [`RuleKey`]. The value is a `u64`, which the trie only aligns
/// to four bytes.
#[map]
static OVL_RULES: LpmTrie<[u32; 7], [u32; 2]> = LpmTrie::pinned(sizes::RULES, BPF_F_NO_PREALLOC);
/// Written by the programs. It is pinned, so that they go on recording while no agent runs.
#[map]
static OVL_AUDITED: HashMap<AuditKey, u8> = HashMap::pinned(sizes::AUDITED, BPF_F_NO_PREALLOC);
#[map]
static OVL_CPU_FLOWS: PerCpuArray<[Slot; 2]> = PerCpuArray::with_max_entries(SLOTS, 0);

/// The number of connections in the cache: a power of two.
const SLOTS: u32 = 512;
/// Jiffies shifted by this count periods of 0.06 to 0.64 s. Reading them takes no call. A period
/// above a second could hide all acknowledgements between two segments that conntrack counts.
const PERIOD_SHIFT: u32 = 6;

/// The decision about one direction of a connection.
#[repr(C)]
struct Slot {
    /// The agent's counter before the maps were asked.
    generation: u64,
    period: u32,
    /// A [`Passage`], or 0 unless the packet that the slot was filled for has been admitted.
    passage: u32,
    port: u32,
    from_host: u32,
    macs: [u32; 3],
    flow: FlowKey,
}

/// Applies the ingress policies of the local container that the verdict leads to, if there is one.
#[inline(always)]
pub fn admit<P: Packet>(packet: &P, verdict: &Verdict<'static>) -> Result<(), DropReason> {
    let (at, vni, port) = verdict.policed();
    if vni != 0 {
        filter_to(packet, at as u32, vni, port).result()?;
    }
    Ok(())
}

global_function!(
    /// Applies the filter of `port` to a frame for it. Its Ethernet header is at `at`.
    pub fn filter_to<P: Hook>(packet: &mut P, at: u32, vni: u32, port: u32) -> Admission {
        let passage = policy::filter(packet, at as usize, &Maps, (vni, port), Direction::Ingress);
        Admission::of(passage.map(drop))
    }

    /// Applies the filter of `port` to a frame from it.
    pub fn filter_from<P: Hook>(packet: &mut P, vni: u32, port: u32) -> Admission {
        let passage = policy::filter(packet, 0, &Maps, (vni, port), Direction::Egress);
        if passage == Ok(Passage::ViaHost) {
            packet.set_mark(MARK_UNFILTERED);
        }
        Admission::of(passage.map(drop))
    }

    /// See [`Frame::audit`](overlay_common::verdict::Frame::audit).
    pub fn audit_flow<P: Hook>(
        packet: &mut P,
        scratch: *mut Scratch,
        at: u32,
        is_egress: bool,
    ) -> u32 {
        if lent(scratch).is_some_and(|scratch| audit(scratch, is_egress)) {
            discard::report_drop(packet, DropReason::PolicyAudit as u32, at != 0);
        }
        0
    }
);

/// The filter of a port.
#[inline(always)]
pub fn filter(port: u32) -> Option<&'static Filter> {
    // SAFETY: as for the tables in `maps`: not preallocated, and only written by the agent.
    unsafe { OVL_FILTERS.get(&port) }.map(aligned)
}

impl Rules for Maps {
    #[inline(always)]
    fn rule(&self, key: &RuleKey) -> Option<u64> {
        // SAFETY: both types are eight words, of which the first is the length.
        let key = unsafe { &*(&raw const *key).cast::<Key<[u32; 7]>>() };
        let [low, high] = *aligned(OVL_RULES.get(key)?);
        Some(u64::from(low) | u64::from(high) << 32)
    }

    global_methods! {
        fn actions(scratch) -> u32 {
            policy::actions(&Maps, &mut scratch.policy)
        } else policy::DENY as u32;
    }
}

/// Records a frame that has audited rules. Counts it and returns true if they would drop it.
#[inline(always)]
fn audit(Scratch { packet, policy, .. }: &mut Scratch, is_egress: bool) -> bool {
    let actions = policy.audited.into();
    // Policies can't name frames that aren't IP.
    if audit::needs_allow_rule(actions) && packet.version != 0 {
        let direction = match is_egress {
            true => Direction::Egress,
            false => Direction::Ingress,
        };
        let key = &mut policy.audit_key;
        key.set(policy.port, direction, &policy.query, packet.is_syn());
        if OVL_AUDITED.get_ptr(&*key).is_none() {
            // The agent sees it if the map is full.
            let _ = OVL_AUDITED.insert(key, &0, 0);
        }
    }
    let would_drop = audit::would_drop(actions);
    if would_drop {
        policy.is_uncacheable = 1;
        count_drop(DropReason::PolicyAudit);
    }
    would_drop
}

/// The cached decision about the parsed frame. If there is none, its slot is ready for
/// [`remember`].
#[inline(always)]
pub fn recall(scratch: &Scratch, direction: Direction) -> Option<Passage> {
    let slots = slots(scratch)?;
    if !scratch.packet.is_routine() {
        // The packet may change the connection's state.
        slots[0].passage = 0;
        slots[1].passage = 0;
        return None;
    }
    let slot = &mut slots[direction as usize];
    // SAFETY: the helper takes no arguments.
    let period = (unsafe { bpf_jiffies64() } >> PERIOD_SHIFT) as u32;
    let (generation, flow) = (generation(), &scratch.flow);
    let [dst, src] = &scratch.macs;
    let middle = u32::from(half(dst, 4)) << 16 | u32::from(half(src, 0));
    let macs = [word(dst, 0), middle, word(src, 2)];
    let difference = (slot.period ^ period)
        | (slot.port ^ scratch.policy.port)
        | (slot.from_host ^ scratch.policy.from_host)
        | (slot.macs[0] ^ macs[0])
        | (slot.macs[1] ^ macs[1])
        | (slot.macs[2] ^ macs[2])
        | (slot.flow.protocol ^ flow.protocol)
        | (word(&slot.flow.ports, 0) ^ word(&flow.ports, 0));
    if difference == 0
        && generation != 0
        && slot.generation == generation
        && ip_eq(&slot.flow.src, &flow.src)
        && ip_eq(&slot.flow.dst, &flow.dst)
    {
        return match slot.passage {
            0 => None,
            1 => Some(Passage::Direct),
            _ => Some(Passage::ViaHost),
        };
    }
    // SAFETY: an aligned word of this CPU's own slot. The exchange is a barrier, so the maps are
    // read after the generation.
    unsafe { exchange(&raw mut slot.generation, generation) };
    (slot.period, slot.passage) = (period, 0);
    (slot.port, slot.from_host) = (scratch.policy.port, scratch.policy.from_host);
    (slot.macs[0], slot.macs[1], slot.macs[2]) = (macs[0], macs[1], macs[2]);
    slot.flow.set(flow);
    None
}

/// Caches that the parsed frame was admitted.
#[inline(always)]
pub fn remember(scratch: &Scratch, direction: Direction, passage: Passage) {
    if scratch.packet.is_routine()
        && let Some(slots) = slots(scratch)
    {
        slots[direction as usize].passage = passage as u32;
    }
}

/// The slots for both directions of the parsed frame's connection.
#[inline(always)]
fn slots(Scratch { flow, policy, .. }: &Scratch) -> Option<&'static mut [Slot; 2]> {
    let ports = u32::from(half(&flow.ports, 0) ^ half(&flow.ports, 2));
    let hash = (word(&flow.src, 12) ^ word(&flow.dst, 12) ^ ports).wrapping_add(policy.port << 8);
    let slots = OVL_CPU_FLOWS.get_ptr_mut(hash.wrapping_mul(GOLDEN) >> (32 - SLOTS.ilog2()))?;
    // SAFETY: this CPU's own element, which is aligned and outlives the program's run. Any bytes are
    // valid slots, and no caller uses an earlier result.
    unsafe {
        core::hint::assert_unchecked(slots.is_aligned());
        Some(&mut *slots)
    }
}
