//! The commands that the managers agree on, and their replies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{Absorbed, CaRotation, Change, LimitedToken, OffsetRange, SwarmOverlap, Version};
use crate::format::{Only, Since};
use crate::health::{CheckUpdate, HealthCheck};
use crate::model::{
    Balancing, Encryption, EndpointMode, Host, HostId, Ingress, MacAddr, Multicast, NatTraversal,
    Network, PortSelector, SWARM_LABEL, Service, ServicePort, Vni,
};
use crate::policy::{DefaultAction, Policy, PolicyRule};

/// A user's request for a network. What is absent is chosen automatically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The network's name, unique in the cluster.
    pub name: String,
    /// At most one subnet for each address family. If there is none, the first free /24 of
    /// 10.0.0.0/8 is chosen. With only an IPv6 subnet and without `ipv6`, the network has no IPv4.
    #[serde(default)]
    pub subnets: Vec<IpNetwork>,
    /// At most one gateway for each address family; the first address of the subnet if absent.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The part of a subnet from which addresses are assigned automatically.
    pub ip_range: Option<IpNetwork>,
    /// Whether the network has both IPv4 and IPv6. If no IPv6 subnet is given, the first free /64
    /// of the cluster's own prefix is chosen.
    #[serde(default)]
    pub ipv6: bool,
    /// The VNI; chosen automatically from 4096 up if absent.
    pub vni: Option<Vni>,
    /// Whether the network has no way in or out.
    #[serde(default)]
    pub internal: bool,
    /// Whether traffic between hosts is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// How broadcast and multicast are handled; depends on the network's size if absent.
    pub multicast: Option<Multicast>,
    /// See [`Network::labels`].
    #[serde(default, with = "Since::<7>")]
    pub labels: BTreeMap<String, String>,
    /// See [`ClusterState::default_action`](super::ClusterState::default_action).
    #[serde(default, with = "Since::<9>")]
    pub policy_default: DefaultAction,
}

impl NetworkSpec {
    /// The [`Network::swarm_subnet`] of the requested network.
    pub fn swarm_subnet(&self) -> Option<IpNetwork> {
        self.labels.get(SWARM_LABEL)?.split_once('/')?;
        self.subnets.iter().copied().find(IpNetwork::is_ipv4)
    }
}

/// A user's request for a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The service's name, unique in the cluster.
    pub name: String,
    /// The network's name.
    pub network: String,
    /// The ports that every host publishes.
    #[serde(default)]
    pub publish: Vec<ServicePort>,
    /// What DNS returns for the service's name.
    #[serde(default)]
    pub mode: EndpointMode,
    /// The service's VIP, in either address family; the lowest free address if absent.
    pub ip: Option<IpAddr>,
    /// The health check of the tasks.
    pub check: Option<HealthCheck>,
    /// How new connections choose a task.
    #[serde(default, with = "Since::<9>")]
    pub balancing: Balancing,
}

/// A user's changes to a service. The managers apply them to the service as it is then, so
/// concurrent updates don't undo each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceUpdate {
    /// The ports to stop publishing. Each must select at least one.
    pub publish_rm: Vec<PortSelector>,
    /// The ports to publish after that, unless the service has exactly these already.
    pub publish_add: Vec<ServicePort>,
    /// Whether to remove the health check.
    pub no_check: bool,
    /// The changes to the health check after that.
    pub check: CheckUpdate,
    /// The new value of [`Balancing::sticky`].
    #[serde(default, with = "Since::<9>")]
    pub sticky: Option<bool>,
    /// The new value of [`Balancing::prefer_local`].
    #[serde(default, with = "Since::<9>")]
    pub prefer_local: Option<bool>,
    /// The new value of [`Balancing::hold`].
    #[serde(default, with = "Since::<12>")]
    pub hold: Option<u8>,
}

/// A user's request for a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySpec {
    /// The policy's name, unique in the cluster.
    pub name: String,
    /// The network's name.
    pub network: String,
    /// The policy's rule.
    pub rule: PolicyRule,
    /// Whether it may exceed [`MAX_OLD_RULES`](super::MAX_OLD_RULES), which older versions refuse.
    #[serde(default, with = "Since::<8>")]
    pub unlimited: bool,
}

/// A command of the managers' log. It includes all random values and times that are needed, so that
/// every manager computes the same state.
///
/// The manager that a host has asked sets `host` in [`Command::Grant`], [`Command::Return`] and
/// [`Command::Unwant`], and `from` in [`Command::ServiceCreate`], according to the host's
/// certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Adds a host, unless there are [`MAX_FIRST_HOSTS`](super::MAX_FIRST_HOSTS) others.
    HostAdd {
        /// The host. It is a manager from the start if its `manager` is set.
        host: Host,
        /// A dead host with the same VTEP, which is removed in the same step.
        replace: Option<HostId>,
    },
    /// Updates a host's name, addresses and ports.
    HostUpdate {
        /// The host.
        id: HostId,
        /// The new name.
        name: String,
        /// The new VTEP.
        vtep: IpAddr,
        /// The new data port.
        data_port: u16,
        /// The new ESP port.
        esp_port: u16,
        /// The new control port.
        control_port: u16,
        /// The new gossip port.
        gossip_port: u16,
    },
    /// Removes a host, and frees everything that it has.
    HostRemove {
        /// The host.
        id: HostId,
    },
    /// Promotes a host to manager, or demotes it.
    SetRole {
        /// The host.
        id: HostId,
        /// Whether it is to be a manager.
        manager: bool,
    },
    /// Creates a network.
    NetworkCreate {
        /// The requested network.
        spec: NetworkSpec,
        /// Subnets that the network must not overlap, such as the routes of the host that creates
        /// it. Default routes are ignored.
        avoid: Vec<IpNetwork>,
    },
    /// Removes a network with its policies. Refused while hosts have grants in it.
    NetworkRemove {
        /// The network's name.
        name: String,
    },
    /// Gives a network to every host's Docker.
    NetworkEverywhere {
        /// The network's name.
        name: String,
    },
    /// Grants addresses to a host.
    Grant {
        /// The host.
        host: HostId,
        /// The network.
        vni: Vni,
        /// What the host asks for.
        want: LeaseRequest,
    },
    /// Returns addresses of a host. Ignores those that the host doesn't have, and those that were
    /// granted after `seen`. So a repeated or late return can't free what has been granted again in
    /// the meantime.
    Return {
        /// The host.
        host: HostId,
        /// The network.
        vni: Vni,
        /// The offsets.
        ranges: Vec<OffsetRange>,
        /// The claimed MAC addresses.
        macs: Vec<MacAddr>,
        /// The version of the cluster state on which the host based its decision.
        seen: Version,
    },
    /// Records that a host is no longer waiting for an address.
    Unwant {
        /// The host.
        host: HostId,
        /// The network.
        vni: Vni,
    },
    /// Replaces a join token.
    TokenRotate {
        /// Whether it is the token of managers or that of workers.
        manager: bool,
        /// The new secret.
        secret: Vec<u8>,
    },
    /// Creates a service.
    ServiceCreate {
        /// The requested service.
        spec: ServiceSpec,
        /// A host that gives its own address to the service, if the requested VIP is granted to it.
        from: Option<HostId>,
    },
    /// Removes a service. Its tasks remain.
    ServiceRemove {
        /// The service's name.
        name: String,
    },
    /// Adds a policy.
    PolicyAdd {
        /// The requested policy.
        spec: PolicySpec,
    },
    /// Removes a policy.
    PolicyRemove {
        /// The policy's name.
        name: String,
    },
    /// Sets a network's default for traffic that no policy matches.
    PolicyDefault {
        /// The network's name.
        network: String,
        /// Whether such traffic is denied.
        deny: bool,
    },
    /// Same as [`Command::HostAdd`], unless there are [`MAX_HOSTS`](super::MAX_HOSTS) others.
    HostAddLarge {
        /// The host.
        host: Host,
        /// See [`Command::HostAdd`].
        replace: Option<HostId>,
        /// Keeps this command from managers that would refuse it.
        since: Only<7>,
    },
    /// Takes in what a host knows that was missed by a recovery: see
    /// [`StateMachine::merge_command`](super::StateMachine::merge_command).
    Merge {
        /// The version that the changes were computed for. With any other, the command is refused.
        base: Version,
        /// The result of the merge.
        changes: Vec<Change>,
        /// The copies that were merged.
        absorbed: Vec<Absorbed>,
        /// Keeps this command from managers that don't know it.
        since: Only<8>,
    },
    /// Changes a service's published ports and health check. Its VIP stays.
    ServiceUpdate {
        /// The service's name.
        name: String,
        /// The requested changes.
        update: ServiceUpdate,
        /// Keeps this command from managers that don't know it.
        since: Only<8>,
    },
    /// Takes a network one step towards encryption. Succeeds without a change if it is that far
    /// already.
    NetworkSwitch {
        /// The network's name.
        name: String,
        /// The step.
        to: Encryption,
        /// Keeps this command from managers that don't know it.
        since: Only<8>,
    },
    /// Turns NAT traversal on, changes it, or turns it off.
    NatTraversal(Option<NatTraversal>, Only<8>),
    /// Adds a join token.
    TokenCreate {
        /// The token.
        token: LimitedToken,
        /// The time, in seconds since 1970.
        now: u64,
        /// Keeps this command from managers that don't know it.
        since: Only<8>,
    },
    /// Removes the token with this [id](LimitedToken::id).
    TokenRemove(String, Only<8>),
    /// Same as [`Command::HostAddLarge`], and counts a use of a token.
    HostAddByToken {
        /// The host.
        host: Host,
        /// See [`Command::HostAdd`].
        replace: Option<HostId>,
        /// The token's [id](LimitedToken::id).
        token: String,
        /// The time, in seconds since 1970.
        now: u64,
        /// Keeps this command from managers that don't know it.
        since: Only<8>,
    },
    /// Takes one step towards a new CA.
    RotateCa(CaRotation, Only<8>),
    /// Sets whether all new networks are encrypted.
    EncryptAll(bool, Only<9>),
    /// Creates or replaces the copy of a service of Docker Swarm.
    SwarmServiceSet(Service, Only<9>),
    /// Sets who serves the published ports of Swarm's network with this name.
    NetworkIngress(String, Ingress, Only<9>),
    /// Sets the default of the network with this name to audit mode, unless it denies.
    PolicyAudit(String, Only<9>),
    /// Makes a change after which a host's VTEP is in a subnet of Swarm.
    SwarmOverlap(SwarmOverlap, Only<10>),
    /// Same as [`Command::NetworkRemove`], but the policies [wait](super::WaitingPolicies) for the next network with
    /// this name.
    NetworkRemoveKeepingPolicies(String, Only<12>),
}

/// What a host asks for in a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// This number of the lowest free offsets. It may get fewer.
    Addresses(u32),
    /// This number of spares, for times when no manager can be reached. They are from the end of
    /// the range. It may get fewer or none.
    Spare(u32),
    /// The offset of this address. If the host already has it as a spare, it becomes an ordinary
    /// one.
    Ip(IpAddr),
    /// A MAC address that isn't derived from an address of the network.
    Mac(MacAddr),
    /// The offset of a floating address, which all hosts that ask for it share.
    Floating(IpAddr, Only<7>),
    /// This offset of [`Network::SWARM_ROUTERS`].
    Router(u32, Only<9>),
}

/// A host that is waiting for an address. In the meantime, other hosts return those that they don't
/// use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingHost {
    /// The host.
    pub host: HostId,
    /// The request that could not be met.
    pub want: LeaseRequest,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command has no other result.
    Done,
    /// The new network.
    Network(Network),
    /// The granted offsets. May be empty for spares.
    Granted(Vec<OffsetRange>),
    /// The new or updated service.
    Service(Service),
    /// The new policy.
    Policy(Policy),
}
