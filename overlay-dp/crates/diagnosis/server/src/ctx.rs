//! What every handler of the API has, and what several of them need.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::sync::Arc;

use alphanumeric_sort::compare_str;
use anyhow::Result;
use futures_util::future::{OptionFuture, join_all};
use overlay_agent::{AgentHandle, ContainerPort};
use overlay_api::{ContainerInfo, Instance, LocalContainer, NetworkInfo};
use overlay_core::model::{Endpoint, HostId, Ingress, Network, Vni};
use overlay_docker::{Plugin, TaskCounts};

use super::findings::LastVerify;

/// Details that only this host knows about its containers, by network and name.
type LocalPorts = HashMap<(Vni, String), LocalContainer>;

/// What every handler has.
#[derive(Clone)]
pub(crate) struct Ctx {
    pub agent: AgentHandle,
    /// The plugin of this host's Docker, if it is enabled.
    pub docker: Option<Arc<Plugin>>,
    pub last_verify: Arc<LastVerify>,
    /// Where the agent has its socket and its files.
    pub instance: Arc<Instance>,
}

impl Deref for Ctx {
    type Target = AgentHandle;

    fn deref(&self) -> &AgentHandle {
        &self.agent
    }
}

impl Ctx {
    /// A host's name, or its id if it isn't known here.
    pub fn host_label(&self, host: HostId) -> String {
        self.cluster.state(|state| state.host_label(host))
    }

    /// On a manager of Swarm, the replicas of its services, by name.
    pub async fn task_counts(&self) -> BTreeMap<String, TaskCounts> {
        let counts = OptionFuture::from(self.docker.as_ref().map(|docker| docker.task_counts()));
        counts.await.flatten().unwrap_or_default()
    }

    /// A network's name, or its VNI if it isn't known here.
    pub fn network_name(&self, vni: Vni) -> String {
        let name = self.cluster.state(|it| Some(it.network(vni)?.name.clone()));
        name.unwrap_or_else(|| vni.to_string())
    }

    /// All containers of a network, with more details about this host's own.
    pub async fn containers_of(&self, network: &Network) -> Result<Vec<ContainerInfo>> {
        self.containers_in(std::slice::from_ref(network)).await
    }

    /// The same for several networks. Endpoints of networks without a container here must be asked for,
    /// which is done for all at once.
    pub async fn containers_in(&self, networks: &[Network]) -> Result<Vec<ContainerInfo>> {
        let ports = self.ports().await?.into_iter();
        let ports: LocalPorts = ports
            .map(|p| ((p.endpoint.vni, p.endpoint.name.clone()), p.shown()))
            .collect();
        let lists = networks
            .iter()
            .map(|network| self.containers_with(network, &ports));
        Ok(join_all(lists).await.concat())
    }

    async fn containers_with(&self, network: &Network, ports: &LocalPorts) -> Vec<ContainerInfo> {
        let me = self.cluster.me().id;
        let mut list: Vec<ContainerInfo> = self
            .cluster
            .look_up(network.vni)
            .await
            .into_iter()
            .filter(|(_, endpoint)| !endpoint.router)
            .map(|(host, endpoint)| {
                let local = match host == me {
                    true => ports.get(&(endpoint.vni, endpoint.name.clone())).cloned(),
                    false => None,
                };
                let name = self.host_label(host);
                let mut info = info(&endpoint, &network.name, host, name, local);
                info.ready &= endpoint.service.is_none() || !self.reachability.is_silent(host);
                info
            })
            .collect();
        list.sort_by(|a, b| compare_str(&a.name, &b.name));
        list
    }

    /// Describes ports of this host.
    pub fn infos_of(&self, ports: Vec<ContainerPort>) -> Vec<ContainerInfo> {
        ports.into_iter().map(|port| self.info_of(port)).collect()
    }

    /// Describes a port of this host.
    pub fn info_of(&self, port: ContainerPort) -> ContainerInfo {
        let (me, endpoint) = (self.cluster.me(), port.endpoint.clone());
        let network = self.network_name(endpoint.vni);
        info(&endpoint, &network, me.id, me.name, Some(port.shown()))
    }

    /// Who serves the published ports of a network of Swarm.
    pub fn ingress_of(&self, network: &Network) -> Option<Ingress> {
        let chosen = self.cluster.state(|state| state.ingress(network.vni));
        network
            .is_swarm()
            .then(|| chosen.unwrap_or(Ingress::Docker))
    }

    pub fn network_info(&self, network: Network) -> NetworkInfo {
        let mut endpoints = self.cluster.endpoints(network.vni);
        endpoints.retain(|(_, endpoint)| !endpoint.router);
        let me = self.cluster.me().id;
        let attached = endpoints.iter().any(|(host, _)| *host == me);
        NetworkInfo {
            warnings: Vec::new(),
            attached,
            multicast: network.multicast_mode(),
            multicast_by_size: network.multicast.is_none(),
            hosts: self.cluster.state(|f| f.participants(network.vni).len()),
            endpoints: attached.then_some(endpoints.len()),
            search: self.search_domains(&network.name),
            ingress: self.ingress_of(&network),
            switching: network.encryption().is_mixed(),
            name: network.name,
            vni: network.vni,
            subnet: network.subnet,
            gateway: network.gateway,
            ipv6: network.ipv6,
            internal: network.internal,
            encrypted: network.encrypted,
            labels: network.labels,
        }
    }
}

/// Describes an endpoint.
fn info(
    endpoint: &Endpoint,
    network: &str,
    host: HostId,
    host_name: String,
    local: Option<LocalContainer>,
) -> ContainerInfo {
    ContainerInfo {
        name: endpoint.name.clone(),
        ready: !endpoint.unready,
        refuses: Vec::new(),
        network: network.to_owned(),
        vni: endpoint.vni,
        ip: endpoint.ips.first().copied(),
        ips: endpoint.ips.clone(),
        aliases: endpoint.aliases.clone(),
        service: endpoint.service.clone(),
        mac: endpoint.mac,
        host,
        host_name,
        local,
        warning: None,
    }
}
