//! Networks, services, policies and static entries.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, anyhow};
use ipnetwork::IpNetwork;
use overlay_api::{FdbRow, Publish};
use overlay_cluster::Error;
use overlay_core::cluster_state::{NetworkSpec, Refusal, ServiceSpec};
use overlay_core::model::{Differences, MacAddr, Network, Protocol, Service, ServicePort, Vni};
use overlay_core::shell;
use overlay_dataplane::tables::StaticEntry;
use tokio::time::{Instant, sleep};

use super::AgentHandle;
use crate::addresses::AddressRequest;
use crate::egress::check_new_ports;
use crate::ports;
use crate::subnets::{self, Routes};

/// The pause between attempts to remove a network that is in use.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl AgentHandle {
    /// Creates a network with this host's default for encryption, and subnets that fit its routes.
    pub async fn create_network(&self, mut spec: NetworkSpec) -> Result<Network> {
        spec.encrypted |= self.encrypt_networks;
        subnets::create(&self.cluster, spec, &self.routes().await?).await
    }

    /// Removes a network. Retries for up to `timeout` while it is in use, because hosts whose last
    /// container has just gone are about to release their addresses.
    pub async fn remove_network(&self, name: &str, timeout: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.cluster.network_remove(name).await {
                Err(Error::Refused(Refusal::InUse { .. })) if Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// How a network differs from the one that [`AgentHandle::create_network`] would create.
    pub fn network_differences(&self, network: &Network, mut spec: NetworkSpec) -> Differences {
        spec.encrypted |= self.encrypt_networks;
        self.cluster
            .state(|state| state.network_differences(network, &spec))
    }

    /// Checks a subnet that the user has given against this host's routes.
    pub async fn check_subnet(&self, subnet: IpNetwork) -> Result<()> {
        Routes::read(Vec::new()).await?.check(subnet)
    }

    /// What new networks should keep clear of.
    pub async fn routes(&self) -> Result<Routes> {
        let mut reserved = self.reserved_subnets.lock().clone();
        reserved.extend(self.lans.all().await);
        Routes::read(reserved).await
    }

    /// Sets the subnets that another program on this host uses without routing them. New networks
    /// only overlap these if the user asks for that.
    pub fn reserve_subnets(&self, subnets: Vec<IpNetwork>) {
        *self.reserved_subnets.lock() = subnets;
    }

    /// Sets whether this host is a node of Docker Swarm, and so publishes the ports of its services.
    pub async fn set_swarm_node(&self, is: bool) -> Result<()> {
        self.addresses.set_swarm_node(is);
        self.call(move |agent| agent.reconciler.set_swarm_node(is))
            .await
    }

    /// The network with this name, ignoring case. Asks a manager if it isn't known here yet.
    pub async fn find_network(&self, name: &str) -> Result<Option<Network>> {
        let known = || self.cluster.state(|it| it.find_network(name).cloned());
        if known().is_none() {
            self.cluster.refresh().await?;
        }
        Ok(known())
    }

    /// Same as [`AgentHandle::find_network`], but it is an error if there is none.
    pub async fn network(&self, name: &str) -> Result<Network> {
        self.find_network(name).await?.ok_or_else(|| {
            anyhow!(
                "no network '{name}': see 'overlay-dp network ls', or create it with 'overlay-dp \
                 network create {}'",
                shell::quote(name)
            )
        })
    }

    /// The search domains of a network's containers.
    pub fn search_domains(&self, network: &str) -> Vec<String> {
        ports::search_domains(network, &self.resolv_conf)
    }

    /// Returns once the services and policies in this host's copy of the cluster state apply to its
    /// containers' ports.
    pub async fn sync(&self) -> Result<()> {
        self.call(|agent| agent.parts.policies.enforced())
            .await?
            .await;
        Ok(())
    }

    /// Creates a service, if this host can publish its ports.
    pub async fn create_service(&self, spec: ServiceSpec) -> Result<Service> {
        self.check_service_ports(&spec.name, &spec.publish).await?;
        match self.cluster.service_create(spec.clone(), false).await {
            Err(Error::Refused(Refusal::Exhausted { .. } | Refusal::Taken { .. })) => {
                self.create_service_from_lease(spec).await
            }
            done => Ok(done?),
        }
    }

    /// Creates a service at an address that may be leased to a host but unused. Takes the address as
    /// for a container, which makes hosts return unused leases, and then gives it to the service.
    async fn create_service_from_lease(&self, mut spec: ServiceSpec) -> Result<Service> {
        let network = self.network(&spec.network).await?;
        let vni = network.vni;
        // The blanks rule out a container's name, and the random number that of an earlier attempt.
        let name = format!("service {} {:x}", spec.name, rand::random::<u64>());
        let request = AddressRequest {
            network,
            name: name.clone(),
            ip: spec.ip,
            mac: None,
            last: false,
        };
        let assigned = self.addresses.take(request).await?;
        spec.ip = assigned.ips.first().copied();
        let created = self.cluster.service_create(spec, true).await;
        // Without a response, the managers may still give the address to the service later. So it stays
        // taken until this agent stops, and no container gets it.
        if matches!(created, Ok(_) | Err(Error::Refused(_))) {
            self.addresses.give_back(vni, &name);
        }
        Ok(created?)
    }

    /// Checks whether this host can publish these ports for a service, which need not exist yet.
    pub async fn check_service_ports(&self, service: &str, ports: &[ServicePort]) -> Result<()> {
        if let Some(port) = self.relay_port.lock().await.wanted() {
            let has_it = |it: &ServicePort| {
                it.protocol == Protocol::Tcp && Publish::from(*it).host_ports().contains(port)
            };
            anyhow::ensure!(
                !ports.iter().any(has_it),
                "this host relays on port {port}/tcp: free it with 'overlay-dp cluster nat-traversal listen 0'"
            );
        }
        let (service, ports) = (service.to_owned(), ports.to_vec());
        self.call(move |agent| {
            let (me, local) = (agent.cluster.me(), agent.parts.ports.state());
            agent
                .cluster
                .state(|it| check_new_ports(&service, &ports, &me, local, it))
        })
        .await?
    }

    /// Has the firewall check its rules now, because another program may have changed them.
    pub async fn check_firewall(&self) -> Result<()> {
        self.call(|it| it.parts.egress.firewall().check_now()).await
    }

    /// Adds a static entry, or replaces the one for its MAC. The row has a warning if its
    /// addresses could not be reserved.
    pub async fn add_static(&self, network: &Network, entry: StaticEntry) -> Result<FdbRow> {
        let this = self.clone();
        // In a task of its own, so that it completes even if the client disconnects.
        let row = tokio::spawn(async move { this.replace_static(entry).await }).await??;
        let warning = self.reserve_static_ips(network, &row.ips).await;
        Ok(FdbRow { warning, ..row })
    }

    /// Reserves an entry's addresses, so that containers don't get them. Like floating addresses, they
    /// may be reserved on several hosts, because each has its own entry. Returns what went wrong, if
    /// anything.
    async fn reserve_static_ips(&self, network: &Network, ips: &[IpAddr]) -> Option<String> {
        let is_assignable = |ip: &IpAddr| {
            let offset = network.offset_of(*ip);
            let is_usable = |offset| self.cluster.state(|it| it.is_usable(network.vni, offset));
            offset.is_some_and(is_usable)
        };
        let ips: Vec<IpAddr> = ips.iter().copied().filter(is_assignable).collect();
        let reserved = async {
            self.addresses.take_floating(network, &ips).await?;
            // After a restart, the agent keeps what the state on disk shows.
            anyhow::Ok(self.cluster.keep_state().await?)
        };
        let error = reserved.await.err()?;
        Some(format!("a container may get the same address: {error:#}"))
    }

    async fn replace_static(&self, entry: StaticEntry) -> Result<FdbRow> {
        let (vni, mac) = (entry.vni, entry.mac);
        let add = |entry| self.call_async(|it| Box::pin(it.parts.statics().add(entry)));
        let (row, before, saved) = add(entry).await??;
        if let Err(error) = saved.wait().await {
            match before {
                Some(before) => drop(add(before).await),
                None => drop(
                    self.call(move |it| it.parts.statics().remove(vni, mac))
                        .await,
                ),
            }
            return Err(error);
        }
        if let Some(before) = before {
            self.addresses.free_floating(vni, &before.ips);
        }
        Ok(row)
    }

    /// Removes a static entry, and releases its addresses.
    pub async fn remove_static(&self, vni: Vni, mac: MacAddr) -> Result<FdbRow> {
        let removed = self.call(move |agent| {
            let (row, saved) = agent.parts.statics().remove(vni, mac)?;
            agent.handle.addresses.free_floating(vni, &row.ips);
            anyhow::Ok((row, saved))
        });
        let (row, saved) = removed.await??;
        saved.wait().await?;
        Ok(row)
    }
}
