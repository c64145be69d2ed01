//! The cluster state that all hosts agree on: hosts, networks, services, policies and leases.
//!
//! The managers keep a [`StateMachine`], and change it with the [`Command`]s of a replicated log.
//! Every host has a copy of its public part, the [`ClusterState`], and updates it with
//! [`StateUpdate`]s. Only the state machine makes decisions. The copies just apply its [`Change`]s.
//!
//! Addresses are offsets in a network's subnets, so that one grant covers both address families:
//! see [`Network::address_at`]. Everything is deterministic: there are no clocks, no random
//! numbers, and only ordered maps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

use crate::format::{self, Since};
use crate::model::{
    Host, HostId, INGRESS_LABEL, Ingress, MacAddr, NatTraversal, Network, Service, Vni,
    is_same_name,
};
use crate::policy::{DefaultAction, Policy};

mod change;
mod check;
mod command;
mod history;
mod id;
mod lineage;
mod machine;
mod neighbours;
mod pool;
mod ranges;
mod refusal;
mod removals;
mod signer;
mod survey;
mod token;
mod waiting;

pub use change::{Change, Gap, StateUpdate};
pub use check::{MAX_ALIASES, RecordFault};
pub use command::{
    Command, LeaseRequest, NetworkSpec, PolicySpec, Reply, ServiceSpec, ServiceUpdate, WaitingHost,
};
pub use history::History;
pub use id::{Proof, Signature, SignedUpdate, StateId};
pub use lineage::{Absorbed, Relation};
pub use machine::{
    CaRotation, CaStep, MergeReport, NewTokens, Secrets, StateMachine, SwarmOverlap, Takeover,
};
pub use pool::{Claim, Grant};
pub use ranges::{OffsetRange, OffsetSet};
pub use refusal::Refusal;
pub use removals::Removals;
pub use survey::{StateCopy, Survey, Trust, Usage, Witness};
pub use token::LimitedToken;
pub use waiting::WaitingPolicies;

use pool::{Pool, Share};

/// The first VNI for networks that don't choose one.
pub const FIRST_VNI: u32 = 4096;
/// The maximum size of a network's labels, in bytes. Every host stores them.
pub const MAX_LABELS: usize = 4096;
/// The maximum number of hosts. Every host stores all of them.
pub const MAX_HOSTS: usize = 5000;
/// The maximum number of hosts in release 0.1.0.
pub const MAX_FIRST_HOSTS: usize = 1000;
/// The maximum number of networks, including removed ones whose policies wait. Every host stores all of them.
pub const MAX_NETWORKS: usize = 4096;
/// The maximum number of services. Every host stores all of them.
pub const MAX_SERVICES: usize = 4096;
/// The maximum number of policies. Every host stores all of them.
pub const MAX_POLICIES: usize = 4096;
/// The maximum number of rules for the same endpoint in releases up to 0.2.0.
pub const MAX_OLD_RULES: usize = 32;
/// The maximum number of published ports of a service.
pub const MAX_PUBLISHED: usize = 64;
/// The maximum number of addresses that a host may have in one network.
pub const MAX_NETWORK_OFFSETS: u64 = 65_536;
/// The maximum number of addresses that a host may have in all networks, so that no host alone can
/// fill the memory of the others.
pub const MAX_HOST_OFFSETS: u64 = 262_144;
/// The maximum number of claimed MAC addresses that a host may have in all networks.
pub const MAX_CLAIMS: usize = 4096;
/// The maximum number of floating addresses that a host may have in one network.
pub const MAX_FLOATING: usize = 256;
/// The maximum number of removed hosts that a host remembers.
pub const MAX_REMOVED: usize = 1024;
/// The maximum number of ranges, and of MAC addresses, in one request.
pub const MAX_PIECES: usize = 4096;

/// A version of the cluster state. Each change increases it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
pub struct Version {
    /// Increases with each restore or recovery. At least 1 in a cluster, and 0 on a host that
    /// doesn't have the state yet.
    pub epoch: u64,
    /// The index of the last command in the managers' log that has changed something.
    pub index: u64,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.index)
    }
}

/// The state that all hosts agree on, in one [`Version`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    version: Version,
    #[serde(serialize_with = "serialize_hosts")]
    hosts: BTreeMap<HostId, Host>,
    pools: BTreeMap<Vni, Pool>,
    /// Networks that every host's Docker gets.
    #[serde(default)]
    everywhere: BTreeSet<Vni>,
    services: BTreeMap<String, Service>,
    policies: BTreeMap<String, Policy>,
    /// Networks that drop traffic unless a policy allows it.
    denying: BTreeSet<Vni>,
    #[serde(default, with = "Since::<8>")]
    nat_traversal: Option<NatTraversal>,
    #[serde(default, with = "Since::<8>")]
    trusted_cas: Vec<Vec<u8>>,
    #[serde(default, with = "Since::<9>")]
    encrypts_all: bool,
    /// What has replaced the [`INGRESS_LABEL`] of networks. Labels are part of a network's identity.
    #[serde(default, with = "Since::<9>")]
    ingress: BTreeMap<Vni, Ingress>,
    /// Networks whose default is [`DefaultAction::Audit`], unless they deny.
    #[serde(default, with = "Since::<9>")]
    auditing: BTreeSet<Vni>,
    /// By the names of removed networks. No network has such a name.
    #[serde(default, with = "Since::<12>")]
    waiting: BTreeMap<String, WaitingPolicies>,
}

impl ClusterState {
    /// The [`Network::routed_subnets`] of all networks.
    pub fn routed_subnets(&self) -> impl Iterator<Item = ipnetwork::IpNetwork> {
        self.networks().flat_map(Network::routed_subnets)
    }

    /// The state's version.
    pub fn version(&self) -> Version {
        self.version
    }

    /// The host with this identity.
    pub fn host(&self, id: HostId) -> Option<&Host> {
        self.hosts.get(&id)
    }

    /// A host's name, for messages. A host that isn't known is called by its id.
    pub fn host_label(&self, id: HostId) -> String {
        self.host(id)
            .map_or_else(|| id.to_string(), |host| host.name.clone())
    }

    /// All hosts, by id.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.values()
    }

    /// The managers, which agree on the cluster state.
    pub fn managers(&self) -> impl Iterator<Item = &Host> {
        self.hosts().filter(|host| host.manager)
    }

    /// Whether all new networks are encrypted, whatever their creators ask for.
    pub fn encrypts_all(&self) -> bool {
        self.encrypts_all
    }

    /// The settings for hosts behind NAT, if there may be any.
    pub fn nat_traversal(&self) -> Option<&NatTraversal> {
        self.nat_traversal.as_ref()
    }

    /// The certificates of the CAs that hosts trust, the one that issues first. There are two during
    /// a [rotation](CaStep), and none before the first rotation or [`LimitedToken`].
    pub fn trusted_cas(&self) -> &[Vec<u8>] {
        &self.trusted_cas
    }

    /// All networks, by VNI.
    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.pools.values().map(|pool| &pool.network)
    }

    /// The network with this VNI.
    pub fn network(&self, vni: Vni) -> Option<&Network> {
        self.pools.get(&vni).map(|pool| &pool.network)
    }

    /// The network with exactly this name. Names from users need [`ClusterState::find_network`].
    pub fn network_named(&self, name: &str) -> Option<&Network> {
        self.networks().find(|network| network.name == name)
    }

    /// The network with this name, ignoring case. The exact spelling comes first, because earlier
    /// releases could store names that differ only in case.
    pub fn find_network(&self, name: &str) -> Option<&Network> {
        let like = || self.networks().find(|it| is_same_name(&it.name, name));
        self.network_named(name).or_else(like)
    }

    /// Whether every host's Docker gets this network.
    pub fn is_everywhere(&self, vni: Vni) -> bool {
        self.everywhere.contains(&vni)
    }

    /// Who serves the published ports of a network of Swarm. `None` for other networks, and for those
    /// of release 0.3.0 until the user chooses: Docker serves these, and their services are not copied.
    pub fn ingress(&self, vni: Vni) -> Option<Ingress> {
        let network = self.network(vni).filter(|network| network.is_swarm())?;
        let created_with = || Ingress::named(network.labels.get(INGRESS_LABEL)?);
        self.ingress.get(&vni).copied().or_else(created_with)
    }

    /// All services, by name.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.values()
    }

    /// The service with exactly this name. Names from users need [`ClusterState::find_service`].
    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.get(name)
    }

    /// The service with this name, ignoring case as [`ClusterState::find_network`] does.
    pub fn find_service(&self, name: &str) -> Option<&Service> {
        let like = || self.services().find(|it| is_same_name(&it.name, name));
        self.service(name).or_else(like)
    }

    /// The service with this name on a network, ignoring case as [`ClusterState::find_network`]
    /// does.
    pub fn service_on(&self, vni: Vni, name: &str) -> Option<&Service> {
        let mut all = self.service(name).into_iter().chain(self.services());
        all.find(|it| it.vni == vni && is_same_name(&it.name, name))
    }

    /// All policies, by name.
    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.policies.values()
    }

    /// The policy with this name.
    pub fn policy(&self, name: &str) -> Option<&Policy> {
        self.policies.get(name)
    }

    /// Whether a network drops traffic unless a policy allows it.
    pub fn denies(&self, vni: Vni) -> bool {
        self.denying.contains(&vni)
    }

    /// What happens to the traffic to a network's containers that no policy matches.
    pub fn default_action(&self, vni: Vni) -> DefaultAction {
        match (self.denies(vni), self.auditing.contains(&vni)) {
            (true, _) => DefaultAction::Deny,
            (false, true) => DefaultAction::Audit,
            (false, false) => DefaultAction::Allow,
        }
    }

    /// The service whose VIP has this offset.
    pub fn vip_at(&self, vni: Vni, offset: u32) -> Option<&Service> {
        let pool = self.pools.get(&vni)?;
        pool.vips().get(&offset)?;
        let mut services = self.services();
        services.find(|service| service.vni == vni && service.vip == Some(offset))
    }

    /// The offsets from which addresses in a network are assigned automatically. Others are only
    /// granted when they are asked for individually.
    pub fn chosen_from(&self, vni: Vni) -> Option<OffsetRange> {
        self.pools.get(&vni).map(|pool| pool.chosen)
    }

    /// The host that has the lease of an offset.
    pub fn owner(&self, vni: Vni, offset: u32) -> Option<HostId> {
        self.grant(vni, offset).map(|grant| grant.host)
    }

    /// The host of each grant that includes offsets of `range`.
    pub fn owners(&self, vni: Vni, range: OffsetRange) -> impl Iterator<Item = HostId> {
        let pool = self.pools.get(&vni).into_iter();
        pool.flat_map(move |pool| pool.grants_in(range).map(|grant| grant.host))
    }

    /// The grant that includes an offset.
    pub fn grant(&self, vni: Vni, offset: u32) -> Option<&Grant> {
        self.pools.get(&vni)?.grant_at(offset)
    }

    /// A host's grants in a network, in ascending order.
    pub fn grants(&self, host: HostId, vni: Vni) -> impl Iterator<Item = &Grant> {
        let pool = self.pools.get(&vni).into_iter();
        pool.flat_map(move |pool| pool.grants_of(host))
    }

    /// The offsets that are granted to a host, in ascending order.
    pub fn granted(&self, host: HostId, vni: Vni) -> Vec<OffsetRange> {
        let share = self.share(host, vni);
        share.map_or_else(Vec::new, |share| share.offsets.iter().collect())
    }

    /// The offsets of the floating addresses that a host's containers may have, in ascending order,
    /// each with the version that granted it.
    pub fn floating(&self, host: HostId, vni: Vni) -> impl Iterator<Item = (u32, Version)> {
        let pool = self.pools.get(&vni).into_iter();
        let all = pool.flat_map(|pool| pool.floating());
        all.filter_map(move |(offset, hosts)| Some((*offset, *hosts.get(&host)?)))
    }

    /// The offsets of all hosts' floating addresses in a network, in ascending order.
    pub fn floating_offsets(&self, vni: Vni) -> impl Iterator<Item = u32> {
        let pool = self.pools.get(&vni).into_iter();
        pool.flat_map(|pool| pool.floating().keys().copied())
    }

    /// Whether an offset is that of a floating address.
    pub fn is_floating(&self, vni: Vni, offset: u32) -> bool {
        let pool = self.pools.get(&vni);
        pool.is_some_and(|pool| pool.floating().contains_key(&offset))
    }

    /// The claim for a MAC address.
    pub fn claim(&self, vni: Vni, mac: MacAddr) -> Option<&Claim> {
        self.pools.get(&vni)?.claims.get(&mac)
    }

    /// The MAC addresses that a host has claimed, in ascending order.
    pub fn claimed_macs(&self, host: HostId, vni: Vni) -> Vec<MacAddr> {
        let share = self.share(host, vni);
        share.map_or_else(Vec::new, |share| share.macs.iter().copied().collect())
    }

    /// The hosts with a grant in a network. Only these may have endpoints there.
    pub fn participants(&self, vni: Vni) -> BTreeSet<HostId> {
        let pool = self.pools.get(&vni).into_iter();
        pool.flat_map(|pool| pool.holders().map(|(host, _)| host))
            .collect()
    }

    /// Whether a host has addresses in a network, which keep it from being removed.
    pub fn is_in_use(&self, vni: Vni) -> bool {
        let pool = self.pools.get(&vni);
        pool.is_some_and(|pool| pool.users().next().is_some())
    }

    /// The networks in which a host has a grant.
    pub fn networks_of(&self, host: HostId) -> Vec<Vni> {
        let pools = self.pools.iter();
        let holds = |pool: &Pool| {
            pool.share(host)
                .is_some_and(|share| !share.offsets.is_empty())
        };
        pools
            .filter(|(_, pool)| holds(pool))
            .map(|(vni, _)| *vni)
            .collect()
    }

    /// The hosts that are waiting for addresses in a network.
    pub fn wanted(&self, vni: Vni) -> Vec<WaitingHost> {
        let pool = self.pools.get(&vni).into_iter();
        pool.flat_map(|pool| &pool.wanted)
            .map(|(host, want)| WaitingHost {
                host: *host,
                want: *want,
            })
            .collect()
    }

    /// How many spares the managers would grant in a network to a host that asks for `count`.
    pub fn spares_left(&self, vni: Vni, count: u32) -> u64 {
        let pool = self.pools.get(&vni);
        let block = pool.and_then(|pool| pool.spare_block(count));
        block.map_or(0, OffsetRange::count)
    }

    /// Whether endpoints can have this offset, even if it is in use now.
    pub fn is_usable(&self, vni: Vni, offset: u32) -> bool {
        let pool = self.pools.get(&vni);
        pool.is_some_and(|pool| pool.is_usable(offset))
    }

    fn share(&self, host: HostId, vni: Vni) -> Option<&Share> {
        self.pools.get(&vni)?.share(host)
    }
}

/// Keeps more hosts than release 0.1.0 has room for out of older formats.
fn serialize_hosts<S: Serializer>(
    hosts: &BTreeMap<HostId, Host>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if hosts.len() > MAX_FIRST_HOSTS {
        format::require::<7, S>(&serializer)?;
    }
    hosts.serialize(serializer)
}
