//! Reads how far a migration has come.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use anyhow::{Context as _, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_api::consent::Risk;
use overlay_docker::installation::PLAN_LABEL;
use overlay_docker::replacement::{Homes, Method, Saved, Workload};
use overlay_docker::{DOCKERS_DRIVER, IPV6_OPTION, SWARM_DRIVER};
use overlay_docker_api::{Client, Ipam, Network, Node, ServiceTask};
use serde::{Deserialize, Serialize};

use super::Migration;
use super::network::{self, has_ipv6, request_for, spare_subnet, temporary_name};
use super::service;
use crate::STEP;

/// What is left of a migration.
pub struct Plan<'a> {
    /// What the operator has asked for.
    pub migration: &'a Migration,
    /// The networks that have yet to move.
    pub moves: Vec<Move>,
    /// The other networks that were asked for.
    pub arrived: Vec<Network>,
    /// Whether the services are stopped meanwhile.
    pub pauses: bool,
    /// Swarm's networks, and this node's own.
    pub networks: Vec<Network>,
    /// Swarm's nodes.
    pub nodes: Vec<Node>,
    /// The services on the moving networks.
    pub services: Vec<Workload>,
    /// The tasks that stand for running plain containers on these networks.
    pub attachments: Vec<ServiceTask>,
    /// By a service's name: where its data was when the migration began.
    pub homes: BTreeMap<String, Homes>,
}

/// The migration of one network.
#[derive(Debug)]
pub struct Move {
    /// The request that creates the final network.
    pub wanted: Network,
    /// The network that is replaced, until it is removed.
    pub old: Option<Network>,
    /// That network's id, also afterwards.
    pub old_id: String,
    /// The temporary network, if the migration has begun.
    pub temporary: Option<Network>,
    /// The temporary network's subnet, once it is chosen.
    pub spare: Option<IpNetwork>,
}

/// The value of a temporary network's [`PLAN_LABEL`].
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Stored {
    pauses: bool,
    /// All networks of the migration. A service on several of them can only move with all.
    group: Vec<String>,
    old_id: String,
    /// See [`Plan::homes`]. A deployment would delete a label of the service.
    homes: BTreeMap<String, Homes>,
    #[serde(flatten)]
    wanted: Network,
}

impl Stored {
    fn of(temporary: &Network) -> Option<Self> {
        serde_json::from_str(temporary.labels.get(PLAN_LABEL)?).ok()
    }
}

/// The name of the network for which this is the temporary one, if it is one.
pub fn migrating_network(temporary: &Network) -> Option<String> {
    Some(Stored::of(temporary)?.wanted.name)
}

impl<'a> Plan<'a> {
    /// Reads the networks, and what is on them.
    pub async fn read(client: &Client, migration: &'a Migration) -> Result<Self> {
        let mut networks = network::list(client).await?;
        // A manager only lists its copy of a network if Swarm has removed that network.
        networks.retain(|network| !network.is_copy());
        let mut plan = Self::derive(migration, networks)?;
        plan.nodes = client.nodes().await?;
        let names = plan
            .moves
            .iter()
            .flat_map(|one| [one.name().to_owned(), temporary_name(one.name())]);
        let involved = Vec::from_iter(names.filter_map(|name| find(&plan.networks, &name)));
        plan.services = service::on_networks(client, &involved, &plan.nodes).await?;
        plan.attachments = service::attachments(client, &involved).await?;
        plan.pauses |= plan.services.iter().any(Workload::is_stopped);
        Ok(plan)
    }

    /// The part of the plan that follows from the networks.
    pub fn derive(migration: &'a Migration, networks: Vec<Network>) -> Result<Self> {
        ensure!(
            migration.subnet.is_none() || migration.networks.len() == 1,
            "--subnet is for a single network: name only one"
        );
        ensure!(
            !(migration.adds_ipv6 && migration.goes_back()),
            "Docker's driver can't serve IPv6 clients: omit --ipv6"
        );
        let mut names = BTreeSet::from_iter(migration.networks.clone());
        let mut pauses = migration.pauses;
        let (is_for_all, mut homes) = (names.is_empty(), BTreeMap::new());
        for network in networks.iter().filter(|network| network.scope == "swarm") {
            let is_overlay = [DOCKERS_DRIVER, SWARM_DRIVER].contains(&&*network.driver);
            match Stored::of(network) {
                Some(stored) => {
                    let mut group = stored.group.iter().chain([&stored.wanted.name]);
                    if is_for_all || group.any(|name| migration.networks.contains(name)) {
                        names.insert(stored.wanted.name.clone());
                        pauses |= stored.pauses;
                        homes.extend(stored.homes);
                    }
                }
                None if is_for_all && is_overlay && !network.ingress => {
                    names.insert(network.name.clone());
                }
                None => {}
            }
        }
        let (mut moves, mut arrived) = (Vec::new(), Vec::new());
        for name in &names {
            match Move::derive(migration, name, &networks)? {
                Some(one) => moves.push(one),
                None => arrived.extend(find(&networks, name).cloned()),
            }
        }
        let temporaries = BTreeSet::from_iter(moves.iter().map(|one| temporary_name(one.name())));
        ensure!(
            temporaries.len() == moves.len(),
            "the names of some networks differ only at their ends: migrate these one at a time"
        );
        Ok(Self {
            migration,
            moves,
            arrived,
            pauses,
            networks,
            nodes: Vec::new(),
            services: Vec::new(),
            attachments: Vec::new(),
            homes,
        })
    }

    /// Adds the homes that are not known yet, and returns the risks for the services that have no pin. A resumed
    /// migration doesn't ask again about a service that needed none: while it is stopped, its mounts look local.
    pub fn record_homes(&mut self) -> Vec<Risk> {
        let (is_new, mut risks) = (self.is_new(), Vec::new());
        for service in &self.services {
            let (name, homes) = (service.name(), service.data_location(&self.nodes).homes);
            if !service.is_pinned(&self.nodes) {
                let has_lost_pin = self.homes.remove(name).is_some();
                if is_new || has_lost_pin || Saved::of(service.spec()).is_none() {
                    risks.extend(service.missing_pin(&self.nodes));
                }
            } else if !homes.is_empty() {
                self.homes.entry(name.to_owned()).or_insert(homes);
            }
        }
        risks
    }

    /// The names of the moving networks.
    pub fn names(&self) -> String {
        Vec::from_iter(self.moves.iter().map(Move::name)).join(", ")
    }

    /// How the tasks are replaced.
    pub fn method(&self) -> Method {
        if self.pauses {
            Method::Pause
        } else {
            Method::Rolling
        }
    }

    /// Whether nothing has been changed yet.
    pub fn is_new(&self) -> bool {
        self.moves.iter().all(|one| one.temporary.is_none())
    }

    /// The moves whose old network still exists, with that network.
    pub fn departures(&self) -> impl Iterator<Item = (&Move, &Network)> {
        self.moves
            .iter()
            .filter_map(|one| Some((one, one.old.as_ref()?)))
    }

    /// The networks of our driver that a service is on, and that don't move.
    pub fn remaining_networks(&self, service: &Workload) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|network| {
            network.driver == SWARM_DRIVER
                && service.spec().is_on(&network.id)
                && self.moves.iter().all(|one| one.name() != network.name)
        })
    }

    /// The addresses that a subnet needs. An update may run all tasks twice, and each node takes an address.
    pub fn addresses(&self, one: &Move) -> usize {
        let of_services = self
            .services_on(one)
            .map(|service| 2 * service.desired_tasks() + 1);
        of_services.sum::<usize>() + self.attachments.len() + self.nodes.len() + 3
    }

    /// The addresses that Docker's driver can't do without: those of tasks, VIPs and containers, and one for each of their nodes.
    pub fn addresses_with_dockers_driver(&self, one: &Move) -> usize {
        let containers = self
            .attachments
            .iter()
            .filter(|task| one.old.iter().any(|old| task.is_on(&old.id)));
        let mut nodes = BTreeSet::from_iter(containers.clone().map(|task| &*task.node_id));
        let (mut count, mut unplaced) = (containers.count(), 0);
        for service in self.services_on(one) {
            let (spec, tasks) = (service.spec(), service.desired_tasks());
            let has_vip = spec
                .endpoint_spec
                .iter()
                .all(|endpoint| endpoint.mode != "dnsrr");
            count += tasks + usize::from(has_vip);
            nodes.extend(service.nodes());
            let staying = if service.is_pinned(&self.nodes) {
                service.running_tasks().count()
            } else {
                0
            };
            unplaced += tasks.saturating_sub(staying);
        }
        let others = self
            .nodes
            .iter()
            .filter(|node| node.is_active && node.is_ready && !nodes.contains(&*node.id));
        // In a rolling update, a task gets its address before its predecessor has ended.
        count + nodes.len() + unplaced.min(others.count()) + usize::from(!self.pauses)
    }

    /// The services on the old or the temporary network of a move.
    pub fn services_on(&self, one: &Move) -> impl Iterator<Item = &Workload> {
        self.services.iter().filter(|service| {
            let mut both = one.old.iter().chain(&one.temporary);
            both.any(|network| service.spec().is_on(&network.id))
        })
    }

    /// Gives each temporary network a subnet outside the ranges that are `used`.
    pub fn choose_temporary_subnets(&mut self, mut used: Vec<IpNetwork>) -> Result<()> {
        let wanted = self.moves.iter().map(|one| &one.wanted);
        used.extend(
            self.networks
                .iter()
                .chain(wanted)
                .flat_map(Network::subnets),
        );
        let sizes = Vec::from_iter(self.moves.iter().map(|one| self.addresses(one)));
        for (one, size) in self.moves.iter_mut().zip(sizes) {
            one.spare = one.spare.or_else(|| spare_subnet(size, &used));
            used.push(one.spare.context(
                "the nodes route all ranges that the temporary network could have: free a part of \
                 10.255.0.0/16, 172.30.0.0/16 or 198.19.0.0/16",
            )?);
        }
        Ok(())
    }

    /// The request for a temporary network, which stores the request for the final one.
    pub fn temporary_request(&self, one: &Move) -> Result<Network> {
        let stored = Stored {
            pauses: self.pauses,
            group: self
                .moves
                .iter()
                .map(|other| other.name().to_owned())
                .collect(),
            old_id: one.old_id.clone(),
            homes: self.homes.clone(),
            wanted: one.wanted.clone(),
        };
        Ok(Network {
            name: temporary_name(one.name()),
            driver: DOCKERS_DRIVER.to_owned(),
            ipam: Ipam {
                driver: "default".to_owned(),
                config: Vec::from_iter(one.spare.map(Into::into)),
                ..Ipam::default()
            },
            labels: [(PLAN_LABEL.to_owned(), serde_json::to_string(&stored)?)].into(),
            ..one.wanted.clone()
        })
    }

    /// The name of its jobs. Other networks may be migrated at the same time.
    pub fn job_name(&self) -> String {
        let mut hasher = DefaultHasher::new();
        self.names().hash(&mut hasher);
        format!("{STEP}-{:x}", hasher.finish() >> 32)
    }
}

impl Move {
    /// The network's name.
    pub fn name(&self) -> &str {
        &self.wanted.name
    }

    /// The final subnet.
    pub fn subnet(&self) -> Option<IpNetwork> {
        self.wanted.subnets().next()
    }

    /// Returns `None` if nothing is left to do.
    fn derive(migration: &Migration, name: &str, networks: &[Network]) -> Result<Option<Self>> {
        let driver = &migration.driver;
        let (current, temporary) = (find(networks, name), find(networks, &temporary_name(name)));
        let Stored {
            mut wanted, old_id, ..
        } = match (current, temporary) {
            (_, Some(temporary)) => {
                let stored = Stored::of(temporary).filter(|stored| stored.wanted.name == name);
                stored.with_context(|| {
                    format!(
                        "network {:?} has the name that the migration needs for its temporary \
                         network: remove it",
                        temporary.name
                    )
                })?
            }
            (Some(current), None) => Stored {
                wanted: request_for(current),
                ..Stored::default()
            },
            (None, None) => bail!(
                "Swarm has no network '{}': see 'docker network ls'",
                name.escape_debug()
            ),
        };
        wanted.driver.clone_from(driver);
        if migration.adds_ipv6 {
            wanted
                .options
                .insert(IPV6_OPTION.to_owned(), "true".to_owned());
        }
        // The next attempt replaces a final network that Swarm has failed to allocate.
        let current = current.filter(|current| temporary.is_none() || current.is_allocated());
        let old = current
            .filter(|current| current.driver != *driver || has_ipv6(&wanted) && !has_ipv6(current));
        if let Some(subnet) = migration.subnet.filter(|_| migration.networks == [name]) {
            ensure!(
                subnet.ip() == subnet.network(),
                "{subnet} has host bits: use {}/{}",
                subnet.network(),
                subnet.prefix()
            );
            let subnet = IpNetwork::V4(subnet);
            ensure!(
                old.is_some() || current.is_none_or(|current| current.subnets().eq([subnet])),
                "{name} already has the driver {driver}, and its subnet can only change with the \
                 driver: omit --subnet"
            );
            wanted.ipam.config = vec![subnet.into()];
        }
        if let (None, Some(current)) = (old, current) {
            wanted.ipam = current.ipam.clone();
        }
        Ok(old.or(temporary).map(|_| Self {
            wanted,
            old: old.cloned(),
            old_id: old.map_or(old_id, |old| old.id.clone()),
            temporary: temporary.cloned(),
            spare: temporary.and_then(|temporary| temporary.subnets().next()),
        }))
    }
}

fn find<'a>(networks: &'a [Network], name: &str) -> Option<&'a Network> {
    networks
        .iter()
        .find(|network| network.name == name && network.scope == "swarm")
}
