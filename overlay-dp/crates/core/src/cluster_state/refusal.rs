//! The reasons why a command can be refused.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{
    MAX_FLOATING, MAX_HOST_OFFSETS, MAX_HOSTS, MAX_LABELS, MAX_NETWORK_OFFSETS, MAX_NETWORKS,
    MAX_PIECES, MAX_POLICIES, MAX_PUBLISHED, MAX_SERVICES,
};
use crate::format::Only;
use crate::health::CheckError;
use crate::model::{
    HostId, MacAddr, ModelError, NatTraversal, Network, PortSelector, Protocol, SwarmService, Vni,
};
use crate::policy::PolicyError;

/// Why a command was refused. It has then changed nothing, except that the host may be recorded as
/// waiting for an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] ModelError),
    /// The host is not a member of the cluster.
    #[error("host {0} is not a member of the cluster: `overlay-dp host ls` lists them")]
    NoHost(HostId),
    /// A member has the same identity.
    #[error(
        "host {0} is already a member: remove it first, or start the new host with an empty state directory"
    )]
    HostExists(HostId),
    /// See [`MAX_HOSTS`].
    #[error("there are already {MAX_HOSTS} hosts, the maximum: remove one")]
    TooManyHosts,
    /// Another host has the same VTEP.
    #[error(
        "VTEP {vtep} belongs to host {name} ({host}): choose another --advertise-addr, or remove that host; if this one is behind NAT, run 'overlay-dp cluster nat-traversal on' on a manager"
    )]
    VtepTaken {
        /// The requested VTEP.
        vtep: IpAddr,
        /// The host that has it.
        host: HostId,
        /// That host's name.
        name: String,
    },
    /// The VTEP is in the subnet of a network.
    #[error("VTEP {vtep} is in {subnet} of network '{network}': choose another --advertise-addr")]
    VtepInNetwork {
        /// The requested VTEP.
        vtep: IpAddr,
        /// The subnet.
        subnet: IpNetwork,
        /// The network's name.
        network: String,
    },
    /// The address can't be a VTEP, such as a multicast address.
    #[error("{0} can't be a VTEP: choose another --advertise-addr")]
    Vtep(IpAddr),
    /// The data port must be the same on all hosts.
    #[error("data port {port} differs from the cluster's: start with --data-port {cluster}")]
    DataPort {
        /// The requested port.
        port: u16,
        /// The cluster's port.
        cluster: u16,
    },
    /// The ESP port must be the same on all hosts.
    #[error("ESP port {port} differs from the cluster's: start with --esp-port {cluster}")]
    EspPort {
        /// The requested port.
        port: u16,
        /// The cluster's port.
        cluster: u16,
    },
    /// The cluster would have no manager.
    #[error("host {0} is the last manager: promote another first")]
    LastManager(HostId),
    /// There already is a network with this name.
    #[error("network '{0}' already exists: choose another name, or use it as it is")]
    NetworkExists(String),
    /// There is no network with this name.
    #[error("there is no network '{0}': `overlay-dp network ls` lists them")]
    NoNetwork(String),
    /// There is no network with this VNI.
    #[error("there is no network with VNI {0}: `overlay-dp network ls` lists them")]
    NoVni(Vni),
    /// There is more than one subnet or gateway of an address family.
    #[error("two {what}s of one family: give at most one --{what} for IPv4 and one for IPv6")]
    Family {
        /// "subnet" or "gateway".
        what: String,
    },
    /// The subnet has host bits set.
    #[error("{subnet} is an address, not a subnet: write {network}/{prefix}")]
    HostBits {
        /// The requested subnet.
        subnet: IpNetwork,
        /// The subnet's first address.
        network: IpAddr,
        /// The prefix length.
        prefix: u8,
    },
    /// The subnet is too large or too small.
    #[error(
        "subnet {0} has no usable size: its prefix must be from /8 to /30, for IPv6 from /64 to /126"
    )]
    Size(IpNetwork),
    /// The subnet is in a range that is reserved for other purposes.
    #[error("subnet {0} is in a reserved range: choose one of 10.0.0.0/8 or fd00::/8, for example")]
    Reserved(IpNetwork),
    /// The subnet overlaps that of another network.
    #[error("subnet {subnet} overlaps {other} of network '{network}': choose another --subnet")]
    Overlap {
        /// The requested subnet.
        subnet: IpNetwork,
        /// The subnet that it overlaps.
        other: IpNetwork,
        /// The other network's name.
        network: String,
    },
    /// The subnet overlaps a VTEP, or a route of a host.
    #[error(
        "subnet {subnet} overlaps {other}, which hosts already have a route to: choose another --subnet"
    )]
    Route {
        /// The requested subnet.
        subnet: IpNetwork,
        /// The route or VTEP that it overlaps.
        other: IpNetwork,
    },
    /// The gateway is not a host address of the network.
    #[error("gateway {0} is not a host address of the network's subnets: choose another --gateway")]
    Gateway(IpAddr),
    /// The address range contains no address that can be assigned.
    #[error("range {0} has no host address of the network's subnets: choose another --ip-range")]
    IpRange(IpNetwork),
    /// Another network has the same VNI.
    #[error("VNI {vni} belongs to network '{network}': choose another --vni")]
    VniTaken {
        /// The requested VNI.
        vni: Vni,
        /// The other network's name.
        network: String,
    },
    /// All VNIs are in use.
    #[error("no VNI is left: remove a network")]
    NoVniLeft,
    /// There is no free subnet to choose.
    #[error("no /24 of 10.0.0.0/8 is free here: give a --subnet")]
    NoSubnet,
    /// There is no free subnet to choose in the cluster's IPv6 prefix.
    #[error("no /64 of the cluster's prefix {0} is free here: give an IPv6 --subnet")]
    NoSubnet6(IpNetwork),
    /// See [`MAX_NETWORKS`].
    #[error("there are already {MAX_NETWORKS} networks, the maximum: remove one")]
    TooManyNetworks,
    /// Hosts have addresses in the network.
    #[error(
        "network '{network}' is in use on {hosts}: first remove what uses it there: containers, Docker networks, or 'attach --connect'"
    )]
    InUse {
        /// The network's name.
        network: String,
        /// The names of some of the hosts.
        hosts: String,
    },
    /// There are services on the network.
    #[error("network '{network}' has services ({services}): remove them first")]
    HasServices {
        /// The network's name.
        network: String,
        /// The names of some of the services.
        services: String,
    },
    /// There already is a service with this name.
    #[error("service '{0}' already exists: choose another name, or remove it first")]
    ServiceExists(String),
    /// There is no service with this name.
    #[error("there is no service '{0}': `overlay-dp service ls` lists them")]
    NoService(String),
    /// See [`MAX_SERVICES`] and [`MAX_PUBLISHED`].
    #[error(
        "too many: the limit is {MAX_SERVICES} services, with {MAX_PUBLISHED} published ports or ranges each"
    )]
    TooManyServices,
    /// There already is a policy with this name.
    #[error("policy '{0}' already exists: choose another name, or remove it first")]
    PolicyExists(String),
    /// There is no policy with this name.
    #[error("there is no policy '{0}': `overlay-dp policy ls` lists them")]
    NoPolicy(String),
    /// See [`MAX_POLICIES`].
    #[error("too many: the limit is {MAX_POLICIES} policies")]
    TooManyPolicies,
    /// The policy's rule is invalid.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// The policy's destination is the VIP of a service, which is no endpoint's address.
    #[error(
        "{ip} is the VIP of service '{service}', and policies apply to its tasks: use --to service:{service}"
    )]
    PolicyToVip {
        /// The requested destination.
        ip: IpAddr,
        /// The service's name.
        service: String,
    },
    /// Ports can't be published on an internal network.
    #[error("network '{0}' is internal: no ports can be published on it")]
    Internal(String),
    /// Another service has published the same port.
    #[error(
        "port {port}/{} is already published for service '{service}': choose another one", .protocol.name()
    )]
    Published {
        /// The requested port.
        port: u16,
        /// The requested protocol.
        protocol: Protocol,
        /// The service that has the port.
        service: String,
    },
    /// Port 0 can't be published.
    #[error("port 0 can't be published: give one from 1 to 65535")]
    PortZero,
    /// See [`MAX_NETWORK_OFFSETS`] and [`MAX_HOST_OFFSETS`].
    #[error(
        "this host has {held} addresses, and the limit is {MAX_NETWORK_OFFSETS} in one network and {MAX_HOST_OFFSETS} in all: remove a container"
    )]
    TooManyAddresses {
        /// How many addresses the host has, in the network or in all.
        held: u64,
    },
    /// See [`MAX_CLAIMS`](super::MAX_CLAIMS).
    #[error(
        "this host has {0} MAC addresses of its own choice, the maximum: remove a container with a --mac-address"
    )]
    TooManyMacs(usize),
    /// The request is too long: see [`MAX_PIECES`].
    #[error("more than {MAX_PIECES} ranges or MAC addresses in one request: split it")]
    TooLong,
    /// Another host has the address.
    #[error(
        "{what} {value} in network '{network}' belongs to host {name} ({host}): choose another, or try again when it is free there"
    )]
    Taken {
        /// "address" or "MAC address".
        what: String,
        /// The requested address.
        value: String,
        /// The network's name.
        network: String,
        /// The host that has it.
        host: HostId,
        /// That host's name.
        name: String,
    },
    /// The address is the network's gateway.
    #[error("address {0} is the network's gateway: choose another one")]
    GatewayWanted(IpAddr),
    /// The address is not in the network's subnets, or not a host address there.
    #[error(
        "address {ip} is not a host address of network '{network}' ({subnets}): choose another one"
    )]
    Address {
        /// The requested address.
        ip: IpAddr,
        /// The network's name.
        network: String,
        /// The network's subnets.
        subnets: String,
    },
    /// The MAC address is multicast or zero, the gateway's, or derived from an address of the
    /// network.
    #[error(
        "MAC address {0} is multicast, the gateway's, or reserved for an address of the network: choose another --mac-address"
    )]
    Mac(MacAddr),
    /// The address is the VIP of a service.
    #[error("address {ip} is that of service '{service}': choose another one")]
    OfService {
        /// The requested address.
        ip: IpAddr,
        /// The service's name.
        service: String,
    },
    /// The service's health check is invalid.
    #[error(transparent)]
    Check(#[from] CheckError),
    /// The service has no VIP, but an address was requested.
    #[error("a service with --endpoint-mode dnsrr has no address of its own: omit --ip {0}")]
    NoVip(IpAddr),
    /// All addresses of the network are in use.
    #[error(
        "network '{network}' has no free address left: all {size} are leased, {holders}; remove a container, or try again when hosts have released unused addresses"
    )]
    Exhausted {
        /// The network's name.
        network: String,
        /// How many addresses the network has for endpoints.
        size: u64,
        /// Describes who has them.
        holders: String,
    },
    /// A label has no name, or contains `=` in its name or control characters.
    #[error("'{0}' is not a label: use NAME=VALUE, without control characters")]
    Label(String),
    /// See [`MAX_LABELS`].
    #[error("the labels have more than {MAX_LABELS} bytes in all: use shorter ones")]
    LongLabels,
    /// The address is a floating address, which containers on several hosts may share, or that of a
    /// static entry.
    #[error(
        "address {ip} is reserved on {hosts}, as a floating address or by 'fdb add': choose another one, or remove what has it there"
    )]
    Floating {
        /// The requested address.
        ip: IpAddr,
        /// The names of the hosts that share it.
        hosts: String,
        /// Keeps this refusal out of older formats.
        since: Only<7>,
    },
    /// See [`MAX_FLOATING`].
    #[error(
        "containers on this host may have {MAX_FLOATING} floating addresses of that network, the maximum: remove one"
    )]
    TooManyFloating(Only<7>),
    /// The command was computed for an earlier version of the state.
    #[error("the cluster state has changed in the meantime: try again")]
    StateChanged(Only<8>),
    /// A range of published ports ends beyond the last port.
    #[error("a range of published ports can't go beyond 65535: give a shorter one")]
    PortRange(Only<8>),
    /// A port to remove is not published.
    #[error(
        "service '{service}' does not publish {port}: name a whole port or range that 'overlay-dp service inspect {service}' shows"
    )]
    NotPublished {
        /// The service's name.
        service: String,
        /// What was to be removed.
        port: PortSelector,
        /// Keeps this refusal out of older formats.
        since: Only<8>,
    },
    /// Options of a health check were given for a service without one.
    #[error("service '{0}' has no health check: add --check tcp:PORT or --check http:PORT/PATH")]
    NoCheck(String, Only<8>),
    /// A network has too many hosts to switch it to encryption.
    #[error(
        "network '{network}' spans more than {most} hosts, and encryption needs a connection between each two of them: move its containers to smaller networks"
    )]
    TooLargeToEncrypt {
        /// The network's name.
        network: String,
        /// The largest number of hosts.
        most: u32,
        /// Keeps this refusal out of older formats.
        since: Only<8>,
    },
    /// A relay is given by something else than an address or a name.
    #[error(
        "'{0}' is not an IP address or a DNS name: give a manager's public one, without a port"
    )]
    RelayName(String, Only<8>),
    /// See [`NatTraversal::MAX_RELAYS`].
    #[error(
        "there can be {} relay addresses: a DNS name may stand for several",
        NatTraversal::MAX_RELAYS
    )]
    TooManyRelays(Only<8>),
    /// The relays' UDP port is one that hosts use already.
    #[error("UDP port {0} can't be used, or the cluster uses it already: choose another one")]
    RelayPort(u16, Only<8>),
    /// NAT traversal is in use.
    #[error("host {0} is behind NAT, and would be cut off: remove such hosts first")]
    BehindNat(String, Only<8>),
    /// No relay would be left.
    #[error(
        "all managers would be behind NAT, so no host could call one: promote a host that the others reach, or give a manager's public address to 'overlay-dp cluster nat-traversal on --relay'"
    )]
    NoRelay(Only<8>),
    /// See [`LimitedToken::MAX`](super::LimitedToken::MAX).
    #[error(
        "there are {} valid tokens, the maximum: remove some with 'overlay-dp token rm'",
        super::LimitedToken::MAX
    )]
    TooManyTokens(Only<8>),
    /// No token has that id. The text isn't repeated, because it may be a token itself.
    #[error("there is no such token: see 'overlay-dp token ls'")]
    NoToken(Only<8>),
    /// The token's time is over.
    #[error("the token has expired: make another with 'overlay-dp token create' on a manager")]
    TokenExpired(Only<8>),
    /// The token has admitted all its hosts.
    #[error("the token is used up: make another with 'overlay-dp token create' on a manager")]
    TokenUsedUp(Only<8>),
    /// The step doesn't follow the last one.
    #[error(
        "another rotation of the CA is under way: run this command again when that one has ended"
    )]
    OtherRotation(Only<8>),
    /// The network with this name doesn't belong to Docker Swarm.
    #[error("'{0}' is not a network of Docker Swarm")]
    NotSwarm(String, Only<9>),
    /// See [`SwarmService::MAX_ADDRESSES`].
    #[error(
        "a service can have {} networks, and a port as many addresses: use fewer, or a prefix",
        SwarmService::MAX_ADDRESSES
    )]
    TooManyServiceAddresses(Only<9>),
    /// The network with this name denies by default.
    #[error(
        "'{0}' denies by default, and audit mode would open it: if you mean that, run 'overlay-dp policy default {0} allow' first"
    )]
    AuditWouldOpen(String, Only<9>),
    /// See [`MAX_NETWORKS`]. The policies of this many removed networks wait.
    #[error(
        "there are already {MAX_NETWORKS} networks, the maximum, including {0} removed ones whose policies wait: remove those with 'overlay-dp policy rm' and 'overlay-dp policy default NETWORK allow'"
    )]
    TooManyWaiting(u32, Only<12>),
}

impl Refusal {
    /// The refusal for an address that endpoints of `network` can't have.
    pub(crate) fn address(ip: IpAddr, network: &Network) -> Refusal {
        let subnets = network.subnets().map(|subnet| subnet.subnet.to_string());
        Refusal::Address {
            ip,
            network: network.name.clone(),
            subnets: subnets.collect::<Vec<_>>().join(", "),
        }
    }
}
