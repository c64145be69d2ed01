//! Checks the endpoints that hosts announce.

use std::net::IpAddr;

use super::ClusterState;
use crate::model::{Endpoint, HostId, MacAddr, ModelError, Network, Vni, check_name};

/// Why a host can't have an endpoint that it has announced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordFault {
    /// The endpoint's name, an alias, or the name of its service or stack is invalid.
    #[error(transparent)]
    Name(#[from] ModelError),
    /// The host is not a member of the cluster.
    #[error("host {0} is not a member")]
    NoHost(HostId),
    /// There is no network with this VNI.
    #[error("there is no network with VNI {0}")]
    NoVni(Vni),
    /// The network with this VNI is not the one that the endpoint was attached to.
    #[error("VNI {0} belongs to another network")]
    OtherNetwork(Vni),
    /// The endpoint must have one or two addresses, at most one of each family, and may have one
    /// link-local address.
    #[error("it needs one address per family, and at most one link-local address")]
    Addresses,
    /// The address is not in the network's subnets.
    #[error("{0} is not an address for an endpoint of the network")]
    Address(IpAddr),
    /// The IPv4 and the IPv6 address have different offsets.
    #[error("its addresses have different offsets in their subnets")]
    Offsets,
    /// The address is leased to another host, or to none.
    #[error("{ip} is not leased to host {host}")]
    NotGranted {
        /// The endpoint's address.
        ip: IpAddr,
        /// The host that has announced it.
        host: HostId,
    },
    /// The link-local address is not derived from the endpoint's MAC.
    #[error("link-local {0} does not match its MAC address")]
    LinkLocal(IpAddr),
    /// The MAC is neither derived from the endpoint's address nor claimed by the host. Or it is the
    /// gateway's.
    #[error("MAC address {0} neither matches its address nor is leased")]
    Mac(MacAddr),
    /// There are too many aliases.
    #[error("more than {MAX_ALIASES} aliases")]
    Aliases,
}

/// The maximum number of an endpoint's aliases. Every host on the network stores them.
pub const MAX_ALIASES: usize = 64;

impl ClusterState {
    /// The network that an endpoint was attached to.
    ///
    /// # Errors
    /// Fails if that network no longer exists, even if another one has its VNI.
    pub fn network_of(&self, endpoint: &Endpoint) -> Result<&Network, RecordFault> {
        let vni = endpoint.vni;
        let pool = self.pools.get(&vni).ok_or(RecordFault::NoVni(vni))?;
        match endpoint.network_id {
            Some(id) if id != pool.id => Err(RecordFault::OtherNetwork(vni)),
            _ => Ok(&pool.network),
        }
    }

    /// Checks whether `host` may have this endpoint.
    ///
    /// # Errors
    /// Returns what is wrong with the endpoint.
    pub fn check(&self, host: HostId, endpoint: &Endpoint) -> Result<(), RecordFault> {
        if endpoint.aliases.len() > MAX_ALIASES {
            return Err(RecordFault::Aliases);
        }
        check_name(&endpoint.name)?;
        let names = endpoint.aliases.iter().chain(&endpoint.service);
        for name in names.chain(endpoint.stack.name()) {
            check_name(name)?;
        }
        self.check_addresses(host, endpoint)
    }

    /// The part of [`ClusterState::check`] that concerns the endpoint's network, MAC and addresses.
    ///
    /// # Errors
    /// Returns what is wrong with these.
    pub fn check_addresses(&self, host: HostId, endpoint: &Endpoint) -> Result<(), RecordFault> {
        let addresses = routable(endpoint)?;
        if self.host(host).is_none() {
            return Err(RecordFault::NoHost(host));
        }
        let vni = endpoint.vni;
        let network = self.network_of(endpoint)?;
        let is_assigned =
            network.has_external_ipam() && endpoint.assigned.is_some() && !endpoint.router;

        let mut offsets = addresses.iter().map(|ip| {
            let offset = network.offset_of(*ip).ok_or(RecordFault::Address(*ip))?;
            let needs_no_lease =
                is_assigned && self.is_usable(vni, offset) && !network.is_swarm_router(offset);
            if needs_no_lease || self.owner(vni, offset) == Some(host) {
                Ok(offset)
            } else {
                Err(RecordFault::NotGranted { ip: *ip, host })
            }
        });
        let offset = match offsets.next() {
            Some(offset) => offset?,
            // A router in Swarm's network only has its MAC.
            None => match network.offset_of_endpoint(endpoint) {
                Some(offset) if self.owner(vni, offset) == Some(host) => offset,
                Some(_) => return Err(RecordFault::Mac(endpoint.mac)),
                None => return Err(RecordFault::Addresses),
            },
        };
        for other in offsets {
            if other? != offset {
                return Err(RecordFault::Offsets);
            }
        }

        let mac = endpoint.mac;
        let alternative = network.offset_of_alternative_mac(mac);
        let is_derived = mac == network.mac_at(offset) || alternative == Some(offset);
        // The alternatives of an address go with its lease, so no other host may claim them.
        let owner = alternative.and_then(|offset| self.owner(vni, offset));
        let claimed = self.claim(vni, mac).is_some_and(|claim| claim.host == host)
            && owner.is_none_or(|owner| owner == host);
        if mac == network.gateway_mac() || !(is_derived || claimed) {
            return Err(RecordFault::Mac(mac));
        }
        Ok(())
    }
}

/// Returns the endpoint's addresses without the link-local one, which must match the MAC.
fn routable(endpoint: &Endpoint) -> Result<Vec<IpAddr>, RecordFault> {
    // Whether there already was an address of each kind: IPv4, IPv6, link-local.
    let mut seen = [false; 3];
    let mut of_network = Vec::new();
    for ip in &endpoint.ips {
        let kind = match ip {
            IpAddr::V4(_) => 0,
            IpAddr::V6(ip) if ip.is_unicast_link_local() => 2,
            IpAddr::V6(_) => 1,
        };
        if std::mem::replace(&mut seen[kind], true) {
            return Err(RecordFault::Addresses);
        }
        if kind < 2 {
            of_network.push(*ip);
        } else if *ip != IpAddr::V6(endpoint.mac.link_local()) {
            return Err(RecordFault::LinkLocal(*ip));
        }
    }
    if of_network.is_empty() && !endpoint.router {
        return Err(RecordFault::Addresses);
    }
    Ok(of_network)
}
