//! Networks, and what belongs to them: services, policies and leased addresses.

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::{
    LeaseRequest, NetworkSpec, OffsetRange, PolicySpec, Reply, ServiceSpec, ServiceUpdate, Version,
};
use overlay_core::format::Only;
use overlay_core::model::{Encryption, Ingress, MacAddr, Network, Service, Vni};
use overlay_core::policy::{DefaultAction, Policy};

use super::Cluster;
use crate::control::unexpected_response;
use crate::error::Error;
use crate::transport::wire::Request;

impl Cluster {
    /// Sets whether all new networks are encrypted.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, if a host runs an older version, or if the
    /// managers don't answer.
    pub async fn set_encrypt_all(&self, on: bool) -> Result<(), Error> {
        self.submit(Request::EncryptAll(on, Only)).await
    }

    /// All networks.
    pub fn networks(&self) -> Vec<Network> {
        self.state(|state| state.networks().cloned().collect())
    }

    /// Finds a network by its name. If it isn't known here, this first asks a manager for the
    /// current cluster state: it may just have been created on another host.
    ///
    /// # Errors
    /// Returns an error if the network isn't known here and no manager answers.
    pub async fn network(&self, name: &str) -> Result<Option<Network>, Error> {
        let find = || self.state(|state| state.network_named(name).cloned());
        if find().is_none() {
            self.refresh().await?;
        }
        Ok(find())
    }

    /// Creates a network. [`Cluster::state`] includes it when this returns. `avoid` lists this
    /// host's routes, which the network's subnets must not overlap.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn network_create(
        &self,
        spec: NetworkSpec,
        avoid: Vec<IpNetwork>,
    ) -> Result<Network, Error> {
        let request = Request::NetworkCreate { spec, avoid };
        match self.change(request).await? {
            Reply::Network(network) => Ok(network),
            _ => Err(unexpected_response()),
        }
    }

    /// Removes a network in which no host has leased addresses.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn network_remove(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        self.submit(Request::NetworkRemove { name }).await
    }

    /// Removes a network of Swarm, and thereby detaches the containers that are still on it.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer.
    pub async fn network_evict(&self, network: &Network) -> Result<(), Error> {
        self.submit(Request::NetworkEvict(network.vni, network.id(), Only))
            .await
    }

    /// Makes a network available in every host's container engine, including those of hosts that
    /// join later.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn network_everywhere(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        self.submit(Request::NetworkEverywhere { name }).await
    }

    /// Takes a network one step towards `to`, unless it is that far already.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn network_switch(&self, name: &str, to: Encryption) -> Result<(), Error> {
        let (name, since) = (name.to_owned(), Only);
        let request = Request::NetworkSwitch { name, to, since };
        self.submit(request).await
    }

    /// Creates a service. [`Cluster::state`] includes it when this returns. With `leave`, the
    /// address in `spec` may be one that is leased to this host, which then passes it to the
    /// service.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn service_create(&self, spec: ServiceSpec, leave: bool) -> Result<Service, Error> {
        match self.change(Request::ServiceCreate { spec, leave }).await? {
            Reply::Service(service) => Ok(service),
            _ => Err(unexpected_response()),
        }
    }

    /// Changes a service. [`Cluster::state`] includes the result when this returns.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn service_update(
        &self,
        name: &str,
        update: ServiceUpdate,
    ) -> Result<Service, Error> {
        let request = Request::ServiceUpdate {
            name: name.to_owned(),
            update,
            since: Only,
        };
        match self.change(request).await? {
            Reply::Service(service) => Ok(service),
            _ => Err(unexpected_response()),
        }
    }

    /// Creates or replaces the copy of a service of Docker Swarm.
    ///
    /// # Errors
    /// Returns an error if a host runs an older version, or if the managers refuse or don't answer.
    pub async fn swarm_service_set(&self, service: Service) -> Result<(), Error> {
        self.submit(Request::SwarmServiceSet(service, Only)).await
    }

    /// Sets who serves the published ports of a network of Docker Swarm.
    ///
    /// # Errors
    /// Same as [`Cluster::swarm_service_set`].
    pub async fn network_ingress(&self, name: &str, to: Ingress) -> Result<(), Error> {
        self.submit(Request::NetworkIngress(name.to_owned(), to, Only))
            .await
    }

    /// Removes a service. Its tasks keep running.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn service_remove(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        self.submit(Request::ServiceRemove { name }).await
    }

    /// Adds a policy. [`Cluster::state`] includes it when this returns.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn policy_add(&self, spec: PolicySpec) -> Result<Policy, Error> {
        match self.change(Request::PolicyAdd { spec }).await? {
            Reply::Policy(policy) => Ok(policy),
            _ => Err(unexpected_response()),
        }
    }

    /// Removes a policy.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn policy_remove(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        self.submit(Request::PolicyRemove { name }).await
    }

    /// Sets what happens to the traffic of a network that no policy matches.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn policy_default(&self, network: &str, action: DefaultAction) -> Result<(), Error> {
        let (network, deny) = (network.to_owned(), action == DefaultAction::Deny);
        let request = match action {
            DefaultAction::Audit => Request::PolicyAudit(network, Only),
            _ => Request::PolicyDefault { network, deny },
        };
        self.submit(request).await
    }

    /// Requests addresses or a MAC address for this host. [`Cluster::state`] includes what was
    /// granted when this returns.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn grant(&self, vni: Vni, want: LeaseRequest) -> Result<Vec<OffsetRange>, Error> {
        match self.change(Request::Grant { vni, want }).await? {
            Reply::Granted(ranges) => Ok(ranges),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns addresses and MAC addresses to the managers. `seen` is the version of the cluster
    /// state on which the caller's decision was based. Anything granted to this host after that
    /// stays, because another container may have it already.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn give_back(
        &self,
        vni: Vni,
        ranges: Vec<OffsetRange>,
        macs: Vec<MacAddr>,
        seen: Version,
    ) -> Result<(), Error> {
        let request = Request::Return {
            vni,
            ranges,
            macs,
            seen,
        };
        self.submit(request).await
    }

    /// Stops waiting for addresses that could not be granted.
    ///
    /// # Errors
    /// Returns an error if the managers refuse or don't answer.
    pub async fn unwant(&self, vni: Vni) -> Result<(), Error> {
        self.submit(Request::Unwant { vni }).await
    }
}
