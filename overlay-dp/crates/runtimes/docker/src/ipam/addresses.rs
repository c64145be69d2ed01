//! Addresses that the IPAM driver gives Docker, from this host's leases.

use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_agent::{AddressRequest, refuse_swarm};
use overlay_core::model::Network;

use crate::ipam::Ipam;
use crate::ipam::pools::{subnet_of, subnets};
use crate::records::{HeldAddress, Records};
use crate::wire::{ADDRESS_TYPE, GATEWAY, PoolRequest};

impl Ipam {
    /// Returns an address with its prefix length.
    pub(crate) async fn request_address(&self, ask: PoolRequest) -> Result<String> {
        let subnet = subnet_of(&ask.pool_id)?;
        let wanted = match ask.address.as_str() {
            "" => None,
            text => Some(
                text.parse::<IpAddr>()
                    .with_context(|| format!("--ip {text}"))?,
            ),
        };
        let options = ask.options.unwrap_or_default();
        let is_gateway = options
            .get(ADDRESS_TYPE)
            .is_some_and(|kind| kind == GATEWAY);
        let network = match self.network_with(subnet) {
            Some(network) => Some(network),
            None => self.make_again(subnet).await?,
        };
        let ip = match network {
            None => self.before_network(&ask.pool_id, subnet, wanted, is_gateway)?,
            Some(network) => {
                refuse_swarm(&network)?;
                let family = network.subnets().find(|family| family.subnet == subnet);
                let gateway = family.context("a network has its subnet")?.gateway;
                match (is_gateway, wanted) {
                    (false, Some(ip)) if ip == gateway => {
                        bail!("{ip} is the gateway of '{}'", network.name)
                    }
                    (false, Some(ip)) if !self.has_network(&network) => {
                        // This is an `--aux-address`, which no container may get. If another host
                        // has it, perhaps because it has reserved it as well, no container here can
                        // get it anyway.
                        self.reserve(&network, ip).await;
                        ip
                    }
                    (false, wanted) => self.take(&network, subnet.is_ipv4(), wanted).await?,
                    (true, Some(ip)) if ip != gateway => bail!(
                        "the gateway of '{}' is {gateway}, not {ip}: omit --gateway",
                        network.name
                    ),
                    (true, _) => gateway,
                }
            }
        };
        Ok(IpNetwork::new(ip, subnet.prefix())?.to_string())
    }

    pub(crate) fn release_address(&self, ask: &PoolRequest) -> Result<()> {
        let subnet = subnet_of(&ask.pool_id)?;
        let ip: IpAddr = ask
            .address
            .parse()
            .context("Docker asked to release an invalid address")?;
        let Some(network) = self.network_with(subnet) else {
            return self.store.update(|records| {
                if let Some(pool) = records.pools.get_mut(&ask.pool_id) {
                    pool.reserved.retain(|reserved| *reserved != ip);
                }
            });
        };
        match network.offset_of(ip) {
            Some(offset) => self.release(&network, offset, ip.is_ipv4()),
            None => Ok(()),
        }
    }

    /// Notes that Docker has released an address. The offset is returned when Docker has neither
    /// its IPv4 nor its IPv6 address.
    pub(crate) fn release(&self, network: &Network, offset: u32, v4: bool) -> Result<()> {
        let gone = self.store.update(|records| {
            let held = records.held.get_mut(&network.name)?;
            let entry = held.get_mut(&offset)?;
            *entry.half(v4) = false;
            if entry.v4 || entry.v6 {
                return None;
            }
            let key = entry.key();
            held.remove(&offset);
            if held.is_empty() {
                records.held.remove(&network.name);
            }
            Some(key)
        })?;
        if let Some(key) = gone {
            self.agent.addresses.give_back(network.vni, &key);
        }
        Ok(())
    }

    /// Takes an address for Docker. If Docker has just got the address of the other family for an
    /// endpoint, this is the one with the same offset.
    pub(crate) async fn take(
        &self,
        network: &Network,
        v4: bool,
        wanted: Option<IpAddr>,
    ) -> Result<IpAddr> {
        let wanted_offset = wanted.and_then(|ip| network.offset_of(ip));
        if let Some(ip) = wanted {
            ensure!(
                wanted_offset.is_some(),
                "{ip} is not in {}",
                subnets(network)
            );
        }
        let other_half = self.store.update(|records| {
            let found = other_half(records, network, v4, wanted_offset);
            if let Some(offset) = found
                && let Some(entry) = records.held_mut(network, offset)
            {
                *entry.half(v4) = true;
            }
            found
        })?;
        if let Some(offset) = other_half {
            return address(network, offset, v4);
        }
        let serial = self.store.update(|records| {
            records.count += 1;
            records.count
        })?;
        let mut held = HeldAddress {
            serial,
            ..HeldAddress::default()
        };
        *held.half(v4) = true;
        let key = held.key();
        let wish = AddressRequest {
            network: network.clone(),
            name: key.clone(),
            ip: wanted,
            mac: None,
            last: false,
        };
        let given = self.agent.addresses.take_assigned(wish).await?;
        let noted = (|| {
            let offset = given.ips.iter().find_map(|ip| network.offset_of(*ip));
            let offset = offset.context("the assigned address is outside the network's subnets")?;
            let ip = address(network, offset, v4)?;
            held.mac = Some(given.mac).filter(|mac| *mac != network.mac_at(offset));
            self.store.update(|records| {
                let of_network = records.held.entry(network.name.clone()).or_default();
                of_network.insert(offset, held);
            })?;
            Ok(ip)
        })();
        if noted.is_err() {
            self.agent.addresses.give_back(network.vni, &key);
        }
        noted
    }

    /// Docker requests gateways and reserved addresses before it creates the network.
    fn before_network(
        &self,
        pool_id: &str,
        subnet: IpNetwork,
        wanted: Option<IpAddr>,
        is_gateway: bool,
    ) -> Result<IpAddr> {
        self.store.change(|records| {
            let pool = records
                .pools
                .get_mut(pool_id)
                .with_context(|| unknown_pool(subnet))?;
            let inside = |ip: &IpAddr| subnet.contains(*ip) && *ip != subnet.network();
            match (is_gateway, wanted) {
                (_, Some(ip)) if !inside(&ip) => bail!("{ip} is not an address of {subnet}"),
                (true, wanted) => {
                    let gateway = wanted.map_or_else(|| first_of(subnet), Ok)?;
                    pool.gateway = Some(gateway);
                    Ok(gateway)
                }
                (false, Some(ip)) => {
                    if !pool.reserved.contains(&ip) {
                        pool.reserved.push(ip);
                    }
                    Ok(ip)
                }
                (false, None) => bail!("{}", unknown_pool(subnet)),
            }
        })
    }
}

/// Finds an offset of which Docker only has the address of the other family, and that no endpoint
/// uses yet. It must be the newest, because Docker creates a network's endpoints one by one.
fn other_half(records: &Records, network: &Network, v4: bool, wanted: Option<u32>) -> Option<u32> {
    let held = records.held.get(&network.name)?;
    let open = held.iter().filter(|(offset, held)| {
        let has_only_other_family = held.v4 != v4 && held.v6 == v4;
        has_only_other_family
            && wanted.is_none_or(|wanted| wanted == **offset)
            && records.endpoint_at(network, **offset).is_none()
    });
    let (offset, _) = open.max_by_key(|(_, held)| held.serial)?;
    Some(*offset)
}

fn address(network: &Network, offset: u32, v4: bool) -> Result<IpAddr> {
    let mut both = network.address_at(offset).into_iter();
    both.find(|ip| ip.is_ipv4() == v4)
        .context("the network has no addresses of that family")
}

fn first_of(subnet: IpNetwork) -> Result<IpAddr> {
    subnet
        .iter()
        .nth(1)
        .context("the subnet has only one address")
}

fn unknown_pool(subnet: IpNetwork) -> String {
    format!(
        "this agent does not know address pool {subnet}: remove the network from Docker, and \
         create it again"
    )
}
