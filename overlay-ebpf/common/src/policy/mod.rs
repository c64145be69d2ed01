//! Policies: what a container may receive and send. They apply on the host's side of its port.
//!
//! A port with a [`Filter`] has [`PORT_POLICED`](crate::layout::PORT_POLICED), and its MAC's entry
//! has [`FDB_POLICED`](crate::layout::FDB_POLICED). For others, only this bit is checked. Rules
//! decide about the packets of the side that has opened a connection. Conntrack recognizes the
//! replies, which need no rule.
//!
//! A peer is identified by its MAC, which is bound to its port or its VTEP. Its address must not
//! belong to another MAC.
//!
//! What a pod sends through its host may be for a Kubernetes service, whose real destination only
//! shows after kube-proxy's DNAT. So the host's nftables table applies the pod's egress rules to
//! that, and the program only [marks](crate::layout::MARK_UNFILTERED) it.

pub mod audit;
mod connections;
mod rules;
pub mod template;

pub use rules::{ALLOW, DENY, Direction, Filter, HIDDEN, ICMP, Query, RuleKey, Sets, Subject};

use crate::conntrack::{Certainty, Headers, Part, Scratch};
use crate::counters::DropReason;
use crate::layout::{FdbEntry, FdbKey, NeighbourKey, PORT_REDIRECTS};
use crate::verdict::{Frame, Tables, is_outside4, is_outside6};
use crate::wire::{PROTO_ICMPV6, be16, copy_ip, mac_eq, unmap_v4, words};
use connections::{find_reply, find_translated, may_be_reply, track};

/// Clients' ports start here (the default of Linux's `ip_local_port_range`).
pub const EPHEMERAL: u16 = 32768;
/// Added to a port's ifindex, this is the key of the token bucket for what the port receives.
const INGRESS_BUCKET: u32 = 1 << 31;
const PROTO_IGMP: u8 = 2;
/// The actions that are enforced. The others are those of [`audit`].
const ENFORCED: u64 = ALLOW | DENY;

/// How an admitted packet goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Passage {
    /// Straight to its destination.
    Direct = 1,
    /// Through the host. It filters a pod's packet, and sends the reply to a redirected connection
    /// to the port again.
    ViaHost,
}

/// The map with the rule sets.
pub trait Rules {
    /// The value of the longest prefix of a key.
    fn rule(&self, key: &RuleKey) -> Option<u64>;

    /// Calls [`actions`]. The programs make this a function of its own.
    fn actions(&self, scratch: &mut Scratch) -> u32
    where
        Self: Sized,
    {
        actions(self, &mut scratch.policy)
    }
}

/// The state of one evaluation, in the [`Scratch`].
#[derive(Default)]
#[repr(C)]
pub struct Evaluation {
    /// What the rules see.
    pub query: Query,
    /// The key that is being looked up.
    pub key: RuleKey,
    /// The key that records the packet in audit mode.
    pub audit_key: audit::AuditKey,
    /// The actions of the rules that have admitted the packet, if any of them is audited.
    pub audited: u32,
    /// The ifindex of the container's port.
    pub port: u32,
    /// Not 0 if the container's own host has sent the packet.
    pub from_host: u32,
    /// The ifindex of the router port if the container sends the packet to its host, or 0.
    to_host: u32,
    /// Not 0 if the flow has an entry of [`Certainty::UNKNOWN`] for the other direction.
    is_disputed: u32,
    /// Not 0 if the decision must not be cached: the flow still lacks its entry, or each of its packets
    /// is counted in audit mode.
    pub is_uncacheable: u32,
}

/// Applies the filter of `port` to a frame of its container, on the network `vni`. The frame's
/// Ethernet header is at `at`.
///
/// # Errors
/// Returns the reason if the frame must be dropped: a policy, the rate, or a full conntrack table.
#[inline(always)]
pub fn filter<F: Frame, T: Tables>(
    frame: &F,
    at: usize,
    tables: &T,
    (vni, port): (u32, u32),
    direction: Direction,
) -> Result<Passage, DropReason> {
    // Inlined, so that each direction gets its own code.
    let passage = tables.with_scratch(
        #[inline(always)]
        |scratch| {
            frame.parse(tables, scratch, at, vni);
            scratch.policy.port = port;
            scratch.policy.from_host = frame.is_from_host().into();
            if let Some(passage) = tables.recall(scratch, direction) {
                return Ok(passage);
            }
            let filter = tables.filter(port).ok_or(DropReason::Policy)?;
            (scratch.policy.is_disputed, scratch.policy.is_uncacheable) = (0, 0);
            scratch.policy.audited = 0;
            let passage = match needs_no_rule(frame, tables, &scratch.packet, direction) {
                true => Passage::Direct,
                false => evaluate(tables, scratch, filter, direction)?,
            };
            if scratch.policy.audited != 0 {
                frame.audit(scratch, at, direction);
            }
            if direction == Direction::Egress || filter.rate == 0 {
                if scratch.policy.is_uncacheable == 0 {
                    tables.remember(scratch, direction, passage);
                }
            } else if passage == Passage::Direct {
                let len = frame.total_len().wrapping_sub(at as u32);
                if !tables.charge(port | INGRESS_BUCKET, (filter.rate, filter.burst_ns), len) {
                    return Err(DropReason::RateLimit);
                }
            }
            Ok(passage)
        },
    );
    passage.unwrap_or(Err(DropReason::Policy))
}

/// What the rules see of a frame, to explain their decision to users. Returns `None` if no rule
/// can admit it.
pub fn query<F: Frame, T: Tables>(
    frame: &F,
    at: usize,
    tables: &T,
    vni: u32,
    direction: Direction,
) -> Option<Query> {
    let mut scratch = Scratch::default();
    frame.parse(tables, &mut scratch, at, vni);
    identify(tables, &mut scratch, direction).then_some(scratch.policy.query)
}

/// Whether a rule set admits the packet that `scratch.policy.query` describes.
#[inline(always)]
pub fn admits<T: Rules>(tables: &T, scratch: &mut Scratch, set: u64) -> bool {
    matching_actions(tables, scratch, set) & ENFORCED == ALLOW
}

/// The actions of all rules in a set that match that packet.
#[inline(always)]
pub fn matching_actions<T: Rules>(tables: &T, scratch: &mut Scratch, set: u64) -> u64 {
    if set == 0 {
        return ALLOW;
    }
    let Evaluation { query, key, .. } = &mut scratch.policy;
    key.set(set, query.family, words(&query.ip));
    let mut all = tables.actions(scratch);
    let Evaluation { query, key, .. } = &mut scratch.policy;
    if query.group != Subject::NONE {
        key.set(set, query.group, [query.identity.to_be(), 0, 0, 0]);
        all |= tables.actions(scratch);
    }
    let Evaluation { query, key, .. } = &mut scratch.policy;
    if query.role != Subject::NONE {
        key.set(set, query.role, [0; 4]);
        all |= tables.actions(scratch);
    }
    all.into()
}

/// The actions for the query's protocol and port, in the port table of the peer that is the key.
#[inline(always)]
pub fn actions<T: Rules>(tables: &T, Evaluation { query, key, .. }: &mut Evaluation) -> u32 {
    let Some(table) = tables.rule(key) else {
        return DENY as u32;
    };
    let port = (u32::from(query.port) << 16).to_be();
    key.set(table, Subject::protocol(query.protocol), [port, 0, 0, 0]);
    tables.rule(key).unwrap_or(DENY) as u32
}

/// Whether a frame passes without a rule: address resolution and group membership. A container
/// also receives ICMP errors and replies, and fragments after the first one, to which the rules
/// apply.
#[inline(always)]
fn needs_no_rule<F: Frame, T: Tables>(
    frame: &F,
    tables: &T,
    packet: &Headers,
    direction: Direction,
) -> bool {
    let is_ingress = direction == Direction::Ingress;
    match packet.part {
        Part::Arp => true,
        Part::Orphan | Part::Fragment | Part::Error => is_ingress,
        Part::Header if packet.is_icmp() => match (packet.is_v4(), packet.icmp_type()) {
            (false, 130..=137 | 143) => {
                let network = tables.network(packet.flow.vni);
                is_ingress || !network.is_some_and(|it| is_outside6(it, &packet.flow.dst))
            }
            (false, 0..=127 | 129) | (true, 0 | 3 | 11 | 12) => is_ingress,
            _ => false,
        },
        Part::Hidden => is_membership(frame, packet),
        Part::Header | Part::NotIp | Part::Invalid => false,
    }
}

/// Whether a packet with options is IGMP or MLD to a group.
#[inline(always)]
fn is_membership<F: Frame>(frame: &F, packet: &Headers) -> bool {
    let mut h = [0; 10];
    match packet.is_v4() {
        true => {
            packet.flow.dst[12] >> 4 == 0xe
                && frame.read_into(packet.ip_at as usize, &mut h)
                && h[9] == PROTO_IGMP
        }
        false => {
            packet.flow.dst[0] == 0xff
                && frame.read_into(packet.transport_at as usize, &mut h)
                && matches!(h, [PROTO_ICMPV6, 0, .., 130..=132 | 143, _])
        }
    }
}

#[inline(always)]
fn evaluate<T: Tables>(
    tables: &T,
    scratch: &mut Scratch,
    filter: &Filter,
    direction: Direction,
) -> Result<Passage, DropReason> {
    if !filter.restricts() {
        let passage = find_translated(tables.conntrack(), scratch, direction);
        return Ok(passage.unwrap_or(Passage::Direct));
    }
    let sets = filter.sets(direction);
    if !identify(tables, scratch, direction) && sets.restrict() {
        return Err(DropReason::Policy);
    }
    let certainty = find_reply(tables.conntrack(), scratch, direction);
    if certainty == Certainty::CERTAIN {
        return Ok(Passage::Direct);
    }
    if may_be_reply(&scratch.packet)
        && let Some(passage) = find_translated(tables.conntrack(), scratch, direction)
    {
        return Ok(passage);
    }
    let actions = matching_actions(tables, scratch, sets.network);
    if certainty == Certainty::LIKELY && actions & DENY == 0 {
        return Ok(Passage::Direct);
    }
    // Only kube-proxy changes a packet's destination after this.
    let is_deferred = sets.pod != 0
        && (tables.port(scratch.policy.to_host))
            .is_some_and(|router| router.flags & PORT_REDIRECTS != 0);
    if actions & ENFORCED != ALLOW || !(is_deferred || admits(tables, scratch, sets.pod)) {
        return Err(DropReason::Policy);
    }
    scratch.policy.audited = (actions & !ENFORCED) as u32;
    track(tables.conntrack(), scratch, filter, direction)?;
    Ok(match is_deferred {
        true => Passage::ViaHost,
        false => Passage::Direct,
    })
}

/// Fills in the query for the parsed frame. Returns false if the frame is invalid, or has another
/// endpoint's address as that of the peer.
///
/// A sender's own host has checked its address. But an [offloaded checksum](crate::punt::Kind::ToCheck) can
/// overwrite it afterwards, in a jumbo frame.
#[inline(always)]
fn identify<T: Tables>(tables: &T, scratch: &mut Scratch, direction: Direction) -> bool {
    let Scratch {
        macs,
        flow,
        packet,
        policy,
        ..
    } = scratch;
    if packet.part == Part::Invalid {
        return false;
    }
    let is_ingress = direction == Direction::Ingress;
    let (mac, ip) = match is_ingress {
        true => (&macs[1], &flow.src),
        false => (&macs[0], &flow.dst),
    };
    let query = &mut policy.query;
    copy_ip(&mut query.ip, ip);
    query.family = match packet.version {
        4 => Subject::IPV4,
        6 => Subject::IPV6,
        _ => Subject::NONE,
    };
    query.port = be16(flow.ports[2], flow.ports[3]);
    query.protocol = flow.protocol as u8;
    (query.group, query.role, policy.to_host) = (Subject::NONE, Subject::NONE, 0);

    // The caller may still use its result of `Tables::fdb`.
    let peer = tables.sender(&FdbKey::new(flow.vni, *mac));
    query.identity = peer.map_or(0, FdbEntry::identity);
    let owner = tables.neighbour(&NeighbourKey::new(flow.vni, query.ip));
    let is_foreign = owner.is_some_and(|owner| !mac_eq(&owner.mac, mac));
    let Some(peer) = peer else {
        return !is_foreign;
    };
    if !peer.is_router() && !peer.is_gateway() {
        query.role = Subject::CONTAINER;
        if query.identity != 0 {
            query.group = Subject::SERVICE;
        }
        return !is_foreign;
    }
    (query.group, query.identity) = (Subject::OUTSIDE, 0);
    if !is_ingress {
        // The agent answers for the gateway's own addresses, and other containers need no router.
        let is_routed = peer.is_router() && !is_foreign
            || tables
                .network(flow.vni)
                .is_some_and(|it| match packet.is_v4() {
                    true => is_outside4(it, unmap_v4(&query.ip)),
                    false => is_outside6(it, &query.ip),
                });
        policy.to_host = peer.port().filter(|_| is_routed).unwrap_or(0);
    } else if peer.port().is_some() && policy.from_host != 0 {
        query.role = Subject::OWN_HOST;
    } else if is_foreign {
        query.role = Subject::CONTAINER;
    }
    true
}
