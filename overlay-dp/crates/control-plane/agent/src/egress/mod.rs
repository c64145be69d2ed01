//! Egress and published ports: the routers, the host's firewall, and the ports that are bound.
//!
//! Every host forwards traffic to a service's published ports to its tasks, wherever they run. A
//! task sees the client's own address. Its replies go back through the host that the client
//! connected to, because the task's host tracks which one that was.

mod bound;
mod conflicts;
mod firewall;
mod listeners;
mod reply_routes;
mod routers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture, join};
use overlay_api::findings::Code;
use overlay_api::{Instance, Publish};
use overlay_cluster::Cluster;
use overlay_common::layout::FdbKey;
use overlay_core::model::{SubnetAlias, Vni};
use overlay_host::Netlink;
use overlay_kubernetes::network_policy::Container;
use tokio::sync::oneshot;
use tokio::time::Instant;

use bound::BoundPorts;
pub use conflicts::{check_new_ports, is_tcp_published};
pub(crate) use firewall::withdraw;
pub use firewall::{Departure, Entry, has_changed_host, misrouted_reply, restore_host};
use firewall::{EgressInterface, Firewall, Owner, PortOptions, Rules, SandboxTables};
use reply_routes::ReplyRoutes;
pub use routers::CreateRouter;
use routers::{RouterState, Routers};

use crate::desired::{Backend, Delta, Port, Router, Service, TaskPorts};
use crate::filters::bridge::BridgeFilters;
use crate::filters::sandbox::SandboxFilter;
use crate::ifnames::router_ifname;
use crate::local::{ContainerPort, LocalState};
use crate::report::Report;
use crate::timer::wait_until;
use overlay_dataplane::SharedTables;

/// How long after a restart to wait for other hosts to announce their tasks.
const LEARNING_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether they have.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Completes with what is wrong with a network's egress, if anything.
pub type Readiness = BoxFuture<'static, Option<String>>;

/// Gets the readiness of a commit. With a network, it also waits for the router there.
type Waiter = (Option<Vni>, oneshot::Sender<Readiness>);

/// Traffic between networks and the rest of the world, through this host.
pub struct Egress {
    cluster: Cluster,
    routers: Routers,
    firewall: Firewall,
    bound: BoundPorts,
    reply_routes: ReplyRoutes,
    /// The tables in the namespaces of Docker's containers.
    pub sandboxes: SandboxTables,
    bridge_filters: BridgeFilters,
    /// The rules that pods and their rule sets have in the firewall.
    pods: BTreeMap<Owner, Rules>,
    /// The services with ports that this host can't publish, each with the reasons.
    blocked: BTreeMap<String, (Service, Vec<String>)>,
    /// Whether a port has been released since those were last tried.
    has_released: bool,
    /// Those who wait for the next commit.
    waiting: Vec<Waiter>,
    /// While the last agent's rules stay in place: until when at most, and the next check.
    learning: Option<(Instant, Instant)>,
}

impl Egress {
    /// Starts the firewall's task. What an earlier agent left stays until [`Egress::commit`].
    ///
    /// # Errors
    /// Returns an error if that agent's record of its changes can't be read.
    pub fn start(
        instance: &Instance,
        cluster: &Cluster,
        host: &Netlink,
        create_router: CreateRouter,
    ) -> Result<Egress> {
        let (firewall, now) = (
            Firewall::start(instance, cluster.me().data_port)?,
            Instant::now(),
        );
        Ok(Egress {
            cluster: cluster.clone(),
            routers: Routers::new(create_router),
            learning: firewall
                .took_over()
                .then_some((now + LEARNING_TIMEOUT, now)),
            firewall,
            bound: BoundPorts::new(cluster.me()),
            reply_routes: ReplyRoutes::new(cluster, host),
            sandboxes: SandboxTables::new(host),
            bridge_filters: BTreeMap::new(),
            pods: BTreeMap::new(),
            blocked: BTreeMap::new(),
            has_released: false,
            waiting: Vec::new(),
        })
    }

    /// The firewall.
    pub fn firewall(&self) -> &Firewall {
        &self.firewall
    }

    /// Binds the ports that a container is about to publish, in place of its earlier ones.
    ///
    /// # Errors
    /// Returns an error if one of them is taken. The container has none then.
    pub fn reserve(&mut self, port: &ContainerPort, local: &LocalState) -> Result<()> {
        let free = self
            .cluster
            .state(|it| conflicts::check_container(port, local, it));
        let reserved = free.and_then(|()| self.bound.bind_container(port));
        reserved.inspect_err(|_| self.release(port))
    }

    /// Undoes [`Egress::reserve`].
    pub fn release(&mut self, port: &ContainerPort) {
        self.bound.retain(&Owner::Port(port.ifindex()), &[]);
    }

    /// Applies the change of a container's port.
    pub async fn on_port(&mut self, delta: &Delta<u32, Port>) {
        let (owner, mut rules) = (Owner::Port(delta.key), Rules::default());
        let before = delta.before.as_ref().map(|it| &it.port.publish);
        self.has_released |= before.is_some_and(|before| !before.is_empty());
        match &delta.after {
            Some(Port {
                port,
                publish,
                host_ips,
                ..
            }) => {
                // This only does something for the ports of an earlier agent.
                if before.is_none()
                    && let Err(error) = self.bound.bind_container(port)
                {
                    tracing::warn!(container = %port.endpoint.name, "{error:#}");
                }
                rules.containers = host_ips.iter().map(|ip| (*ip, delta.key)).collect();
                for publish in publish {
                    let backend = |ip| Backend {
                        ip,
                        via: ip,
                        port: publish.port,
                        draining: false,
                    };
                    let backends = host_ips.iter().copied().map(backend).collect();
                    rules.published.push((publish.clone(), backends));
                }
            }
            None => {
                self.bound.retain(&owner, &[]);
                self.sandboxes.remove(delta.key);
            }
        }
        self.firewall.set(owner, rules);
        self.reply_routes.on_port(delta).await;
    }

    /// Sets the filters of all containers on Docker's gateway bridge.
    pub fn set_bridge_filters(&mut self, bridge_filters: BridgeFilters) {
        if self.bridge_filters != bridge_filters {
            self.bridge_filters.clone_from(&bridge_filters);
            let rules = Rules {
                bridge_filters,
                ..Rules::default()
            };
            self.firewall.set(Owner::Bridge, rules);
        }
    }

    /// Sets what is filtered inside a port's container.
    pub fn set_sandbox_filter(&mut self, port: &Port, filter: Option<SandboxFilter>) {
        let host_table = || next_commit(&mut self.waiting, None);
        self.sandboxes.set(port, filter, host_table);
    }

    /// Sets the rules of all pods, by the ifindex of their ports.
    pub fn on_pods(&mut self, pods: &BTreeMap<u32, Container>) {
        let mut parts: BTreeMap<Owner, Rules> = BTreeMap::new();
        for (ifindex, Container { ips, rules }) in pods {
            if !rules.is_empty() {
                let egress = rules.egress.as_ref().map(|set| set.id());
                let part = parts.entry(Owner::Pod(*ifindex)).or_default();
                part.pods = ips.iter().map(|ip| (*ip, egress)).collect();
            }
            if let Some(set) = &rules.egress {
                let part = parts.entry(Owner::RuleSet(set.id())).or_default();
                part.rule_sets.insert(set.id(), Arc::clone(set));
            }
        }
        for owner in self.pods.keys().filter(|it| !parts.contains_key(it)) {
            self.firewall.set(owner.clone(), Rules::default());
        }
        for (owner, rules) in &parts {
            if self.pods.get(owner) != Some(rules) {
                self.set_pod_rules(owner.clone(), rules.clone());
            }
        }
        self.pods = parts;
    }

    /// Sets a pod's rules, for the addresses under which the host sees the pod.
    fn set_pod_rules(&mut self, owner: Owner, mut rules: Rules) {
        for router in self
            .routers
            .needed()
            .values()
            .filter_map(Router::ready_port)
        {
            let on_host = |(ip, set)| (SubnetAlias::apply(&router.subnet_aliases, ip), set);
            rules.pods = rules.pods.into_iter().map(on_host).collect();
        }
        self.firewall.set(owner, rules);
    }

    /// Whether the policies of the pod behind a port need the firewall.
    pub fn filters_pod(&self, ifindex: u32) -> bool {
        self.pods.contains_key(&Owner::Pod(ifindex))
    }

    /// Turns the traces of [denied packets](Firewall::denied_packets) on or off.
    pub fn set_watched(&mut self, is_watched: bool) {
        let rules = Rules {
            is_watched,
            ..Rules::default()
        };
        self.firewall.set(Owner::Monitor, rules);
        self.sandboxes.set_watched(is_watched);
    }

    /// See [`Firewall::applied`]. Returns `None` while the last agent's rules stay in place.
    pub fn committed(&self) -> Option<Readiness> {
        self.learning
            .is_none()
            .then(|| self.firewall.applied().boxed())
    }

    /// Completes once the filters of these ports hold on the interfaces that Docker adds.
    pub fn enforced(&mut self, ports: &BTreeSet<u32>) -> Readiness {
        let is_bridged = self.bridge_filters.keys().any(|port| ports.contains(port));
        let on_host = OptionFuture::from(is_bridged.then(|| next_commit(&mut self.waiting, None)));
        let inside = self.sandboxes.enforced(|port| ports.contains(&port));
        async { on_host.await.flatten().or(inside.await) }.boxed()
    }

    /// See [`Firewall::policy_counts`]. This includes the tables inside containers.
    pub fn policy_counts(&self) -> impl Future<Output = [u64; 2]> + Send + use<> {
        let both = join(
            self.firewall.policy_counts(),
            self.sandboxes.policy_counts(),
        );
        both.map(|(host, inside)| [0, 1].map(|index| host[index].saturating_add(inside[index])))
    }

    /// Applies the change of a service.
    pub fn on_service(&mut self, delta: &Delta<String, Service>, local: &LocalState) {
        let [before, after] = [&delta.before, &delta.after].map(|it| Some(&it.as_ref()?.ports));
        self.has_released |= before.is_some() && before != after;
        self.publish(&delta.key, delta.after.as_ref(), local);
    }

    /// Applies the change of the ports of Swarm's tasks in a network.
    pub fn on_task_ports(&mut self, delta: &Delta<Vni, TaskPorts>) {
        let ports = delta.after.iter().flatten();
        let kept = ports
            .map(|(port, task)| ((*port).into(), vec![*task]))
            .collect();
        self.firewall.set(
            Owner::Tasks(delta.key),
            Rules {
                kept,
                ..Rules::default()
            },
        );
    }

    /// Applies the change of a router. Removing its port is left to the caller.
    pub fn on_router(&mut self, Delta { key, before, after }: &Delta<Vni, Router>) {
        self.routers.set(*key, after.as_ref());
        let interface = |router: &Router| {
            let network = router.needed_by.as_ref()?;
            let port = router.ready_port()?;
            let subnets = network.subnets().map(|family| family.subnet);
            Some(EgressInterface {
                ifname: router_ifname(*key),
                subnets: subnets
                    .filter(|subnet| port.routes_family_of(subnet.ip()))
                    .collect(),
                aliases: port.subnet_aliases.clone(),
                has_egress: network.is_routed_by_hosts(),
            })
        };
        let rules = Rules {
            routers: after.iter().filter_map(interface).collect(),
            ..Rules::default()
        };
        self.firewall.set(Owner::Router(*key), rules);
        if before
            .iter()
            .chain(after)
            .any(|router| !router.aliased.is_empty())
        {
            for (owner, rules) in self.pods.clone() {
                self.set_pod_rules(owner, rules);
            }
        }
    }

    /// Records that a router could not get its aliases.
    pub fn on_router_failure(&mut self, vni: Vni, error: &anyhow::Error) {
        self.routers.set_failed(vni, error);
    }

    /// The [`Router::conflict`] of a network.
    pub fn conflict(&self, vni: Vni) -> Option<String> {
        self.routers.needed().get(&vni)?.conflict.clone()
    }

    /// Has the firewall apply the changes since the last call. `redirects` says whether containers
    /// keep their addresses when kube-proxy redirects their connections.
    pub fn commit(&mut self, local: &LocalState, tables: &SharedTables, redirects: bool) {
        if std::mem::take(&mut self.has_released) {
            for (name, (service, _)) in std::mem::take(&mut self.blocked) {
                self.publish(&name, Some(&service), local);
            }
        }
        let now = Instant::now();
        if let Some((deadline, check)) = self.learning
            && now >= check
        {
            let is_over = now >= deadline || self.knows_tasks(tables);
            self.learning = (!is_over).then_some((deadline, now + POLL_INTERVAL));
        }
        if self.learning.is_none() {
            self.firewall.commit(redirects);
        }
        for (vni, waiter) in std::mem::take(&mut self.waiting) {
            let state = vni.map_or(RouterState::Unneeded, |vni| self.routers.state(vni));
            let filters = !self.bridge_filters.is_empty() || !self.pods.is_empty();
            if state == RouterState::Creating || (filters && self.learning.is_some()) {
                self.waiting.push((vni, waiter));
                continue;
            }
            let readiness = match state {
                RouterState::Unneeded if !filters => std::future::ready(None).boxed(),
                RouterState::Failed(why) => std::future::ready(Some(why.to_owned())).boxed(),
                _ => self.firewall.applied().boxed(),
            };
            let _ = waiter.send(readiness);
        }
    }

    /// Completes once the next commit is in effect, and a network has its router.
    pub fn readiness(&mut self, vni: Vni) -> Readiness {
        self.routers.ensure(vni);
        next_commit(&mut self.waiting, Some(vni))
    }

    /// Waits until a commit is due without any change. Cancel safe.
    pub async fn wait(&mut self) {
        let check = self.learning.map(|(_, check)| check);
        tokio::select! {
            () = self.routers.wait() => {}
            () = wait_until(check) => {}
        }
    }

    /// Tries again what has failed.
    pub async fn retry(&mut self) {
        self.has_released = true;
        self.routers.retry();
        self.sandboxes.retry(false);
        self.reply_routes.retry().await;
    }

    /// Adds the routes of a container again, which it has lost if its interface was down.
    pub async fn restore_routes(&mut self, port: &Port) {
        self.reply_routes.add(port).await;
    }

    /// Reports the missing routers, the services that this host can't publish, and programs that
    /// listen within a published range.
    pub fn check(&self, report: &mut Report) {
        let hidden = self.bound.hidden_listeners().unwrap_or_else(|error| {
            report.add(Code::PortBlocked, "published ports", format!("{error:#}"));
            Vec::new()
        });
        for (publish, listener) in hidden {
            let problem = format!(
                "a program of this host listens at {listener}, but containers get that traffic: \
                 move it to a port outside the range"
            );
            report.add(Code::PortBlocked, publish, problem);
        }
        for (name, (_, problems)) in &self.blocked {
            for problem in problems {
                report.add(
                    Code::PortBlocked,
                    name,
                    format!("not published on this host: {problem}"),
                );
            }
        }
        for router in self.routers.needed().values() {
            if let (Some(network), Some(conflict)) = (&router.needed_by, &router.conflict) {
                report.add(Code::NoEgress, &network.name, conflict);
            }
        }
        for (network, why) in self.routers.problems() {
            let problem = format!("no route out of this host: {why}");
            let is_transient = self.routers.state(network.vni) == RouterState::Creating;
            report.add_with(is_transient, Code::NoEgress, &network.name, problem);
        }
    }

    /// Stops the firewall's task, and leaves its rules in place.
    pub async fn stop(self) {
        self.firewall.stop().await;
    }

    /// Sets a service's rules, without the ports that this host can't publish.
    fn publish(&mut self, name: &str, service: Option<&Service>, local: &LocalState) {
        let (owner, mut rules) = (Owner::Service(name.to_owned()), Rules::default());
        let ports = service.iter().flat_map(|service| &service.ports);
        let ports: Vec<Publish> = ports.copied().map(Publish::from).collect();
        self.bound.retain(&owner, &ports);
        self.blocked.remove(name);
        if let Some(service) = service {
            rules
                .vips
                .extend(service.vip.iter().flat_map(|vip| &vip.ips));
            let mut problems = Vec::new();
            for (publish, backends) in ports.into_iter().zip(&service.backends) {
                let free = conflicts::check_service(&publish, local);
                let held = free.and_then(|()| match service.swarm {
                    // Docker binds the ports of Swarm's services itself.
                    Some(_) => Ok(()),
                    None => self.bound.bind(&owner, &publish, &service.gateways),
                });
                if let Err(error) = held {
                    problems.push(format!("{error:#}"));
                    continue;
                }
                let bind = service
                    .swarm
                    .as_ref()
                    .and_then(|it| it.bind.get(&publish.host_port));
                let options = PortOptions {
                    is_balanced: true,
                    is_sticky: service.is_sticky,
                    bind: bind.cloned(),
                };
                rules.port_options.insert(publish.clone(), options);
                rules.published.push((publish, backends.clone()));
            }
            if !problems.is_empty() {
                let blocked = (service.clone(), problems);
                self.blocked.insert(name.to_owned(), blocked);
            }
        }
        self.firewall.set(owner, rules);
    }

    /// Whether the tables have the tasks of all published services. After a restart, other hosts
    /// have to announce them first, and their events may still be queued.
    fn knows_tasks(&self, tables: &SharedTables) -> bool {
        let networks: BTreeSet<Vni> = self.cluster.state(|state| {
            let published = state.services().filter(|it| it.has_ports());
            published.map(|service| service.vni).collect()
        });
        let has_all_tasks = |vni: Vni| {
            let endpoints = self.cluster.endpoints(vni).into_iter();
            let mut tasks = endpoints.filter(|(_, endpoint)| endpoint.service.is_some());
            let (tables, vni) = (tables.read(), vni.get());
            // Without a port here, nothing is forwarded into the network.
            tables.network_entry(vni).is_none()
                || tasks.all(|(_, task)| tables.fdb_entry(&FdbKey::new(vni, task.mac.0)).is_some())
        };
        let is_known = |vni: Vni| self.cluster.incomplete(vni).is_empty() && has_all_tasks(vni);
        networks.into_iter().all(is_known)
    }
}

/// Adds a [`Waiter`], and returns what it gets.
fn next_commit(waiting: &mut Vec<Waiter>, vni: Option<Vni>) -> Readiness {
    let (waiter, readiness) = oneshot::channel();
    waiting.push((vni, waiter));
    Box::pin(async move {
        match readiness.await {
            Ok(readiness) => readiness.await,
            Err(_) => Some("the agent is stopping".to_owned()),
        }
    })
}
