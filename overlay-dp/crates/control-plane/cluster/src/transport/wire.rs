//! Requests to managers over the control port, and their responses. See [`super::framing`] for the
//! framing and its limits.

use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::{
    self, CaRotation, LeaseRequest, LimitedToken, NetworkSpec, OffsetRange, PolicySpec, Refusal,
    ServiceSpec, ServiceUpdate, SignedUpdate, StateId, Version,
};
use overlay_core::format::{Hint, Only};
use overlay_core::model::{
    Encryption, HostId, Ingress, MacAddr, NatTraversal, NetworkId, Service, Vni,
};
use overlay_raft::{Caller, RequestId};
use serde::{Deserialize, Serialize};

use crate::api::HostInfo;
use crate::identity::token::Secret;

/// A request with its metadata. Each stream carries one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestEnvelope {
    /// The cluster state that the sender has. The response brings it up to date.
    pub have: StateId,
    pub request: Request,
    /// Identifies a request that changes something, so that it isn't carried out twice.
    #[serde(default, with = "Hint::<7>")]
    pub id: Option<RequestId>,
    /// The request may have been sent before, to this manager or to another one, and the response was
    /// lost.
    #[serde(default, with = "Hint::<7>")]
    pub again: bool,
    /// For requests that announce an address.
    #[serde(default, with = "Hint::<8>")]
    pub route: Option<Route>,
    /// Who has asked the sending host, for the audit log.
    #[serde(default, with = "Hint::<9>")]
    pub caller: Option<Caller>,
    /// Whether to change the managers even if that costs their quorum.
    #[serde(default, with = "Hint::<9>")]
    pub force: bool,
}

/// The addresses of a request as its sender sees them. The manager finds NATs by comparing.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Route {
    /// That of the sender's socket.
    pub local: IpAddr,
    /// The one that a joiner has called.
    pub called: Option<IpAddr>,
}

impl RequestEnvelope {
    /// A request without an id, which changes nothing or does no harm if it is carried out twice.
    pub fn new(have: impl Into<StateId>, request: Request) -> RequestEnvelope {
        RequestEnvelope {
            have: have.into(),
            request,
            id: None,
            again: false,
            route: None,
            caller: None,
            force: false,
        }
    }
}

/// The sender is always taken from its certificate, never from the request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Needs no certificate. With NAT traversal, a manager passes it on to the leader, which the joiner
    /// may not reach.
    Join {
        secret: Secret,
        csr: Vec<u8>,
        info: HostInfo,
    },
    /// Asks for a new certificate, for the role in the cluster state.
    Renew {
        csr: Vec<u8>,
    },
    /// The sender's name or addresses have changed.
    Update(HostInfo),
    NetworkCreate {
        spec: NetworkSpec,
        avoid: Vec<IpNetwork>,
    },
    NetworkRemove {
        name: String,
    },
    NetworkEverywhere {
        name: String,
    },
    Grant {
        vni: Vni,
        want: LeaseRequest,
    },
    Return {
        vni: Vni,
        ranges: Vec<OffsetRange>,
        macs: Vec<MacAddr>,
        seen: Version,
    },
    Unwant {
        vni: Vni,
    },
    /// Only managers may send this.
    SetRole {
        id: HostId,
        manager: bool,
    },
    /// Only managers may send this.
    HostRemove {
        id: HostId,
    },
    /// Only managers may send this.
    TokenRotate {
        manager: bool,
    },
    /// Only asks for the current cluster state.
    ClusterState,
    /// Asks which managers vote in Raft.
    Voters,
    /// Asks who leads the managers.
    Leader,
    Leave,
    /// A Raft message between managers.
    Raft(Vec<u8>),
    ServiceCreate {
        spec: ServiceSpec,
        /// The address in `spec` may be leased to the sender, which leaves it to the service.
        leave: bool,
    },
    ServiceRemove {
        name: String,
    },
    PolicyAdd {
        spec: PolicySpec,
    },
    PolicyRemove {
        name: String,
    },
    PolicyDefault {
        network: String,
        deny: bool,
    },
    /// Same as [`Request::Join`], from a host of the former CA, which keeps its identity. The response
    /// is [`Response::Renewed`].
    Rejoin {
        secret: Secret,
        /// For the key of `former_cert`, which proves that the sender has it.
        csr: Vec<u8>,
        former_cert: Vec<u8>,
        info: HostInfo,
        since: Only<8>,
    },
    ServiceUpdate {
        name: String,
        update: ServiceUpdate,
        since: Only<8>,
    },
    /// Asks where managers were seen, if the cluster state has other addresses. Only managers may
    /// send this.
    MovedManagers(Only<8>),
    NetworkSwitch {
        name: String,
        to: Encryption,
        since: Only<8>,
    },
    /// Only managers may send this.
    NatTraversal(Option<NatTraversal>, Only<8>),
    /// Only managers may send this. The leader's clock turns the seconds into the token's expiry.
    TokenCreate(LimitedToken, Option<u64>, Only<8>),
    /// Only managers may send this.
    TokenRemove(String, Only<8>),
    /// Only managers may send this.
    RotateCa(CaRotation, Only<8>),
    /// Only managers may send this.
    EncryptAll(bool, Only<9>),
    /// Removes this network of Swarm although hosts have addresses in it. Only managers may send this.
    NetworkEvict(Vni, NetworkId, Only<9>),
    SwarmServiceSet(Service, Only<9>),
    NetworkIngress(String, Ingress, Only<9>),
    PolicyAudit(String, Only<9>),
}

impl Request {
    /// Whether only managers may send it.
    pub fn needs_manager(&self) -> bool {
        matches!(
            self,
            Request::SetRole { .. }
                | Request::HostRemove { .. }
                | Request::TokenRotate { .. }
                | Request::NatTraversal(..)
                | Request::TokenCreate(..)
                | Request::TokenRemove(..)
                | Request::RotateCa(..)
                | Request::EncryptAll(..)
                | Request::NetworkEvict(..)
        )
    }
}

/// A manager's response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "each is sent or handled at once")]
pub enum Response {
    Joined {
        id: HostId,
        cert: Vec<u8>,
        news: SignedUpdate,
    },
    Renewed {
        cert: Vec<u8>,
    },
    /// Includes an update of the cluster state, so that the sender sees its own change at once.
    Done {
        reply: cluster_state::Reply,
        news: SignedUpdate,
    },
    Voters(Vec<HostId>),
    Leader(HostId),
    Raft(Vec<u8>),
    /// This manager doesn't lead. Names the one that does, if it is known.
    NotLeader(Option<Leader>),
    /// The managers have no quorum. Nothing has changed.
    NoQuorum,
    /// The managers have no quorum, but the request may still take effect.
    Unknown,
    /// This manager has a problem, and another one may lead soon.
    Broken(String),
    /// The managers agree that the sender isn't a member, as of this version of the cluster state.
    NotAMember(Version),
    Refused(Refusal),
    /// The request was refused, for this reason.
    Denied(String),
    /// The managers' state conflicts with that of a host. The text has the remedy.
    Conflict(String, Only<8>),
    MovedManagers(Vec<(HostId, IpAddr)>, Only<8>),
}

/// The leader's id and address, which a joiner can't look up in the cluster state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    pub id: HostId,
    pub addr: SocketAddr,
}
