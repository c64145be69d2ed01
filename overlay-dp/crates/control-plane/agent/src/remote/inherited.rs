//! Reads endpoints back from the BPF maps, for when their journal is lost.
//!
//! The maps have all that forwarding and services need, but no names. Those become
//! [placeholders](placeholder), which policies by name treat as possibly denied and never allowed.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use overlay_common::layout::{FdbEntry, FdbKey};
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Endpoint, MacAddr, Vni, ip_addr, placeholder};
use overlay_core::policy::identity;
use overlay_dataplane::tables::MapContents;

/// A service in the maps: its network's VNI, and its [`identity`].
type ServiceKey = (u32, u32);

/// The contents of the maps, indexed by MAC and by service.
pub struct Reader<'a> {
    state: &'a ClusterState,
    /// Sorted as in an [`Endpoint`]: IPv4 first, link-local IPv6 last.
    addresses: HashMap<FdbKey, Vec<IpAddr>>,
    names: HashMap<ServiceKey, &'a str>,
    vips: HashMap<ServiceKey, FdbKey>,
    with_slots: HashSet<FdbKey>,
}

impl<'a> Reader<'a> {
    /// The services' names come from the cluster state, and from the `known` endpoints.
    pub fn new(maps: &MapContents, state: &'a ClusterState, known: &'a [Endpoint]) -> Reader<'a> {
        let mut addresses: HashMap<FdbKey, Vec<IpAddr>> = HashMap::new();
        for (key, entry) in &maps.neighbours {
            let ips = addresses.entry(FdbKey::new(key.vni(), entry.mac));
            let ip = ip_addr(&key.ip());
            ips.or_default().push(ip);
        }
        for ips in addresses.values_mut() {
            ips.sort_by_key(|ip| {
                (
                    matches!(ip, IpAddr::V6(it) if it.is_unicast_link_local()),
                    *ip,
                )
            });
        }
        let of_tasks = known.iter();
        let of_tasks = of_tasks.filter_map(|it| Some((it.vni, it.service.as_deref()?)));
        let agreed = state.services().map(|it| (it.vni, it.name.as_str()));
        let names = of_tasks.chain(agreed);
        let vips = maps.fdb.iter().filter(|(_, entry)| entry.is_service());
        let slots = maps.slots.iter();
        Reader {
            state,
            addresses,
            names: names
                .map(|(vni, name)| ((vni.get(), identity(name)), name))
                .collect(),
            vips: vips
                .map(|(key, entry)| ((key.vni(), entry.identity()), *key))
                .collect(),
            with_slots: slots
                .map(|(key, peer)| FdbKey::new(key.vni(), peer.mac))
                .collect(),
        }
    }

    /// The endpoint that an FDB entry leads to. `None` if its network or its addresses are unknown.
    pub fn endpoint(&self, key: &FdbKey, entry: &FdbEntry) -> Option<Endpoint> {
        let network = self.state.network(Vni::new(key.vni())?)?;
        let ips = self.addresses.get(key)?.clone();
        let service = (key.vni(), entry.identity());
        let name = || match self.names.get(&service) {
            Some(name) => (*name).to_owned(),
            None => placeholder::for_service(entry.identity()),
        };
        let vip = self.vips.get(&service);
        let swarm_vip = vip.filter(|_| network.is_swarm());
        let first = *ips.first()?;
        let label = placeholder::for_endpoint(first);
        Some(Endpoint {
            ips,
            service: (entry.identity() != 0).then(name),
            router: entry.is_router(),
            unready: vip.is_some() && !self.with_slots.contains(key),
            network_id: Some(network.id()),
            swarm_vip: swarm_vip.and_then(|vip| self.addresses.get(vip)?.first().copied()),
            ..Endpoint::new(&label, network.vni, MacAddr(key.mac()), first)
        })
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::model::{Network, Stack};
    use overlay_dataplane::tables::{LocalVtep, Tables};

    use super::*;
    use crate::desired::tests::World;

    const FAR: [u8; 4] = [192, 0, 2, 2];
    const VIP: u32 = 9;

    fn endpoint(network: &Network, offset: u32, service: Option<&str>) -> Endpoint {
        Endpoint {
            name: format!("c{offset}"),
            vni: network.vni,
            mac: network.mac_at(offset),
            ips: network.address_at(offset),
            aliases: Vec::new(),
            service: service.map(str::to_owned),
            router: false,
            unready: false,
            network_id: Some(network.id()),
            swarm_vip: service.map(|_| network.address_at(VIP)[0]),
            assigned: None,
            task_spec: None,
            stack: Stack::Unknown,
        }
    }

    /// The maps of a host with one port, where the service called `service` has a VIP.
    fn maps(network: &Network, service: &str, remote: &[Endpoint]) -> MapContents {
        let mut tables = Tables::new(LocalVtep {
            vtep: [192, 0, 2, 1].into(),
            data_port: 4789,
            esp_port: 4500,
            mtu: 1450,
            redirects: false,
        })
        .unwrap();
        tables.network_add(network.clone());
        tables.port_up(7, &endpoint(network, 2, None)).unwrap();
        tables.vtep_add(FAR.into()).unwrap();
        for endpoint in remote {
            tables.endpoint_up(FAR.into(), endpoint).unwrap();
        }
        let (mac, ips) = (network.mac_at(VIP), network.address_at(VIP));
        tables.service_set(network.vni, service, mac, &ips).unwrap();
        tables.snapshot()
    }

    #[test]
    fn inherited_endpoints_give_the_same_maps() {
        let mut world = World::new();
        let net = world.swarm_network("net");
        let mut remote = [
            endpoint(&net, 3, None),
            endpoint(&net, 4, None),
            endpoint(&net, 5, Some("web")),
            endpoint(&net, 6, Some("web")),
        ];
        remote[0].ips.push(net.mac_at(3).link_local().into());
        (remote[1].router, remote[3].unready) = (true, true);
        let before = maps(&net, "web", &remote);
        let inherit = |known: &[Endpoint]| {
            let reader = Reader::new(&before, world.state(), known);
            remote.each_ref().map(|it| {
                let key = FdbKey::new(it.vni.get(), it.mac.0);
                reader.endpoint(&key, &before.fdb[&key]).unwrap()
            })
        };

        let inherited = inherit(&[endpoint(&net, 7, Some("web"))]);
        let unnamed = remote.clone().map(|it| Endpoint {
            name: placeholder::for_endpoint(it.ips[0]),
            ..it
        });
        assert_eq!(inherited, unnamed);

        // No other task tells the service's name.
        let inherited = inherit(&[]);
        let service = inherited[2].service.as_deref().unwrap();
        assert!(placeholder::is_placeholder(service), "{service}");
        assert_eq!(maps(&net, service, &inherited), before);
    }
}
