//! Resolves the receiver's name as the sender would, and explains a name that it can't resolve.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Result, ensure};
use overlay_agent::ContainerPort;
use overlay_api::trace::Step;
use overlay_core::model::{HostId, Network, Vni, is_same_name};
use overlay_core::text::first_few;
use overlay_dns::stub::{self, Lookup};
use overlay_host::Netlink;
use overlay_host::container_files::ContainerRoot;
use tokio::task::spawn_blocking;

use super::resolve::{self, LocatedEndpoint};
use crate::all_hosts::check_may_send;
use crate::ctx::Ctx;

const DOCKERS_RESOLVER: IpAddr =
    IpAddr::V4(Ipv4Addr::from_octets(overlay_common::resolver::DOCKER));
/// The most items of a list that a step shows.
const MAX_SHOWN: usize = 8;

/// What the receiver's name stands for.
#[derive(Default)]
pub struct Resolution {
    /// The addresses, of which the packet takes the first. Empty if the step fails.
    pub addresses: Vec<IpAddr>,
    /// The lookup, if there was one.
    pub step: Option<Step>,
    /// The service that was probably meant by a name that doesn't resolve.
    pub service: Option<String>,
    /// Whether the name only fails to resolve because no task is ready. The packet's path may have a better cause.
    pub is_unready: bool,
}

/// A name, and the container that uses it.
pub struct Query<'a> {
    /// The agent.
    pub ctx: &'a Ctx,
    /// The container's ports. There is at least one.
    pub ports: &'a [(Network, ContainerPort)],
    /// The name, or an address.
    pub name: &'a str,
    /// The host on which the command runs.
    pub requester: HostId,
}

impl Query<'_> {
    /// Resolves the name. The cluster's tables also serve the names that the sender doesn't know, such as `gateway`.
    pub async fn resolve(&self) -> Result<Resolution> {
        let (name, known) = (self.name, self.in_tables().await);
        let found = |addresses, step| {
            Ok(Resolution {
                addresses,
                step,
                ..Resolution::default()
            })
        };
        // Without Docker's resolver, the container's names come from these tables anyway.
        let is_final = self.port().docker.is_none()
            || self
                .ports
                .iter()
                .any(|(network, _)| known == [network.gateway]);
        if name.parse::<IpAddr>().is_ok() || is_final && !known.is_empty() {
            return found(known, None);
        }
        let (lookup, servers) = match self.look_up().await {
            Ok(result) => result,
            Err(error) if known.is_empty() => {
                return Err(error.context(format!("can't look up '{name}' in the sender")));
            }
            Err(error) => {
                return found(
                    known,
                    Some(
                        self.step("it is taken from the cluster's tables")
                            .unchecked(format!("the sender's DNS ({error:#})")),
                    ),
                );
            }
        };
        let (mut addresses, source) = match lookup {
            Lookup::InHostsFile(addresses) => (addresses, "the sender's /etc/hosts".to_owned()),
            Lookup::Found {
                name: full,
                addresses,
            } if full == name => (addresses, "DNS".to_owned()),
            Lookup::Found {
                name: full,
                addresses,
            } => (addresses, format!("the DNS name {full}")),
            _ if known.is_empty() => {
                return self
                    .explain_failure(lookup == Lookup::Failed, &servers)
                    .await;
            }
            _ => {
                let step = self.step(format!(
                    "the sender can't resolve {name}, so it is taken from the cluster's tables"
                ));
                let tasks = self.receivers(&known).await;
                return Ok(Resolution {
                    step: Some(self.explain_unresolved(step, &tasks, &servers)),
                    addresses: known,
                    service: None,
                    is_unready: !tasks.is_empty() && tasks.iter().all(|task| task.endpoint.unready),
                });
            }
        };
        addresses.sort();
        let step = self.step(format!("{name} is {}, by {source}", list(&addresses)));
        let networks = &self.port().labels.networks;
        if !self.is_near(addresses[0])
            && let Some(other) = networks
                .iter()
                .find(|network| !network.is_foreign && network.contains(addresses[0]))
        {
            ensure!(
                !known.is_empty(),
                "the sender reaches '{name}' on network '{}': give the sender by its name, without --network",
                other.name
            );
            return found(
                known,
                Some(step.detail("the address on the chosen network is traced instead")),
            );
        }
        if addresses[0].is_loopback() {
            let step = step
                .cause(format!("{name} is the sender's own loopback address"))
                .advice("use the other service's name");
            return found(
                Vec::new(),
                Some(Step {
                    good: false,
                    ..step
                }),
            );
        }
        let step = self.check_owner(step, &addresses, &source).await;
        found(addresses, Some(step))
    }

    fn port(&self) -> &ContainerPort {
        &self.ports[0].1
    }

    fn sender(&self) -> &str {
        let endpoint = &self.port().endpoint;
        endpoint.service.as_ref().unwrap_or(&endpoint.name)
    }

    fn step(&self, says: impl Into<String>) -> Step {
        Step::new(&self.ctx.cluster.me().name, "name", true, says)
    }

    fn is_near(&self, ip: IpAddr) -> bool {
        self.ports
            .iter()
            .any(|(network, _)| network.offset_of(ip).is_some())
    }

    /// The name's addresses on the first of the sender's networks that has it.
    async fn in_tables(&self) -> Vec<IpAddr> {
        if let Ok(ip) = self.name.parse() {
            return vec![ip];
        }
        for (network, _) in self.ports {
            let Ok((first, container)) = resolve::receiver(self.ctx, network, self.name).await
            else {
                continue;
            };
            let mut addresses = vec![first];
            if container.is_some() {
                for (_, other) in self.ctx.cluster.look_up(network.vni).await {
                    let has_name =
                        resolve::has_name(&other, self.name) || other.is_task_of(self.name);
                    addresses.extend(other.ips.first().filter(|ip| has_name && **ip != first));
                }
            }
            return addresses;
        }
        Vec::new()
    }

    /// Sends real queries from the container's namespace. Also returns the servers in its resolv.conf.
    async fn look_up(&self) -> Result<(Lookup, Vec<IpAddr>)> {
        check_may_send(self.ctx, self.requester)?;
        let ((network, port), name) = (&self.ports[0], self.name.to_owned());
        let netns = port.open_container(&Netlink::new()?).await?;
        let has_own_files = port.docker.is_some() || port.local.attachment.is_some();
        let usual = format!(
            "nameserver {}",
            if port.docker.is_some() {
                DOCKERS_RESOLVER
            } else {
                network.gateway
            }
        );
        spawn_blocking(move || {
            let root = has_own_files.then(|| ContainerRoot::find(&netns)).flatten();
            let read = |path| root.as_ref()?.read(path).ok();
            let (hosts, resolv_conf) = (
                read("/etc/hosts").unwrap_or_default(),
                read("/etc/resolv.conf").unwrap_or(usual),
            );
            let lookup = netns.run(|| stub::look_up(&name, &hosts, &resolv_conf))??;
            Ok((lookup, overlay_dns::name_servers(&resolv_conf)))
        })
        .await?
    }

    /// The containers that these addresses lead to.
    async fn receivers(&self, addresses: &[IpAddr]) -> Vec<LocatedEndpoint> {
        let mut all = Vec::new();
        for (network, _) in self.ports {
            all.extend(resolve::tasks_at(self.ctx, network, addresses).await);
        }
        all
    }

    /// The services and containers that have the name, each with the networks on which they have it. Only those of
    /// the sender's own stack count, if there are any.
    async fn owners(&self) -> BTreeMap<String, BTreeSet<Vni>> {
        let name = self.name.trim_prefix("tasks.");
        let mut owners = BTreeMap::<_, BTreeSet<_>>::new();
        for LocatedEndpoint { endpoint, .. } in
            resolve::endpoints(self.ctx, &self.ctx.cluster.networks()).await
        {
            if resolve::has_name(&endpoint, name) || endpoint.is_task_of(name) {
                owners
                    .entry(endpoint.service.unwrap_or(endpoint.name))
                    .or_default()
                    .insert(endpoint.vni);
            }
        }
        self.ctx.cluster.state(|state| {
            for service in state.services() {
                let aliases = service
                    .swarm
                    .iter()
                    .flat_map(|swarm| swarm.aliases.iter().map(|(vni, alias)| (*vni, alias)));
                for (vni, _) in aliases
                    .chain([(service.vni, &service.name)])
                    .filter(|(_, own)| is_same_name(own, name))
                {
                    owners.entry(service.name.clone()).or_default().insert(vni);
                }
            }
        });
        let in_stack = self
            .name_in_stack()
            .and_then(|name| owners.remove_entry(&name));
        in_stack.map_or(owners, |entry| [entry].into())
    }

    fn name_in_stack(&self) -> Option<String> {
        let stack = self
            .port()
            .labels
            .stack
            .as_ref()
            .filter(|_| !self.name.contains('_'))?;
        Some(format!(
            "{stack}_{}",
            self.name.trim_start_matches("tasks.")
        ))
    }

    /// Adds a cause to the step if the name leads to several services, or not to the one that has it.
    async fn check_owner(&self, step: Step, addresses: &[IpAddr], source: &str) -> Step {
        let (name, receivers) = (self.name, self.receivers(addresses).await);
        let services =
            BTreeSet::from_iter(receivers.iter().flat_map(|task| &task.endpoint.service));
        if services.len() > 1 {
            let step = step.cause(format!(
                "{name} stands for several services ({})",
                list(services)
            ));
            return step.advice("unless that is intended, use the full name of one");
        }
        let owners = self.owners().await;
        let is_owner = |LocatedEndpoint { endpoint, .. }: &LocatedEndpoint| {
            owners.contains_key(endpoint.service.as_ref().unwrap_or(&endpoint.name))
        };
        let is_foreign = self
            .port()
            .labels
            .foreign_networks()
            .any(|network| network.contains(addresses[0]));
        let is_own = |vni: &Vni| self.ports.iter().any(|(network, _)| network.vni == *vni);
        let rivals = Vec::from_iter(
            owners
                .iter()
                .filter(|(_, vnis)| vnis.iter().any(is_own))
                .map(|(owner, _)| owner),
        );
        if let Some(chosen) = services.first().filter(|_| rivals.len() > 1) {
            let step = step.cause(format!("{name} stands for several services on the sender's networks ({}), and it gets {chosen}", list(rivals)));
            return step.advice("unless that is intended, use the full name of one");
        }
        let is_owners_vip = self.ctx.cluster.state(|state| {
            let services = owners.keys().filter_map(|owner| state.service(owner));
            let mut vips = services.flat_map(|service| service.task_vips());
            receivers.is_empty() && vips.any(|(_, vip)| vip == addresses[0])
        });
        if owners.is_empty() || is_owners_vip || is_foreign || receivers.iter().any(is_owner) {
            return step;
        }
        let actual = services
            .first()
            .map_or_else(|| list(addresses), |service| service.to_string());
        step.cause(format!("{name} leads to {actual} by {source}, and not to {}", list(owners.keys())))
            .advice("unless that is intended, remove the other entry, or use the full name on a common network")
    }

    /// Adds a cause to the step of a name that only the cluster's tables have.
    fn explain_unresolved(
        &self,
        step: Step,
        tasks: &[LocatedEndpoint],
        servers: &[IpAddr],
    ) -> Step {
        let (name, sender) = (self.name, self.sender());
        if !servers.contains(&DOCKERS_RESOLVER) {
            step.cause(format!("{sender} can't resolve {name}, as its resolv.conf has {} instead of Docker's resolver", list(servers)))
                .advice("don't replace that file, but use the option 'dns'")
        } else if tasks
            .iter()
            .any(|task| !task.endpoint.unready && !task.endpoint.router)
        {
            step.cause(format!("{sender} can't resolve {name}"))
                .advice("use a service's name, and see 'overlay-dp verify --all-hosts'")
        } else {
            explain_starting(self.ctx, step, tasks)
        }
    }

    async fn explain_failure(&self, is_unanswered: bool, servers: &[IpAddr]) -> Result<Resolution> {
        let Query {
            ctx, name, ports, ..
        } = *self;
        let (sender, owners) = (self.sender(), self.owners().await);
        let networks = list(ports.iter().map(|(network, _)| &network.name));
        let is_own = |vni: &Vni| ports.iter().any(|(network, _)| network.vni == *vni);
        let is_outside = name.contains('.') && !name.starts_with("tasks.");
        let ifindexes = ports
            .iter()
            .map(|(_, port)| port.local.port_ifindex)
            .collect();
        let owner = owners
            .iter()
            .max_by_key(|(_, vnis)| vnis.iter().any(is_own));
        let (cause, advice) = if let Some((owner, vnis)) = owner {
            let others = list(vnis.iter().map(|vni| ctx.network_name(*vni)));
            if vnis.iter().any(is_own) {
                (
                    format!("{owner} has no ready task"),
                    "'overlay-dp service ps' lists its tasks",
                )
            } else if (Query {
                name: owner,
                ..*self
            })
            .in_tables()
            .await
            .is_empty()
            {
                (
                    format!(
                        "{sender} and {owner} share no network ({sender} is on {networks}, and {owner} on {others})"
                    ),
                    "add one of them to a network of the other",
                )
            } else {
                (
                    format!(
                        "{owner} is only called {name} on {others}, and {sender} is on {networks}"
                    ),
                    "use the full name, or add the alias on a common network",
                )
            }
        } else if is_outside
            && ctx
                .refuses_name(ifindexes, name.trim_end_matches('.').to_lowercase())
                .await?
        {
            (
                format!("no egress policy of {sender} allows the name {name}"),
                "add one with '--egress --to dns:NAME', for each of its networks",
            )
        } else if is_outside
            && ports
                .iter()
                .all(|(network, port)| network.internal && port.other_ips().next().is_none())
        {
            (
                format!(
                    "{sender} is only on internal networks ({networks}), which resolve no outside names"
                ),
                "add it to a network that is not internal",
            )
        } else if is_outside
            && is_unanswered
            && let Some(server) = self.hidden_server().await
        {
            (
                format!(
                    "the DNS server {server} is in a subnet of {sender} ({networks}), where no container has that address"
                ),
                "give the network another subnet",
            )
        } else if is_unanswered && servers.contains(&DOCKERS_RESOLVER) && self.docker_hangs().await
        {
            (
                format!(
                    "Docker on {} doesn't answer, and its resolver serves {sender}",
                    ctx.cluster.me().name
                ),
                "see Docker's log, or restart Docker",
            )
        } else if is_outside && is_unanswered {
            (
                format!(
                    "the DNS servers of {sender} ({}) don't answer for {name}",
                    self.upstream(servers)
                ),
                "check those servers and the path to them",
            )
        } else {
            (
                format!(
                    "nothing on {networks} is called {name}, and DNS has no address for it{}",
                    resolve::withdrawn(ctx)
                ),
                "see 'overlay-dp service ls' and 'overlay-dp container ls' for the names",
            )
        };
        let says = format!(
            "{name} does not resolve on {networks}{}",
            resolve::withdrawn(ctx)
        );
        let mut step = self.step(says).cause(cause).advice(advice);
        if !is_outside && owner.is_none_or(|(_, vnis)| vnis.iter().any(is_own)) {
            // A starting task has not announced its host name, so any of them may have this one.
            let networks = Vec::from_iter(ports.iter().map(|(network, _)| network.clone()));
            let mut tasks = resolve::endpoints(ctx, &networks).await;
            tasks.retain(|task| owner.is_none_or(|(owner, _)| task.endpoint.is_task_of(owner)));
            step = explain_starting(ctx, step, &tasks);
        }
        Ok(Resolution {
            addresses: Vec::new(),
            step: Some(Step {
                good: false,
                ..step
            }),
            service: owner
                .map(|(owner, _)| owner.clone())
                .or_else(|| self.name_in_stack())
                .or_else(|| Some(name.to_owned())),
            is_unready: false,
        })
    }

    async fn docker_hangs(&self) -> bool {
        match &self.ctx.docker {
            Some(docker) => !docker.responds().await,
            None => false,
        }
    }

    /// A server of Docker's option `dns` that one of the container's subnets hides.
    async fn hidden_server(&self) -> Option<IpAddr> {
        let server = *self
            .port()
            .labels
            .dns_servers
            .iter()
            .find(|server| self.is_near(**server))?;
        self.receivers(&[server]).await.is_empty().then_some(server)
    }

    /// Describes the servers that get the container's queries for outside names.
    fn upstream(&self, servers: &[IpAddr]) -> String {
        let own = &self.port().labels.dns_servers;
        if servers != [DOCKERS_RESOLVER] && servers != [self.ports[0].0.gateway] {
            list(servers)
        } else if own.is_empty() {
            format!(
                "{}, from the resolv.conf of {}",
                self.ctx.host_resolvers().map_or("unknown".to_owned(), list),
                self.ctx.cluster.me().name
            )
        } else {
            format!("{}, from Docker's option 'dns'", list(own))
        }
    }
}

/// Joins the first few items with commas.
pub fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut all = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    if all.len() > MAX_SHOWN {
        let more = all.drain(MAX_SHOWN..).count();
        all.push(format!("and {more} more"));
    }
    all.join(", ")
}

/// Adds those of Swarm's tasks to a step that have no names yet, because they have never been healthy.
fn explain_starting(ctx: &Ctx, step: Step, tasks: &[LocatedEndpoint]) -> Step {
    let is_swarm = |vni| {
        ctx.cluster
            .state(|state| state.network(vni).is_some_and(Network::is_swarm))
    };
    let all = tasks.iter().map(|task| &task.endpoint);
    let starting =
        all.filter(|task| task.unready && task.task_spec.is_none() && is_swarm(task.vni));
    let names = first_few(starting.map(|task| &task.name), ", ");
    if names.is_empty() {
        return step;
    }
    step.detail(format!(
        "starting tasks ({names}) have no names until they are healthy, unless their service has the label \
         overlay-dp.resolve-unready=true"
    ))
}
