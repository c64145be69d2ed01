//! Records endpoints as Docker creates, joins and removes them, and tells the [model](crate::model).

pub mod floating;
mod forget;
pub mod publish;
pub mod revive;

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_agent::AgentHandle;
use overlay_core::model::{AllowedIp, MacAddr, Network};

use crate::client::Client;
use crate::endpoints::floating::allowed;
use crate::endpoints::publish::needs_docker;
use crate::ipam::Ipam;
use crate::lifecycle::Lifecycle;
use crate::model::{Attachment, Input};
use crate::options::IFNAME_OPTION;
use crate::records::{DockerEndpoint, Store};
use crate::wire::short;
use crate::wire::{EndpointRequest, Interface, InterfaceName, JoinResponse, StaticRoute};

/// All of IPv6. With a default route, Docker would send the published ports to this driver.
const IPV6_HALVES: [&str; 2] = ["::/1", "8000::/1"];

/// The records of Docker's endpoints, with their addresses and published ports.
pub struct Endpoints {
    pub agent: AgentHandle,
    pub store: Arc<Store>,
    pub client: Arc<Client>,
    pub ipam: Arc<Ipam>,
    pub lifecycle: Arc<Lifecycle>,
}

impl Endpoints {
    /// The record of the endpoint with Docker's `id`.
    pub(crate) fn record(&self, id: &str) -> Result<DockerEndpoint> {
        let record = self
            .store
            .read(|records| records.endpoints.get(id).cloned());
        record.with_context(|| format!("no endpoint {}", short(id)))
    }

    /// Changes the record of the endpoint with Docker's `id`, if there is one.
    fn update_record(&self, id: &str, update: impl FnOnce(&mut DockerEndpoint)) -> Result<()> {
        self.store.update(|records| {
            if let Some(record) = records.endpoints.get_mut(id) {
                update(record);
            }
        })
    }

    /// Tells the model that an endpoint exists.
    pub(crate) fn submit_created(&self, id: &str, record: &DockerEndpoint) {
        let attachment = Attachment {
            network: record.network.clone(),
            ips: record.ips.clone(),
            is_swarm: self.store.read(|records| records.is_swarm(record)),
        };
        self.lifecycle
            .submit(Input::Created(id.to_owned(), attachment));
    }

    pub(crate) async fn create_endpoint(&self, ask: EndpointRequest) -> Result<Interface> {
        let network = self.network_of(&ask.network_id).await?;
        ensure!(!ask.endpoint_id.is_empty(), "the endpoint has no id");
        let (allow_ips, allow_prefixes) = AllowedIp::split(&allowed(&ask)?);
        let options = ask.options.as_ref();
        let ifname =
            options.and_then(|options| Some(options.get(IFNAME_OPTION)?.as_str()?.to_owned()));
        let wanted = ask.interface.unwrap_or_default();
        let given = [&wanted.address, &wanted.address_ipv6];
        let given = given.into_iter().filter(|text| !text.is_empty());
        let ips = given
            .map(|text| address(text))
            .collect::<Result<Vec<_>>>()?;
        let (offset, default_mac) = self.held_address(&network, &ips)?;
        let mac: MacAddr = match wanted.mac_address.as_str() {
            "" => default_mac,
            text => text.parse()?,
        };
        ensure!(
            mac.is_unicast(),
            "{mac} is a multicast or all-zero MAC address: use a unicast address"
        );
        let assigned = network
            .is_swarm()
            .then(|| self.agent.cluster.assignment_time(network.vni, ips[0]));
        let endpoint = DockerEndpoint {
            network: ask.network_id,
            ips,
            mac,
            sandbox: None,
            publish: Vec::new(),
            bridged: false,
            allow_ips,
            allow_prefixes,
            network_id: Some(network.id()),
            assigned,
            ifname,
        };
        let before = self.store.read(|records| {
            let before = records.endpoints.get(&ask.endpoint_id).cloned();
            (before, records.endpoint_at(&network, offset).cloned())
        });
        match before {
            (Some(before), _) if (&before.ips, before.mac) == (&endpoint.ips, endpoint.mac) => {}
            (Some(_), _) => bail!("endpoint {} already exists", short(&ask.endpoint_id)),
            (None, Some(other)) => bail!(
                "{} is already used by another endpoint: {}",
                endpoint.ips[0],
                other.mac
            ),
            (None, None) => {
                if mac != default_mac {
                    self.take_mac(&network, offset, mac).await?;
                }
                let floating = self
                    .agent
                    .addresses
                    .take_floating(&network, &endpoint.allow_ips);
                floating.await?;
                let added = self.store.update(|records| {
                    let id = ask.endpoint_id.clone();
                    records.endpoints.insert(id, endpoint.clone());
                });
                if added.is_err() {
                    self.free_floating(&endpoint).await;
                }
                added?;
                self.submit_created(&ask.endpoint_id, &endpoint);
            }
        }
        Ok(Interface {
            mac_address: match wanted.mac_address.is_empty() {
                true => mac.to_string(),
                false => String::new(),
            },
            ..Interface::default()
        })
    }

    /// The offset that the addresses share, and the MAC that goes with it. They must have been assigned by this
    /// driver's IPAM.
    fn held_address(&self, network: &Network, ips: &[IpAddr]) -> Result<(u32, MacAddr)> {
        let mut offsets = ips.iter().map(|ip| {
            let offset = network.offset_of(*ip);
            offset.with_context(|| format!("{ip} is not an address of '{}'", network.name))
        });
        let first = offsets.next().context("the endpoint has no address")??;
        for other in offsets {
            ensure!(
                other? == first,
                "a container's IPv4 and IPv6 addresses must have the same offset in '{}': with \
                 --ip, {}; or omit one",
                network.name,
                network
                    .address_at(first)
                    .get(1)
                    .map_or("omit --ip6".to_owned(), |ip| format!("--ip6 {ip}")),
            );
        }
        let mac = self.store.read(|records| {
            let held = records.held.get(&network.name)?.get(&first)?;
            Some(held.mac.unwrap_or(network.mac_at(first)))
        });
        let mac =
            mac.with_context(|| format!("{} was not assigned by this driver's IPAM", ips[0]))?;
        Ok((first, mac))
    }

    async fn take_mac(&self, network: &Network, offset: u32, mac: MacAddr) -> Result<()> {
        let key = self.store.read(|records| {
            let held = records.held.get(&network.name)?.get(&offset)?;
            Some(held.key())
        });
        let key = key.context("its address was not assigned by this driver's IPAM")?;
        self.agent.addresses.take_mac(network, &key, mac).await?;
        self.store.update(|records| {
            if let Some(held) = records.held_mut(network, offset) {
                held.mac = Some(mac);
            }
        })
    }

    pub(crate) async fn join(&self, ask: EndpointRequest) -> Result<JoinResponse> {
        let network = self.network_of(&ask.network_id).await?;
        let (endpoint, internal) = self.store.read(|records| {
            let endpoint = records.endpoints.get(&ask.endpoint_id).cloned();
            let of = records.networks.get(&ask.network_id);
            let internal = network.internal || of.is_some_and(|of| of.internal);
            (endpoint, internal)
        });
        let mut endpoint = endpoint
            .filter(|endpoint| endpoint.network == ask.network_id)
            .with_context(|| format!("no endpoint {}", short(&ask.endpoint_id)))?;
        endpoint.check_network(&network)?;
        endpoint.bridged = !internal && (network.is_swarm() || needs_docker(&ask)?);
        endpoint.sandbox = Some(ask.sandbox_key.as_str().into());
        // Docker sends the ports again after this.
        endpoint.publish.clear();
        self.update_record(&ask.endpoint_id, |record| record.clone_from(&endpoint))?;
        self.lifecycle
            .join(ask.endpoint_id.clone(), endpoint.bridged)
            .await?;
        let port = self.agent.docker_port(&ask.endpoint_id).await?;
        let port = port.context("the endpoint's interface has just been removed")?;
        let gateway = |v4: bool| {
            let has = endpoint.ips.iter().any(|ip| ip.is_ipv4() == v4);
            let gateway = network.gateways().find(|ip| ip.is_ipv4() == v4);
            gateway.filter(|_| has && !internal && !network.is_swarm())
        };
        let offered = |v4: bool| {
            let gateway = gateway(v4).filter(|_| !endpoint.bridged);
            gateway.map_or(String::new(), |ip| ip.to_string())
        };
        let routed = gateway(false).filter(|_| endpoint.bridged);
        Ok(JoinResponse {
            interface_name: InterfaceName {
                src_name: port.local.ifname,
                dst_prefix: "eth".to_owned(),
                dst_name: endpoint.ifname.clone(),
            },
            gateway: offered(true),
            gateway_ipv6: offered(false),
            static_routes: routed.map_or(Vec::new(), |it| self.ipv6_routes(&endpoint, it)),
            disable_gateway_service: internal,
        })
    }

    /// Docker's gateway bridge has no IPv6, so that leaves through the container's first network that has it.
    fn ipv6_routes(&self, endpoint: &DockerEndpoint, gateway: IpAddr) -> Vec<StaticRoute> {
        let is_routed = self.store.read(|records| {
            let others = records
                .endpoints
                .values()
                .filter(|other| *other != endpoint);
            let mut siblings = others.filter(|other| other.sandbox == endpoint.sandbox);
            siblings.any(|other| other.bridged && other.ips.iter().any(IpAddr::is_ipv6))
        });
        let route = |destination| StaticRoute {
            destination,
            next_hop: gateway,
        };
        IPV6_HALVES
            .into_iter()
            .filter(|_| !is_routed)
            .map(route)
            .collect()
    }

    /// Docker moves the interface out of the container by itself. The port is removed with the
    /// endpoint.
    pub(crate) fn leave(&self, ask: &EndpointRequest) -> Result<()> {
        self.lifecycle.submit(Input::Left(ask.endpoint_id.clone()));
        self.update_record(&ask.endpoint_id, |record| record.sandbox = None)
    }

    pub(crate) async fn delete_endpoint(&self, id: &str) -> Result<()> {
        // This comes first, so that the model removes a port whose creation is under way.
        self.lifecycle.submit(Input::Deleted(id.to_owned()));
        let detached = self.agent.detach_docker(id).await;
        let gone =
            detached.and_then(|()| self.store.update(|records| records.endpoints.remove(id)));
        if let Ok(record) = self.record(id) {
            // Docker doesn't repeat a deletion that has failed, but the model does.
            self.submit_created(id, &record);
        }
        let gone = gone?;
        if let Some(endpoint) = gone {
            self.free_floating(&endpoint).await;
        }
        Ok(())
    }

    /// Returns the cluster's network for the id of a Docker network.
    pub(crate) async fn network_of(&self, id: &str) -> Result<Network> {
        let name = self
            .store
            .read(|records| records.networks.get(id).map(|network| network.name.clone()));
        let name = name.with_context(|| {
            format!(
                "this agent does not know network {}: remove it from Docker, and create it again",
                short(id)
            )
        })?;
        let network = self.agent.cluster.network(&name).await?;
        network.with_context(|| format!("the cluster no longer has a network '{name}'"))
    }
}

pub(crate) fn address(text: &str) -> Result<IpAddr> {
    let network: IpNetwork = text
        .parse()
        .with_context(|| format!("'{text}' is not an address"))?;
    Ok(network.ip())
}
