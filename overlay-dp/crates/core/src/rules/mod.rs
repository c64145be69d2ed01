//! Rule sets: what policies of either kind, ours or Kubernetes', mean for one direction of a
//! container's traffic. See [`overlay_common::policy`] for their form in the BPF maps.

mod compile;
mod outside;
#[cfg(test)]
mod tests;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_common::conntrack::Scratch;
use overlay_common::policy::{self, ALLOW, DENY, Direction, Query, RuleKey, Rules, Subject, audit};
use sha2::{Digest as _, Sha256};

pub use outside::{admitted_by_all, audited_outside};
pub use traffic::{Traffic, query_for, sample_addresses, unnamed_address};

use crate::model::covers;
use crate::policy::PortRange;

/// The largest number of entries in one rule set, so that no single policy fills the host's map.
pub const MAX_ENTRIES: usize = 1 << 17;

/// The other side of a container's traffic.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Peer {
    /// Everything, also frames that aren't IP.
    Any,
    /// The addresses of one IP version that are in `range`, but in none of `except`.
    Addresses {
        /// The addresses that match.
        range: IpNetwork,
        /// The parts of it that don't.
        except: Vec<IpNetwork>,
    },
    /// The tasks of the service with this [`identity`](crate::policy::identity).
    Service(u32),
    /// See [`Subject::OUTSIDE`].
    Outside,
    /// See [`Subject::OWN_HOST`].
    OwnHost,
    /// See [`Subject::CONTAINER`].
    Container,
}

impl<T: Into<IpNetwork>> From<T> for Peer {
    fn from(range: T) -> Peer {
        let (range, except) = (range.into(), Vec::new());
        Peer::Addresses { range, except }
    }
}

/// Destination ports of one protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ports {
    /// The IP protocol number. [`policy::ICMP`] stands for both IP versions.
    pub protocol: u8,
    /// The ports. Packets of a protocol without any have port 0.
    pub range: PortRange,
}

/// What a rule does with the traffic that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// It passes, unless another rule denies it.
    Allow,
    /// It is dropped.
    Deny,
    /// See [`audit::ISOLATE`].
    AuditIsolate,
    /// See [`audit::ALLOW`].
    AuditAllow,
    /// See [`audit::DENY`].
    AuditDeny,
}

impl Effect {
    /// Whether it is a denial, also one in audit mode.
    pub const fn denies(self) -> bool {
        matches!(self, Effect::Deny | Effect::AuditDeny)
    }

    /// Its bit in a port table.
    const fn bit(self) -> u64 {
        match self {
            Effect::Allow => ALLOW,
            Effect::Deny => DENY,
            Effect::AuditIsolate => audit::ISOLATE,
            Effect::AuditAllow => audit::ALLOW,
            Effect::AuditDeny => audit::DENY,
        }
    }
}

/// Allows or denies the traffic with any of the peers, to any of the ports.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rule {
    /// The name of the policy that it comes from.
    pub policy: String,
    /// The peers.
    pub peers: Vec<Peer>,
    /// `None` for all protocols and ports.
    pub ports: Option<Vec<Ports>>,
    /// What happens to that traffic.
    pub action: Effect,
}

impl Rule {
    /// Allows all traffic with these peers. It belongs to no policy.
    pub fn allow(peers: Vec<Peer>) -> Rule {
        Rule {
            policy: String::new(),
            peers,
            ports: None,
            action: Effect::Allow,
        }
    }

    /// Whether it applies to a packet. Hidden ports may be the denied ones, but don't count as
    /// allowed.
    fn matches(&self, query: &Query) -> bool {
        let is_port = |it: &Ports| it.protocol == query.protocol && it.range.contains(query.port);
        let may_hide = query.protocol == policy::HIDDEN && self.action.denies();
        let mut ports = self.ports.iter();
        (may_hide || ports.all(|all| all.iter().any(is_port))) && self.matches_peer(query)
    }

    fn matches_peer(&self, query: &Query) -> bool {
        let ip = match query.family {
            Subject::IPV4 => Some(Ipv6Addr::from(query.ip).to_canonical()),
            Subject::IPV6 => Some(IpAddr::from(query.ip)),
            _ => None,
        };
        let is_in = |range: &IpNetwork| ip.is_some_and(|ip| range.contains(ip));
        let is_peer = |peer: &Peer| match peer {
            Peer::Any => true,
            Peer::Addresses { range, except } => is_in(range) && !except.iter().any(is_in),
            Peer::Service(identity) => query.identity == *identity,
            Peer::Outside => query.group == Subject::OUTSIDE,
            Peer::OwnHost => query.role == Subject::OWN_HOST,
            Peer::Container => query.role == Subject::CONTAINER,
        };
        self.peers.iter().any(is_peer)
    }
}

/// Compiled rules. A packet passes if one of them allows it, and none denies it.
#[derive(Debug, PartialEq, Eq)]
pub struct RuleSet {
    id: u64,
    entries: BTreeMap<RuleKey, u64>,
    /// The rules that deny, to name them.
    denials: Vec<Rule>,
    /// The names of the policies that isolate the container.
    isolated_by: Vec<String>,
    is_too_large: bool,
}

/// The rule sets of a container. Without one, a direction is open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleSets {
    /// For what it receives.
    pub ingress: Option<Arc<RuleSet>>,
    /// For what it sends.
    pub egress: Option<Arc<RuleSet>>,
}

impl RuleSets {
    /// Calls `of` for each direction.
    pub fn new(of: impl FnMut(Direction) -> Option<Arc<RuleSet>>) -> RuleSets {
        let [ingress, egress] = Direction::ALL.map(of);
        RuleSets { ingress, egress }
    }

    /// The rule set of a direction.
    pub fn get(&self, direction: Direction) -> Option<&Arc<RuleSet>> {
        match direction {
            Direction::Ingress => self.ingress.as_ref(),
            Direction::Egress => self.egress.as_ref(),
        }
    }

    /// Whether both directions are open.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The rule sets that there are.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RuleSet>> {
        self.ingress.iter().chain(&self.egress)
    }
}

impl RuleSet {
    /// Compiles rules. Containers with the same `id`, a [`digest`], share the entries in the maps.
    ///
    /// A rule set with a new id replaces the old one atomically. One with the same id is changed in
    /// place, so it may only differ in the single addresses that it allows.
    ///
    /// If the rules take more than [`MAX_ENTRIES`], the result denies all but [`Peer::OwnHost`].
    pub fn compile(id: u64, mut rules: Vec<Rule>, isolated_by: Vec<String>) -> RuleSet {
        let Some(entries) = compile::entries(id, &rules) else {
            let own = rules.iter().flat_map(|rule| &rule.peers);
            let own = own
                .filter(|peer| **peer == Peer::OwnHost)
                .cloned()
                .collect();
            let closed = RuleSet::compile(digest(&id), vec![Rule::allow(own)], isolated_by);
            return RuleSet {
                is_too_large: true,
                ..closed
            };
        };
        rules.retain(|rule| rule.action.denies());
        RuleSet {
            id,
            entries,
            denials: rules,
            isolated_by,
            is_too_large: false,
        }
    }

    /// Finds a rule set among all entries of the map. The names of its policies are unknown.
    pub fn find(id: u64, all: &BTreeMap<RuleKey, u64>) -> RuleSet {
        let mut entries: BTreeMap<_, _> = table(all, id).collect();
        let mut tables: Vec<u64> = entries.values().copied().collect();
        tables.sort_unstable();
        tables.dedup();
        entries.extend(tables.into_iter().flat_map(|id| table(all, id)));
        RuleSet {
            id,
            entries,
            denials: Vec::new(),
            isolated_by: Vec::new(),
            is_too_large: false,
        }
    }

    /// Its id, which is also that of its table of peers.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Its entries in the map.
    pub fn entries(&self) -> &BTreeMap<RuleKey, u64> {
        &self.entries
    }

    /// The names of the policies that isolate the container.
    pub fn isolated_by(&self) -> &[String] {
        &self.isolated_by
    }

    /// Whether its rules were too many, so that it denies everything.
    pub fn is_too_large(&self) -> bool {
        self.is_too_large
    }

    /// Whether audit mode [isolates](Effect::AuditIsolate) the container, so that its connections are recorded.
    pub fn records_connections(&self) -> bool {
        let others = self.entries.get(&RuleKey::any(self.id));
        let actions = others.and_then(|ports| self.entries.get(&RuleKey::any(*ports)));
        actions.is_some_and(|actions| actions & audit::ISOLATE != 0)
    }

    /// Whether it drops any packet. Rules in audit mode don't.
    pub fn is_enforced(&self) -> bool {
        let others = self.entries.get(&RuleKey::any(self.id));
        let actions = others.and_then(|ports| self.entries.get(&RuleKey::any(*ports)));
        let mut all = table(&self.entries, self.id).flat_map(|(_, id)| table(&self.entries, id));
        actions.is_none_or(|actions| actions & ALLOW == 0)
            || all.any(|(_, actions)| actions & DENY != 0)
    }

    /// The address ranges that lie within none of `subnets`, longest first, each with the id of its port
    /// table. `None` stands for all other addresses.
    pub fn ranges_outside(
        &self,
        subnets: &[IpNetwork],
    ) -> impl Iterator<Item = (Option<IpNetwork>, u64)> {
        table(&self.entries, self.id).filter_map(move |(key, ports)| {
            let Some((subject, value, len)) = key.prefix() else {
                return Some((None, ports));
            };
            let ip = Ipv6Addr::from_bits(value);
            let (ip, len) = match subject {
                Subject::IPV4 => (ip.to_canonical(), len.checked_sub(compile::MAPPING_BITS)?),
                Subject::IPV6 => (IpAddr::V6(ip), len),
                _ => return None,
            };
            let range = IpNetwork::new(ip, len.try_into().ok()?).ok()?;
            (!subnets.iter().any(|subnet| covers(*subnet, range))).then_some((Some(range), ports))
        })
    }

    /// The actions for a peer that is [outside](Peer::Outside), and whose address leads to the port table
    /// `id`. The denials in the port tables `denying` are added. The narrowest ports come first, and `None`
    /// stands for all others.
    pub fn outside_ports(&self, id: u64, denying: &[u64]) -> Vec<(Option<Ports>, u64)> {
        let outside = self.rule(&compile::peer_key(self.id, &Peer::Outside));
        // Each port table, with the mask of the actions that count.
        let mut tables: BTreeMap<u64, u64> =
            denying.iter().map(|id| (*id, DENY | audit::DENY)).collect();
        tables.extend(outside.into_iter().chain([id]).map(|id| (id, u64::MAX)));
        let entries = tables.keys().flat_map(|id| table(&self.entries, *id));
        let mut keys: BTreeSet<RuleKey> = entries.map(|(key, _)| key.in_table(0)).collect();
        keys.insert(RuleKey::any(0));
        let entry = |key: RuleKey| {
            let ports = key.prefix().and_then(|(subject, value, len)| {
                let first = (value >> compile::PORT_SHIFT) as u16;
                let last = first | u16::MAX.checked_shr(len).unwrap_or(0);
                let (protocol, range) = (subject.as_protocol()?, PortRange { first, last });
                Some(Ports { protocol, range })
            });
            let actions = tables.iter().fold(0, |all, (id, mask)| {
                all | (self.rule(&key.in_table(*id)).unwrap_or(DENY) & mask)
            });
            (ports, actions)
        };
        keys.into_iter().map(entry).collect()
    }

    /// Whether a packet passes, as the programs decide it.
    pub fn admits(&self, query: &Query) -> bool {
        let mut scratch = Scratch::default();
        scratch.policy.query = *query;
        policy::admits(self, &mut scratch, self.id)
    }

    /// Whether its rules in audit mode would drop a packet.
    pub fn would_drop(&self, query: &Query) -> bool {
        let mut scratch = Scratch::default();
        scratch.policy.query = *query;
        audit::would_drop(policy::matching_actions(self, &mut scratch, self.id))
    }

    /// The name of the first policy that denies a packet with this effect.
    pub fn denied_by(&self, query: &Query, effect: Effect) -> Option<&str> {
        let denies = |rule: &&Rule| rule.action == effect && rule.matches(query);
        Some(&self.denials.iter().find(denies)?.policy)
    }
}

impl Rules for RuleSet {
    fn rule(&self, key: &RuleKey) -> Option<u64> {
        key.covering().find_map(|it| self.entries.get(&it).copied())
    }
}

/// An id for a rule set that is made from `source`. It is never 0, and nobody can choose policies
/// that get the id of another's.
pub fn digest(source: &impl Hash) -> u64 {
    struct Digest(Sha256);

    impl Hasher for Digest {
        fn write(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
        }

        fn finish(&self) -> u64 {
            let hash: [u8; 32] = self.0.clone().finalize().into();
            u64::from_le_bytes(std::array::from_fn(|at| hash[at]))
        }
    }

    let mut digest = Digest(Sha256::new());
    source.hash(&mut digest);
    digest.finish().max(1)
}

/// The entries of one table, longest prefix first.
fn table(all: &BTreeMap<RuleKey, u64>, id: u64) -> impl Iterator<Item = (RuleKey, u64)> {
    let entries = all.range(RuleKey::first(id)..=RuleKey::any(id));
    entries.map(|(key, value)| (*key, *value))
}
