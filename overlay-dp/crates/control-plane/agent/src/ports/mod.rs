//! This host's ports: attaches and removes them, and announces their endpoints to the cluster.

mod aliases;
mod attach;
mod checksums;
mod configs;
mod displaced;
mod docker;
mod mtu;
mod names;
mod pods;
mod prefixes;
mod reclaim;
mod resolv_conf;
mod shapers;
mod spec;
mod takeover;
mod verify;
mod veth;
mod xdp_offloads;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Result, bail};
use overlay_cluster::{Cluster, Event};
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Endpoint, Network, Vni};
use overlay_host::{HostEvent, Netlink};
use tokio::sync::mpsc;

pub use attach::{Attached, Attacher, NewPort, PortRequest, stopping};
use checksums::Checksums;
pub use docker::{DockerName, SwarmTask};
use names::PortNames;
pub use resolv_conf::{remove_of as remove_resolv_conf, search_domains};
pub use spec::{Attach, Placement};
pub use verify::{Inspector, check_port};

use crate::addresses::Addresses;
use crate::desired::{Trigger, health_check};
use crate::local::{Change, ContainerPort, LocalState, Lookup, Saved, Store};
use crate::options::Options;
use overlay_dataplane::Datapath;
use overlay_host::is_gone;

/// The number of attaches that may wait for the event loop. Further ones wait to be queued.
const QUEUE: usize = 64;

/// The ports, and the journal that they share with static entries.
pub struct Ports {
    store: Store,
    attacher: Arc<Attacher>,
    requests: mpsc::Receiver<PortRequest>,
    checksums: Checksums,
    /// The position among the ports at which [`Ports::restore_xdp_offloads`] continues.
    offload_cursor: usize,
    /// Whether all ports have a queue for each CPU, for XDP on the uplink.
    has_queues: bool,
    /// The ports that have changed since [`Ports::take_triggers`].
    changed: BTreeSet<Trigger>,
    /// Endpoints that couldn't be announced after a restart, because the cluster state still lacks
    /// their network or address.
    unannounced: Vec<Endpoint>,
    /// Whether addresses that are in use here may be leased to other hosts.
    may_have_duplicates: bool,
    reclaimer: reclaim::Reclaimer,
}

impl Ports {
    /// Starts with the ports in `store`, which carry traffic after [`Ports::take_over`].
    pub fn new(
        store: Store,
        options: &Options,
        (cluster, addresses): (&Cluster, &Arc<Addresses>),
        host: &Netlink,
        datapath: &Datapath,
    ) -> Ports {
        let (sender, requests) = mpsc::channel(QUEUE);
        let attacher = Attacher {
            cluster: cluster.clone(),
            addresses: Arc::clone(addresses),
            host: host.clone(),
            tables: Arc::clone(datapath.tables()),
            owner: options.instance.owner(),
            resolv_conf: options.resolv_conf.clone(),
            names: PortNames::default(),
            offload: AtomicBool::new(!datapath.ports_use_xdp()),
            pods: Default::default(),
            pod_range: Default::default(),
            configs: Default::default(),
            requests: sender,
        };
        for port in store.ports() {
            attacher.names.set_attached(&port.local.port, true);
        }
        Ports {
            store,
            attacher: Arc::new(attacher),
            requests,
            checksums: Checksums::new(datapath.ports_use_xdp()),
            offload_cursor: 0,
            has_queues: false,
            changed: BTreeSet::new(),
            unannounced: Vec::new(),
            may_have_duplicates: true,
            reclaimer: reclaim::Reclaimer::default(),
        }
    }

    /// The ports and static entries.
    pub fn state(&self) -> &LocalState {
        &self.store
    }

    /// The pipeline that attaches endpoints.
    pub fn attacher(&self) -> &Arc<Attacher> {
        &self.attacher
    }

    /// Waits for the pipeline's next request.
    pub async fn next_request(&mut self) -> Option<PortRequest> {
        self.requests.recv().await
    }

    /// Fails the attaches in progress and all later ones, and waits until they have cleaned up.
    pub async fn close(&mut self) {
        self.requests.close();
        while self.requests.recv().await.is_some() {}
        self.attacher.settle().await;
    }

    /// The ports that were added, changed or removed since the last call.
    pub fn take_triggers(&mut self) -> BTreeSet<Trigger> {
        std::mem::take(&mut self.changed)
    }

    /// Changes the ports or static entries, and follows the networks that then have any.
    pub fn save(&mut self, changes: Vec<Change>) -> Saved {
        for change in &changes {
            let port = match change {
                Change::Port(port) => Some(&**port),
                Change::PortGone(name) => self.store.port(name),
                Change::Uplink(_) | Change::Static(_) | Change::StaticGone(..) => None,
            };
            if let Some(port) = port {
                let is_attached = matches!(change, Change::Port(_));
                let names = &self.attacher.names;
                names.set_attached(&port.local.port, is_attached);
                let trigger = Trigger::Port(port.ifindex(), port.endpoint.vni);
                self.changed.insert(trigger);
            }
        }
        let networks = self.store.networks().len();
        let saved = self.store.change(changes);
        // No call both adds and removes networks.
        if self.store.networks().len() != networks {
            self.follow_networks();
        }
        saved
    }

    /// Completes a new port's record, and checks it against the other ports.
    ///
    /// # Errors
    /// Returns an error if it conflicts with one.
    pub fn admit(&self, port: &mut ContainerPort) -> Result<()> {
        let find = |key: Option<Lookup>| key.and_then(|key| self.store.find(&key).next());
        if let Some(path) = &port.resolv_conf
            && let Some(other) = find(Some(Lookup::ResolvConf(path.clone())))
        {
            bail!(
                "{} is already written for container '{}': a network namespace uses the DNS server \
                 of one network",
                path.display(),
                other.endpoint.name
            );
        }
        if let Some(other) = find(port.docker.clone().map(Lookup::Docker)) {
            bail!("the endpoint already has port {}", other.local.port);
        }
        // podman and CNI runtimes ask for a container's published ports on each of its networks.
        // Only the first one gets them.
        if let Some(attachment) = &port.local.attachment {
            for other in self.store.find(&Lookup::RuntimeId(attachment.id.clone())) {
                port.publish.retain(|it| !other.publish.contains(it));
            }
        }
        port.endpoint.unready = port.is_starting || self.is_checked(&port.endpoint);
        self.copy_service_labels(port);
        Ok(())
    }

    /// Makes a new port carry traffic, and announces its endpoint.
    ///
    /// # Errors
    /// Returns an error if that fails. The port's interface is gone then.
    pub async fn plug(&mut self, new: &NewPort, datapath: &mut Datapath) -> Result<Saved> {
        let port = &new.port;
        self.record_namespace(port, datapath).await;
        let mut plug = || {
            // The event about an interface that went before its port was known has been ignored.
            if !is_alive(port) {
                bail!("the container is gone");
            }
            self.correct_offloads(new, datapath)?;
            datapath.attach_port(&port.in_datapath())?;
            Ok(self.attacher.cluster.publish(port.endpoint.clone())?)
        };
        if let Err(error) = plug() {
            self.unplug(port, datapath).await;
            return Err(error);
        }
        // The cluster sends no event for our own endpoints, whose names may displace others.
        if let Some(pods) = self.pods() {
            pods.look();
        }
        Ok(self.save(vec![Change::Port(Box::new(port.clone()))]))
    }

    /// Records whether a task passes its health check, and announces that.
    pub fn set_ready(&mut self, ifindex: u32, ready: bool, datapath: &Datapath) {
        let port = self.store.port_at(ifindex);
        let Some(mut port) = port.filter(|port| port.endpoint.unready == ready).cloned() else {
            return;
        };
        if self.has_external_readiness(&port.endpoint) {
            // No check makes a task ready that Swarm has taken out of its service.
            if ready && !port.awaits_check {
                return;
            }
            port.awaits_check = !ready;
        }
        port.endpoint.unready = !ready;
        let name = port.endpoint.name.clone();
        tracing::info!(container = %name, ready, "task health changed");
        if let Err(error) = self.update(port, datapath) {
            tracing::error!(container = %name, "can't announce whether it is healthy: {error:#}");
        }
    }

    /// Makes a task ready if nothing checks it any more.
    pub fn reset_health(&mut self, port: &ContainerPort, datapath: &Datapath) {
        let is_waiting =
            port.awaits_check || !(port.is_starting || self.has_external_readiness(&port.endpoint));
        if port.endpoint.unready && is_waiting && !self.has_check(&port.endpoint) {
            self.set_ready(port.ifindex(), true, datapath);
        }
    }

    /// Replaces the record of an attached port, and announces what has changed of its endpoint.
    ///
    /// # Errors
    /// Returns an error if the tables or the cluster reject the endpoint.
    pub fn update(&mut self, port: ContainerPort, datapath: &Datapath) -> Result<Saved> {
        let before = self.store.port(&port.local.port);
        let has_other_options = before.is_some_and(|before| before.options() != port.options());
        let before = before.map(|before| before.endpoint.clone());
        let saved = self.save(vec![Change::Port(Box::new(port.clone()))]);
        if let Some(before) = before.filter(|before| *before != port.endpoint) {
            datapath.set_port(&port.in_datapath())?;
            let cluster = &self.attacher.cluster;
            if before.name != port.endpoint.name {
                // The old name goes first, so that the address never belongs to two endpoints.
                cluster.withdraw(before.vni, &before.name);
            }
            cluster.publish(port.endpoint)?;
        } else if has_other_options {
            datapath.set_port(&port.in_datapath())?;
        }
        Ok(saved)
    }

    /// Removes ports, and releases their addresses.
    pub async fn remove(&mut self, ports: &[ContainerPort], datapath: &mut Datapath) -> Saved {
        let saved = self.remove_quietly(ports, datapath).await;
        for port in ports {
            tracing::info!(container = %port.endpoint.name, "container detached");
        }
        saved
    }

    /// Removes the port with an ifindex, if there is one.
    pub async fn remove_at(&mut self, ifindex: u32, datapath: &mut Datapath) {
        if let Some(port) = self.store.port_at(ifindex).cloned() {
            self.remove(&[port], datapath).await;
        }
    }

    /// Removes all ports at once, and returns them.
    pub async fn remove_all(&mut self, datapath: &mut Datapath) -> Vec<ContainerPort> {
        let ports: Vec<ContainerPort> = self.store.ports().cloned().collect();
        datapath.disable_ports(ports.iter().map(ContainerPort::ifindex));
        let alive = ports.iter().filter(|port| is_alive(port));
        let alive: Vec<u32> = alive.map(ContainerPort::ifindex).collect();
        let Attacher { host, owner, .. } = &*self.attacher;
        if let Err(error) = host.delete_links(&alive, owner).await {
            tracing::error!(%error, "can't delete the ports");
        }
        for port in &ports {
            self.clean_up(port, datapath);
            tracing::info!(container = %port.endpoint.name, "container detached");
        }
        self.forget(&ports);
        ports
    }

    /// Handles an event of the cluster.
    pub async fn on_cluster(&mut self, event: &Event, datapath: &mut Datapath) {
        if let Some(pods) = self.pods() {
            pods.look();
        }
        match event {
            Event::NetworkAdded(network) => self.on_network(network.vni, false, datapath).await,
            Event::NetworkRemoved(network) => self.on_network(network.vni, true, datapath).await,
            Event::EndpointUp { .. } | Event::EndpointChanged { .. } => {
                self.detach_duplicates(datapath).await;
            }
            _ => {}
        }
    }

    /// Removes the ports whose interface is gone, and with it their container.
    pub async fn on_host(&mut self, event: &HostEvent, datapath: &mut Datapath) {
        let gone: Vec<ContainerPort> = match event {
            HostEvent::LinkGone { ifindex, .. } => {
                self.store.port_at(*ifindex).into_iter().cloned().collect()
            }
            // Docker moves the other end into its container later. The port then gets its carrier.
            HostEvent::LinkChanged {
                ifindex,
                link_netnsid,
                ..
            } if self.store.port_at(*ifindex).is_some() => {
                return datapath.set_namespace(*ifindex, *link_netnsid);
            }
            HostEvent::Shaper => return self.adopt_shapers(datapath).await,
            HostEvent::Overrun => {
                self.adopt_shapers(datapath).await;
                for port in self.store.ports().filter(|port| port.docker.is_some()) {
                    self.record_namespace(port, datapath).await;
                }
                let ports = self.store.ports();
                ports.filter(|port| !is_alive(port)).cloned().collect()
            }
            _ => return,
        };
        for port in gone {
            tracing::info!(
                container = %port.endpoint.name, netns = %port.local.netns,
                "the container is gone"
            );
            self.remove(&[port], datapath).await;
        }
    }

    /// Looks for dead connections if a container runs out of room for new ones.
    pub fn reclaim_connections(&mut self, datapath: &Datapath) {
        if let Err(error) = self.reclaimer.poll(datapath.bpf(), &self.store) {
            tracing::warn!("can't look for dead connections: {error:#}");
        }
    }

    /// Lets the programs find the sockets behind a port.
    async fn record_namespace(&self, port: &ContainerPort, datapath: &mut Datapath) {
        match self.attacher.host.link_by_index(port.ifindex()).await {
            Ok(Some(link)) => datapath.set_namespace(link.index, link.link_netnsid),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(port = %port.local.port, %error, "can't find its namespace")
            }
        }
    }

    async fn remove_quietly(&mut self, ports: &[ContainerPort], datapath: &mut Datapath) -> Saved {
        for port in ports {
            self.unplug(port, datapath).await;
        }
        let saved = self.forget(ports);
        // A container's default route may have gone with its port. If so, it gets one through
        // another of its networks.
        for port in ports {
            let netns = Lookup::Netns(port.local.netns.clone());
            if let Some(other) = self.store.find(&netns).next()
                && let Err(error) = self.attacher.restore(other).await
            {
                tracing::debug!(container = %other.endpoint.name, "its routes: {error:#}");
            }
        }
        saved
    }

    /// Removes a port from the data path and the kernel.
    async fn unplug(&self, port: &ContainerPort, datapath: &mut Datapath) {
        datapath.disable_ports([port.ifindex()]);
        if let Err(error) = self.attacher.host.delete_link(&port.local.port).await {
            tracing::error!(port = %port.local.port, %error, "can't delete a port");
        }
        self.clean_up(port, datapath);
    }

    /// Removes what is left of a port once its interface is gone.
    fn clean_up(&self, port: &ContainerPort, datapath: &mut Datapath) {
        datapath.detach_port(&port.in_datapath());
        self.attacher.forget_pod(port.ifindex());
    }

    /// Removes the records of ports, withdraws their endpoints, and releases their addresses.
    fn forget(&mut self, ports: &[ContainerPort]) -> Saved {
        let attacher = Arc::clone(&self.attacher);
        for port in ports {
            // An attach that is about to write the file sees this, and removes it again.
            attacher.names.set_attached(&port.local.port, false);
            resolv_conf::remove_of(port);
            let Endpoint { vni, name, .. } = &port.endpoint;
            attacher.cluster.withdraw(*vni, name);
        }
        let names = ports.iter().map(|port| port.local.port.clone());
        let saved = self.save(names.map(Change::PortGone).collect());
        // Docker releases the addresses of its containers itself.
        for port in ports.iter().filter(|port| port.docker.is_none()) {
            let Endpoint { vni, name, .. } = &port.endpoint;
            attacher.addresses.give_back(*vni, name);
            attacher
                .addresses
                .free_floating(*vni, &port.local.allow_ips);
        }
        saved
    }

    /// Subscribes to the endpoints of the networks with a port or a static entry, and to no others.
    fn follow_networks(&self) {
        let networks: BTreeSet<Vni> = self.store.networks().collect();
        self.attacher.cluster.set_interest(networks);
    }

    /// Whether an endpoint has to pass its service's health check first, or wait for Swarm.
    fn is_checked(&self, endpoint: &Endpoint) -> bool {
        self.has_external_readiness(endpoint) || self.has_check(endpoint)
    }

    /// Whether an endpoint is a task whose orchestrator says when it is ready.
    fn has_external_readiness(&self, endpoint: &Endpoint) -> bool {
        let is_external = |state: &ClusterState| {
            state
                .network(endpoint.vni)
                .is_some_and(Network::has_external_readiness)
        };
        endpoint.service.is_some() && self.attacher.cluster.state(is_external)
    }

    fn has_check(&self, endpoint: &Endpoint) -> bool {
        let cluster = &self.attacher.cluster;
        cluster.state(|state| health_check(state, endpoint).is_some())
    }
}

/// Whether a port's interface still exists.
fn is_alive(port: &ContainerPort) -> bool {
    !is_gone(port.ifindex(), &port.local.port)
}
