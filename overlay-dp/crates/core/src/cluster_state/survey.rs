//! What a recovering manager has learned from the hosts that it reaches.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ClusterState, OffsetSet, Removals, StateId};
use crate::format::Hint;
use crate::model::{Endpoint, HostId, Vni};

/// The input of a merge.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The hosts that have answered.
    pub witnesses: BTreeMap<HostId, Witness>,
    /// Their copies of the cluster state. Hosts with the same [`StateId`] need only one.
    pub copies: Vec<StateCopy>,
}

/// What a host says about itself. The merge believes only what the host's state supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The host's state.
    pub state: StateId,
    /// The addresses of its endpoints, by network.
    pub usage: BTreeMap<Vni, Usage>,
    /// The hosts that it has seen being removed.
    pub removed: BTreeSet<HostId>,
    /// The networks, services and policies that it has seen being removed.
    #[serde(default, with = "Hint::<12>")]
    pub removals: Removals,
}

/// The offsets that a host uses in a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Those of its containers.
    pub containers: OffsetSet,
    /// Those of its router.
    pub routers: OffsetSet,
}

impl Witness {
    /// Records the address of a local endpoint, if its network is in `state`.
    pub fn add_endpoint(&mut self, state: &ClusterState, endpoint: &Endpoint) {
        let network = state.network_of(endpoint).ok();
        let Some(offset) = network.and_then(|it| it.offset_of_endpoint(endpoint)) else {
            return;
        };
        let usage = self.usage.entry(endpoint.vni).or_default();
        let offsets = match endpoint.router {
            true => &mut usage.routers,
            false => &mut usage.containers,
        };
        offsets.insert(super::OffsetRange::one(offset));
    }
}

/// A host's copy of the cluster state.
#[derive(Clone, Debug)]
pub struct StateCopy {
    /// The copy.
    pub state: ClusterState,
    /// Its identity, according to the host.
    pub id: StateId,
    /// Why it may be believed.
    pub trust: Trust,
}

/// Why a copy may be believed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// It must have the managers' signature, and is ignored otherwise.
    Signature,
    /// The operator vouches for it.
    Operator,
    /// It is from this host, which has joined with a certificate of the former CA. It may add what
    /// a worker could also create by request, and displaces nothing that is in use.
    Member(HostId),
}
