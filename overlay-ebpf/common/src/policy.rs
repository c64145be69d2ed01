//! Policies: who may reach an endpoint. They are applied on the endpoint's host, at its port.
//!
//! A port with policies has [`PORT_POLICED`](crate::layout::PORT_POLICED), and its MAC's entry has
//! [`FDB_POLICED`](crate::layout::FDB_POLICED). For others, only this bit is checked. If a matching
//! rule denies a frame, it is dropped. Otherwise, it is admitted if a matching rule allows it. If
//! no rule matches, [`PolicyEntry::otherwise`] decides. Replies to traffic that the endpoint itself
//! has started are always admitted: [`note_begun`] tracks what it starts.
//!
//! The sender is identified by its MAC, which is bound to its port or its VTEP. Its address must
//! not belong to another MAC.

use core::hint::black_box;

use crate::conntrack::{Conntrack, Direction, Headers, Kind, Part, Scratch};
use crate::counters::DropReason;
use crate::layout::{FdbEntry, FdbKey, NeighbourKey, pod};
use crate::verdict::{Frame, Tables};
use crate::wire::{self, Family, Ip16, UNSPECIFIED, be16, mac_eq, words};

/// The maximum number of rules for an endpoint. The verifier follows each of them in more than one
/// way. With twice as many, it would come close to its limit.
pub const MAX_RULES: usize = 32;
/// [`Rule::protocol`] of ICMP, for IPv4 and IPv6.
pub const PROTO_ICMP: u8 = wire::PROTO_ICMP;
/// [`Rule::action`]: admit the frame, unless another rule denies it.
pub const ALLOW: u32 = 1;
/// [`Rule::action`]: drop the frame.
pub const DENY: u32 = 2;
/// In [`RuleEntry::action`]: the rule only matches IPv4.
const ONLY_V4: u32 = 4;
/// In [`RuleEntry::action`]: the rule only matches IPv6.
const ONLY_V6: u32 = 8;
/// Clients' ports start here (the default of Linux's `ip_local_port_range`).
pub const EPHEMERAL: u16 = 32768;

/// A rule about who may reach an endpoint. It only matches if all its conditions are met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The sender's address, as far as `mask` covers it.
    pub ip: Ip16,
    /// The bits of `ip` that must match.
    pub mask: Ip16,
    /// The IP version of the packet, or `None` for any frame. Addresses alone don't tell it, because
    /// `::/0` contains the mapped IPv4 addresses.
    pub family: Option<Family>,
    /// The sender's [`FdbEntry::identity`](crate::layout::FdbEntry::identity), or 0 for any.
    pub identity: u32,
    /// The lowest destination port.
    pub first_port: u16,
    /// The highest destination port. 0 to 65535 means any port, and also matches packets without
    /// ports.
    pub last_port: u16,
    /// TCP, UDP, [`PROTO_ICMP`], or 0 for any.
    pub protocol: u8,
    /// [`ALLOW`] or [`DENY`].
    pub action: u32,
    /// Whether the frame must come through a host's router, which means from a host itself or from
    /// outside of the network.
    pub outside: bool,
}

/// A [`Rule`] in the form for the programs. Each condition is a difference that must be 0, so one
/// branch checks them all. With a branch for each condition, the verifier would follow more paths
/// through [`MAX_RULES`] rules than it accepts.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleEntry {
    ip: Ip16,
    mask: Ip16,
    identity: u32,
    identity_mask: u32,
    protocol: u32,
    protocol_mask: u32,
    first_port: u32,
    last_port: u32,
    outside: u32,
    /// All ones if the rule denies. It then also matches frames whose protocol and ports can't be
    /// seen.
    deny_mask: u32,
    /// [`Rule::action`], and the bit for [`Rule::family`]. Programs of releases up to 0.2.0 share
    /// this map during an upgrade, and ignore that bit.
    action: u32,
}
pod!(RuleEntry, 68);

impl From<Rule> for RuleEntry {
    fn from(rule: Rule) -> RuleEntry {
        let mask = |is: bool| if is { u32::MAX } else { 0 };
        RuleEntry {
            ip: rule.ip,
            mask: rule.mask,
            identity: rule.identity,
            identity_mask: mask(rule.identity != 0),
            protocol: rule.protocol.into(),
            protocol_mask: mask(rule.protocol != 0),
            first_port: rule.first_port.into(),
            last_port: rule.last_port.into(),
            outside: mask(rule.outside),
            deny_mask: mask(rule.action == DENY),
            action: match rule.family {
                None => rule.action,
                Some(Family::V4) => rule.action | ONLY_V4,
                Some(Family::V6) => rule.action | ONLY_V6,
            },
        }
    }
}

/// The policies for the endpoint behind a port.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PolicyEntry {
    /// The number of rules.
    pub count: u32,
    /// What happens if no rule matches: [`ALLOW`], or 0 to drop the frame.
    pub otherwise: u32,
    /// The rules. Those from `count` on are zero.
    pub rules: [RuleEntry; MAX_RULES],
}
pod!(PolicyEntry, 2184);

impl core::fmt::Debug for PolicyEntry {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("PolicyEntry")
            .field("otherwise", &self.otherwise)
            .field("rules", &self.used())
            .finish()
    }
}

impl PolicyEntry {
    /// Admits nobody.
    pub const SHUT: PolicyEntry = PolicyEntry {
        count: 0,
        otherwise: 0,
        rules: [RuleEntry {
            ip: UNSPECIFIED,
            mask: UNSPECIFIED,
            identity: 0,
            identity_mask: 0,
            protocol: 0,
            protocol_mask: 0,
            first_port: 0,
            last_port: 0,
            outside: 0,
            deny_mask: 0,
            action: 0,
        }; MAX_RULES],
    };

    /// Creates an entry with these rules. Leaves out those beyond [`MAX_RULES`].
    pub fn new(closed: bool, rules: impl IntoIterator<Item = Rule>) -> PolicyEntry {
        let mut entry = PolicyEntry {
            otherwise: if closed { 0 } else { ALLOW },
            ..PolicyEntry::SHUT
        };
        for (slot, rule) in entry.rules.iter_mut().zip(rules) {
            *slot = rule.into();
            entry.count += 1;
        }
        entry
    }

    /// The rules that are in use.
    pub fn used(&self) -> &[RuleEntry] {
        self.rules.get(..self.count as usize).unwrap_or(&self.rules)
    }

    /// Whether the rules admit a frame. Replies are not considered here.
    #[inline(always)]
    fn allows(&self, scratch: &Scratch) -> bool {
        // The actions are read from memory, so the verifier doesn't distinguish which rules have
        // matched.
        let mut acted = self.otherwise;
        let mut i = 0;
        while i < MAX_RULES {
            if i >= self.count as usize {
                break;
            }
            let rule = &self.rules[i];
            if rule.difference(scratch) == 0 {
                acted |= rule.action;
            }
            i += 1;
        }
        acted & (ALLOW | DENY) == ALLOW
    }
}

impl RuleEntry {
    /// 0 if all conditions are met.
    #[inline(always)]
    fn difference(&self, scratch: &Scratch) -> u32 {
        let (flow, seen) = (&scratch.flow, &scratch.seen);
        let (src, ip, mask) = (words(&flow.src), words(&self.ip), words(&self.mask));
        let address = ((src[0] ^ ip[0]) & mask[0])
            | ((src[1] ^ ip[1]) & mask[1])
            | ((src[2] ^ ip[2]) & mask[2])
            | ((src[3] ^ ip[3]) & mask[3]);
        let who = ((seen.identity ^ self.identity) & self.identity_mask)
            | (self.outside & !seen.outside)
            | (self.action & seen.other_families)
            | address;
        // Negative if the port is out of range.
        let port = seen.port.wrapping_sub(self.first_port) | self.last_port.wrapping_sub(seen.port);
        let what = ((flow.protocol ^ self.protocol) & self.protocol_mask) | (port & 0x8000_0000);
        // If protocol and ports can't be seen, they may be the denied ones, but don't count as
        // allowed.
        who | (what & !(seen.hidden & self.deny_mask))
    }
}

/// What rules see of a frame, besides its flow.
#[derive(Default)]
#[repr(C)]
pub struct Seen {
    identity: u32,
    /// All ones if the frame comes through a host's router.
    outside: u32,
    /// The destination port, or 0 if there is none.
    port: u32,
    /// All ones if the protocol can't be seen.
    hidden: u32,
    /// Those of [`ONLY_V4`] and [`ONLY_V6`] that exclude the frame.
    other_families: u32,
}

/// Whether a frame needs no rule: ARP, neighbour discovery, ICMP errors and replies, and fragments
/// after the first one, to which the rules apply.
#[inline(always)]
fn needs_no_rule(packet: &Headers) -> bool {
    match packet.part {
        Part::Arp | Part::Orphan | Part::Fragment | Part::Error => true,
        Part::Header if packet.flow.protocol == PROTO_ICMP as u32 => match packet.is_v4() {
            true => matches!(packet.icmp_type(), 0 | 3 | 11 | 12),
            false => matches!(packet.icmp_type(), 0..=127 | 129..=137 | 143),
        },
        Part::Header | Part::Hidden | Part::NotIp | Part::Invalid => false,
    }
}

/// Whether a packet is of a flow that is tracked for policies. ICMP's replies are recognized as
/// such.
#[inline(always)]
fn is_tracked(packet: &Headers) -> bool {
    packet.has_header() && packet.flow.protocol != PROTO_ICMP as u32
}

/// Whether the sender starts something with a packet that has no entry: see [`note_begun`].
#[inline(always)]
fn begins(packet: &Headers) -> bool {
    let [s0, s1, d0, d1] = packet.flow.ports;
    let (src, dst) = (be16(s0, s1), be16(d0, d1));
    match packet.flow.is_tcp() {
        true => packet.is_syn() || (src >= EPHEMERAL && dst < EPHEMERAL),
        false => src >= EPHEMERAL || dst < EPHEMERAL,
    }
}

/// Looks up the sender of the parsed frame. Returns false if the frame is invalid, or uses another
/// endpoint's address.
///
/// Its own host has checked the address. But a container with `CAP_NET_RAW` can leave a checksum
/// to the kernel or the card, and have it written over the address after that check.
#[inline(always)]
fn identify<T: Tables>(tables: &T, scratch: &mut Scratch) -> bool {
    let Scratch {
        macs: [_, mac],
        flow,
        packet,
        seen,
        ..
    } = scratch;
    if packet.part == Part::Invalid {
        return false;
    }
    let all_ones = |is: bool| if is { u32::MAX } else { 0 };
    let source = tables.sender(&FdbKey::new(flow.vni, *mac));
    seen.identity = source.map_or(0, FdbEntry::identity);
    seen.outside = all_ones(source.is_some_and(FdbEntry::is_router));
    seen.port = be16(flow.ports[2], flow.ports[3]).into();
    seen.hidden = all_ones(flow.protocol == 0);
    seen.other_families = match packet.version {
        4 => ONLY_V6,
        6 => ONLY_V4,
        _ => ONLY_V4 | ONLY_V6,
    };
    let owner = tables.neighbour(&NeighbourKey::new(flow.vni, flow.src));
    owner.is_none_or(|owner| mac_eq(&owner.mac, mac)) || seen.outside != 0
}

/// Applies the policies of the endpoint behind `port` to a frame for it, on the network `vni`. The
/// frame's Ethernet header is at `at`.
///
/// # Errors
/// Returns [`DropReason::Policy`] if the frame isn't admitted.
#[inline(always)]
pub fn judge<F: Frame, T: Tables>(
    frame: &F,
    at: usize,
    tables: &T,
    vni: u32,
    port: u32,
) -> Result<(), DropReason> {
    const DENIED: DropReason = DropReason::Policy;
    let entry = tables.policy(port).ok_or(DENIED)?;
    let table = tables.conntrack();
    let comes_in = tables.with_scratch(|scratch| {
        frame.parse(tables, scratch, at, vni);
        if needs_no_rule(&scratch.packet) {
            return true;
        }
        if !identify(tables, scratch) {
            return false;
        }
        // Replies are tracked even if a rule admits them, because the rule may go.
        if is_tracked(&scratch.packet) && !scratch.packet.is_syn() {
            scratch.select_reversed(port, Kind::POLICY);
            if table.find(scratch) {
                scratch.update(table, Direction::Reply);
                return true;
            }
            if tables.has_begun(&scratch.key.flow) {
                return true;
            }
        }
        // From here on, the verifier knows nothing about the frame. So there is only one path
        // through the rules, and not one for each kind of frame.
        entry.allows(black_box(scratch))
    });
    match comes_in {
        Some(true) => Ok(()),
        Some(false) | None => Err(DENIED),
    }
}

/// Returns the index of the rule that decides about a frame, to show it to users, or `None` if
/// there is none. The arguments are those of [`judge`].
pub fn deciding<F: Frame, T: Tables>(
    frame: &F,
    at: usize,
    tables: &T,
    vni: u32,
    port: u32,
) -> Option<usize> {
    let entry = tables.policy(port)?;
    let mut scratch = Scratch::default();
    frame.parse(tables, &mut scratch, at, vni);
    if needs_no_rule(&scratch.packet) || !identify(tables, &mut scratch) {
        return None;
    }
    let matching = |action: u32| {
        let rules = &mut entry.used().iter();
        rules.position(|rule| rule.action & action != 0 && rule.difference(&scratch) == 0)
    };
    matching(DENY).or_else(|| matching(ALLOW))
}

/// Tracks what the policed endpoint behind `port` starts with a frame that it sends, so that the
/// replies are admitted.
///
/// In TCP, this is the first segment. A connection may also be older than the policy. So later TCP
/// segments count, too, if they go from a client's port to a server's port. UDP datagrams count
/// unless they go from a server's port to a client's port.
///
/// # Errors
/// Refuses a new connection for which conntrack has no room.
#[inline(always)]
pub fn note_begun<F: Frame, T: Tables>(
    frame: &F,
    tables: &T,
    vni: u32,
    port: u32,
) -> Result<(), DropReason> {
    let tracked = tables.with_scratch(|scratch| {
        frame.parse(tables, scratch, 0, vni);
        if !is_tracked(&scratch.packet) {
            return Ok(());
        }
        track_begun(tables.conntrack(), scratch, port, begins(&scratch.packet))
    });
    tracked.unwrap_or(Ok(()))
}

/// Tracks the parsed frame as one that the endpoint behind `port` has sent. `begins` says whether
/// it gets an entry if it has none.
#[inline(always)]
pub(crate) fn track_begun<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    port: u32,
    begins: bool,
) -> Result<(), DropReason> {
    scratch.select(port, Kind::POLICY);
    if table.find(scratch) {
        if !scratch.packet.is_syn() {
            scratch.update(table, Direction::Original);
            return Ok(());
        }
        table.remove(scratch);
    }
    if !begins {
        return Ok(());
    }
    scratch.create(table)
}
