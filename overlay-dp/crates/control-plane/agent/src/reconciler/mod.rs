//! Makes the host match the [desired state](crate::desired).
//!
//! The reconciler fetches what has changed from the inputs' owners: the cluster state's history, the
//! ports, and the tables. It recomputes the objects that depend on that, and hands each difference
//! to the components that it concerns, after the cluster's events for the same change: see [`order`].

mod drift;
mod foreign;
mod order;
mod restore;

use std::collections::BTreeSet;

use overlay_api::Instance;
use overlay_api::findings::Code;
use overlay_cluster::{Cluster, Event};
use overlay_core::cluster_state::{ClusterState, Version};
use overlay_core::model::Network;
use overlay_host::Netlink;

use drift::{Additions, Drift};
pub use foreign::ExpectedConfig;
use order::EventBarrier;

use crate::desired::{Deltas, Desired, Inputs, Trigger};
use crate::disk::Disk;
use crate::dns::Dns;
use crate::egress::Egress;
use crate::encryption::Encryption;
use crate::fdb::Statics;
use crate::local::{ContainerPort, why_no_router};
use crate::monitor::Monitor;
use crate::options::Options;
use crate::policies::{self, Audit, DockerInterfaces, Domains, Pods, Policies};
use crate::ports::Ports;
use crate::remote::Remote;
use crate::report::Report;
use crate::services::Services;
use crate::underlay::Underlay;
use overlay_dataplane::Datapath;

/// The components that own this host's state.
pub struct Components {
    pub datapath: Datapath,
    pub ports: Ports,
    pub underlay: Underlay,
    pub remote: Remote,
    pub egress: Egress,
    pub services: Services,
    pub policies: Policies,
    pub interfaces: DockerInterfaces,
    pub domains: Domains,
    pub labels: policies::LabelUpdates,
    pub audit: Audit,
    /// `None` outside Kubernetes.
    pub pods: Option<Pods>,
    pub monitor: Monitor,
    pub dns: Dns,
    pub encryption: Encryption,
    pub disk: Disk,
}

/// The desired state, and the changes of inputs that it doesn't include yet.
pub struct Reconciler {
    cluster: Cluster,
    host: Netlink,
    /// See [`Inputs::connect`].
    connect: Vec<String>,
    /// See [`Inputs::is_swarm_node`].
    is_swarm_node: bool,
    /// See [`Inputs::released`].
    released: BTreeSet<String>,
    instance: Instance,
    desired: Desired,
    /// The version of the cluster state that `desired` includes.
    version: Version,
    triggers: BTreeSet<Trigger>,
    /// How often an input has changed.
    revision: u64,
    barrier: EventBarrier,
    drift: Drift,
    additions: Additions,
}

/// The cluster state is ahead of the events that the components have had. More are on their way.
pub struct EventsPending;

impl Components {
    /// The components that static entries concern.
    pub fn statics(&mut self) -> Statics<'_> {
        Statics {
            ports: &mut self.ports,
            underlay: &mut self.underlay,
            datapath: &self.datapath,
        }
    }
}

impl Reconciler {
    /// Applies what must be in effect before the last agent's ports are taken over. Routers wait for
    /// the first [`Reconciler::run`], because they need addresses that nobody uses.
    pub async fn start(
        options: &Options,
        cluster: &Cluster,
        host: &Netlink,
        released: BTreeSet<String>,
        parts: &mut Components,
    ) -> Reconciler {
        let mut this = Reconciler {
            cluster: cluster.clone(),
            host: host.clone(),
            connect: options.connect.clone(),
            // Docker may not be there to ask, and the ports of an earlier agent must stay open.
            is_swarm_node: cluster.state(|state| {
                let mut networks = parts.ports.state().networks();
                networks.any(|vni| state.network(vni).is_some_and(Network::is_swarm))
            }),
            released,
            instance: options.instance.clone(),
            desired: Desired::default(),
            version: Version::default(),
            triggers: BTreeSet::from([Trigger::All]),
            revision: 0,
            barrier: EventBarrier::default(),
            drift: Drift::default(),
            additions: Additions::default(),
        };
        let mut desired = Desired::default();
        let mut deltas = cluster.state(|state| {
            this.version = state.version();
            this.update(&mut desired, state, parts, &this.triggers)
        });
        parts.policies.load(&desired, &parts.datapath);
        this.apply_pod_rules(parts);
        deltas.policies.clear();
        deltas.routers.clear();
        desired.routers.clear();
        apply(&deltas, parts).await;
        parts.domains.apply(&parts.datapath);
        parts.labels.apply(&parts.domains, &parts.datapath);
        parts.domains.watch().mark_incomplete();
        this.desired = desired;
        // Another program may have changed the interfaces while no agent ran.
        this.suspect_all(parts);
        this.additions.suspect_all(tokio::time::Instant::now());
        this
    }

    /// Records an event of the cluster that the components have handled.
    pub fn on_cluster(&mut self, event: &Event) {
        self.barrier.on_event(event);
    }

    /// Applies all changes since the last call.
    ///
    /// # Errors
    /// Stops early if events have to be handled first. No change is lost.
    pub async fn run(&mut self, parts: &mut Components) -> Result<(), EventsPending> {
        // Applying a change may cause further ones, such as the removal of a router's port.
        while let Some(deltas) = self.next_deltas(parts).await? {
            apply(&deltas, parts).await;
        }
        self.apply_pod_rules(parts);
        parts.domains.apply(&parts.datapath);
        parts.labels.apply(&parts.domains, &parts.datapath);
        parts
            .interfaces
            .apply(&self.desired, &parts.datapath, &mut parts.egress);
        parts.datapath.flush();
        if let Some(tracker) = policies::track_older(&mut parts.datapath, parts.ports.state()) {
            parts.audit.on_tracking(tracker);
        }
        parts.policies.commit(&parts.domains);
        // Programs with another map layout would give the replies to the containers.
        let redirects = parts.pods.is_some() && !parts.datapath.bpf().has_late_hooks();
        let tables = parts.datapath.tables();
        parts.egress.commit(parts.ports.state(), tables, redirects);
        parts.domains.commit(&parts.egress);
        parts.encryption.reconcile(tables);
        Ok(())
    }

    fn apply_pod_rules(&mut self, parts: &mut Components) {
        if let Some(pods) = parts.pods.as_mut().and_then(Pods::take) {
            self.revision += 1;
            parts.egress.on_pods(&pods);
            let rules = pods.into_iter().map(|(ifindex, pod)| (ifindex, pod.rules));
            parts.datapath.set_port_rules(rules.collect());
        }
    }

    /// Reads the host's own subnets again, if they may have changed.
    pub async fn refresh_lans(&mut self, parts: &mut Components) {
        if parts.underlay.refresh_lans().await {
            self.triggers.insert(Trigger::Lans);
        }
    }

    /// The desired state, as far as it has been applied.
    pub fn desired(&self) -> &Desired {
        &self.desired
    }

    /// Sets [`Inputs::is_swarm_node`].
    pub fn set_swarm_node(&mut self, is: bool) {
        if std::mem::replace(&mut self.is_swarm_node, is) != is {
            self.triggers.insert(Trigger::All);
        }
    }

    /// Sets [`Inputs::released`].
    pub fn set_released(&mut self, ids: BTreeSet<String>) {
        for id in ids.difference(&self.released) {
            tracing::info!(
                id,
                "Swarm has removed a network: leaving its ports to Docker"
            );
        }
        if self.released != ids {
            self.released = ids;
            self.triggers.insert(Trigger::All);
        }
    }

    /// Differs from an earlier result if the desired state or the tables may have changed since.
    pub fn revision(&self, parts: &Components) -> (u64, u64) {
        (self.revision, parts.datapath.tables().read().version())
    }

    /// Computes the whole desired state anew, and compares the components with it.
    pub fn check(&self, parts: &Components, report: &mut Report) {
        let (mut desired, all) = (self.desired.clone(), BTreeSet::from([Trigger::All]));
        let update = |state: &ClusterState| self.update(&mut desired, state, parts, &all);
        let missed = self.cluster.state(update);
        let ports = missed.ports.iter().map(|it| format!("port {}", it.key));
        let services = missed.services.iter().map(|it| it.key.clone());
        let routers = missed.routers.iter().map(|it| format!("VNI {}", it.key));
        for subject in ports.chain(services).chain(routers) {
            report.add(Code::TableEntry, subject, "a change has not been applied");
        }
        parts.services.check(&desired, report);
        parts.policies.check(&desired, parts.ports.state(), report);
        policies::check_queries(
            &desired,
            &parts.datapath.tables().read(),
            &parts.dns,
            report,
        );
        parts.egress.check(report);
        parts.remote.check(report);
        self.check_connect(report);
    }

    /// Reports the networks for which `attach --connect` has no effect. They may have been created after the agent's
    /// start, so `attach` can't refuse them.
    fn check_connect(&self, report: &mut Report) {
        for name in &self.connect {
            let why = (self.cluster).state(|it| it.find_network(name).and_then(why_no_router));
            if let Some(why) = why {
                let problem = format!(
                    "hosts can't connect to this network, because {why}: remove it from 'attach --connect'"
                );
                report.add(Code::OptionIneffective, name, problem);
            }
        }
    }

    /// Corrects what [`Reconciler::check`] finds, and restores the interfaces on the host. `restored`
    /// are ports whose container's end has been restored.
    pub async fn repair(&mut self, restored: &[ContainerPort], parts: &mut Components) {
        self.triggers.insert(Trigger::All);
        // If events are pending, the trigger stays for the run that follows them.
        let _ = self.run(parts).await;
        parts.services.repair(&self.desired, &parts.datapath);
        parts.policies.repair(&self.desired);
        self.restore_all(parts).await;
        for port in restored {
            if let Some(port) = self.desired.ports.get(&port.ifindex()) {
                parts.egress.restore_routes(port).await;
            }
        }
        parts.egress.retry().await;
        parts.egress.firewall().check_now();
        parts.egress.sandboxes.retry(true);
    }

    /// Fetches the changes of the inputs. Returns `None` if there are none.
    async fn next_deltas(
        &mut self,
        parts: &mut Components,
    ) -> Result<Option<Deltas>, EventsPending> {
        let (state, update) = self.cluster.changes_since(self.version);
        self.triggers.extend(Trigger::of_update(&update));
        if !self.barrier.admits_state(&state, &self.triggers) {
            return Err(EventsPending);
        }
        let is_new = std::mem::replace(&mut self.version, state.version()) != state.version();
        let mut triggers = std::mem::take(&mut self.triggers);
        triggers.append(&mut parts.ports.take_triggers());
        while let Some((vni, name)) = parts.datapath.next_changed_service() {
            triggers.insert(Trigger::Backends(vni, name));
        }
        if triggers.is_empty() && !is_new {
            return Ok(None);
        }
        self.revision += 1;
        let mut desired = std::mem::take(&mut self.desired);
        let deltas = self.update(&mut desired, &state, parts, &triggers);
        self.desired = desired;
        drop(state);
        parts.ports.on_state(&update, &mut parts.datapath).await;
        Ok(Some(deltas))
    }

    fn update(
        &self,
        desired: &mut Desired,
        state: &ClusterState,
        parts: &Components,
        triggers: &BTreeSet<Trigger>,
    ) -> Deltas {
        let swarm_vips = |vni| {
            let tables = parts.datapath.tables().read();
            let all = tables.task_vips(vni).into_iter();
            all.map(|(health, name, vip)| (health, name.to_owned(), vip))
                .collect()
        };
        let inputs = Inputs {
            state,
            local: parts.ports.state(),
            lans: parts.underlay.lans(),
            connect: &self.connect,
            is_swarm_node: self.is_swarm_node,
            released: &self.released,
            backends: &|vni, name| parts.datapath.tables().read().backends(vni, name),
            task_specs: &|vni, name| parts.datapath.tables().read().task_specs(vni, name),
            swarm_vips: &swarm_vips,
        };
        desired.update(&inputs, triggers)
    }
}

/// Hands each change to the components that it concerns.
async fn apply(deltas: &Deltas, parts: &mut Components) {
    for delta in &deltas.ports {
        policies::apply_other_networks(delta, &parts.datapath);
        parts.labels.on_port(delta);
        parts.audit.on_port(delta, &parts.domains);
        parts.interfaces.on_port(delta);
        parts.dns.on_port(delta);
        parts.domains.on_port(delta);
        parts.services.on_port(delta);
        parts.egress.on_port(delta).await;
        if let Some(after) = &delta.after {
            parts.ports.reset_health(&after.port, &parts.datapath);
        }
    }
    for delta in &deltas.services {
        parts.services.on_service(delta, &parts.datapath);
        parts.dns.on_service(delta);
        parts.egress.on_service(delta, parts.ports.state());
    }
    for delta in &deltas.swarm_vips {
        parts.services.on_swarm_vips(delta, &parts.datapath);
    }
    for delta in &deltas.floating {
        let ips = delta.after.as_deref().unwrap_or_default();
        parts.datapath.set_floating(delta.key, ips);
    }
    for delta in &deltas.task_ports {
        parts.egress.on_task_ports(delta);
    }
    for delta in &deltas.routers {
        parts.dns.on_router(delta);
        parts.egress.on_router(delta);
        let Some(router) = &delta.after else { continue };
        let Some(port) = &router.port else { continue };
        let Components {
            ports, datapath, ..
        } = parts;
        if router.needed_by.is_none() {
            ports.remove_at(port.ifindex(), datapath).await;
        } else if router.ready_port().is_none()
            && let Err(error) = ports.set_aliases(port, &router.aliased, datapath).await
        {
            parts.egress.on_router_failure(delta.key, &error);
        }
    }
    for delta in &deltas.policies {
        parts.policies.on_policies(delta);
    }
}
