//! Applies the containers' egress policies to their queries, and passes the responses on to
//! [`Domains`](crate::policies::Domains).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::NetnsSpec;
use overlay_core::policy::DnsRules;
use overlay_dns::path::Verdict;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout;

use super::seen::{Pairs, SeenNames};
use crate::desired::Port;
use crate::local::ContainerPort;

/// How long a query waits for the event loop. Clients ask again by then.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How many refused names wait for `monitor`.
const MAX_REFUSED: usize = 256;

/// The addresses that a container is about to get for a name in its policies.
pub struct Resolution {
    /// The ifindexes of the container's ports.
    pub ports: Vec<u32>,
    /// See [`overlay_dns::Question::name`].
    pub name: String,
    /// The addresses, each with its TTL in seconds.
    pub addresses: Vec<(IpAddr, u32)>,
    /// Signalled when the addresses are allowed, and dropped if they can't be.
    pub allowed: oneshot::Sender<()>,
}

/// The resolvers that answer a container's queries for outside names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Servers {
    /// Docker only shows them once the container runs.
    #[default]
    Unknown,
    /// The host reaches them. Without any, they are its own.
    Outside(Vec<IpAddr>),
    /// One is in the container or on its networks, so only Docker's resolver can ask it.
    Inside,
    /// Those of the podman container with this port, which podman names after the attach.
    OfPodman(u32),
}

/// The policies and lookups of all containers.
pub struct Watch {
    /// By ifindex.
    ports: RwLock<HashMap<u32, Watched>>,
    changed: Notify,
    /// The lookups that an earlier agent has saved, until their port is set.
    restored: Mutex<HashMap<u32, Pairs>>,
    /// The ports whose lookups have changed since [`Watch::take_unsaved`].
    unsaved: Mutex<BTreeSet<u32>>,
    /// The number of refused queries, by port and name.
    refused: Mutex<BTreeMap<(u32, String), u64>>,
    resolutions: mpsc::Sender<Resolution>,
}

struct Watched {
    rules: DnsRules,
    /// See [`Port::governs_outside`].
    governs_outside: bool,
    is_internal: bool,
    has_foreign_networks: bool,
    /// Whether the container has changed Docker's order of its networks.
    has_priorities: bool,
    /// Docker's names for the container's networks.
    network_names: Vec<String>,
    servers: Servers,
    /// `None` until Docker has shown them.
    links: Option<BTreeMap<String, String>>,
    ip: Option<IpAddr>,
    seen: Mutex<SeenNames>,
}

impl Servers {
    /// Those of a port's container.
    pub fn of(
        port @ ContainerPort {
            docker,
            netns,
            labels,
            ..
        }: &ContainerPort,
    ) -> Servers {
        let is_inside = |ip: &IpAddr| {
            ip.is_loopback() || labels.networks.iter().any(|network| network.contains(*ip))
        };
        if port.is_netavarks() {
            Servers::OfPodman(port.ifindex())
        } else if docker.is_some() && !matches!(netns, NetnsSpec::Pid(_)) {
            Servers::Unknown
        } else if labels.dns_servers.iter().any(is_inside) {
            Servers::Inside
        } else {
            Servers::Outside(labels.dns_servers.clone())
        }
    }
}

impl Watch {
    /// Watches nobody yet.
    pub fn new(resolutions: mpsc::Sender<Resolution>) -> Watch {
        Watch {
            ports: RwLock::default(),
            changed: Notify::new(),
            restored: Mutex::default(),
            unsaved: Mutex::default(),
            refused: Mutex::default(),
            resolutions,
        }
    }

    /// Sets or removes a port.
    pub fn set(&self, ifindex: u32, port: Option<&Port>) {
        let mut ports = self.ports.write();
        let seen = ports
            .remove(&ifindex)
            .map(|before| before.seen)
            .unwrap_or_else(|| {
                Mutex::new(SeenNames {
                    pairs: self.restored.lock().remove(&ifindex).unwrap_or_default(),
                    is_complete: true,
                    ..SeenNames::default()
                })
            });
        let Some(port) = port else {
            self.unsaved.lock().insert(ifindex);
            return;
        };
        let (labels, servers) = (&port.port.labels, Servers::of(&port.port));
        // Swarm's tasks have no links.
        let knows_links = servers != Servers::Unknown || labels.service_id.is_some();
        let watched = Watched {
            rules: port.policies.dns.clone().unwrap_or_default(),
            governs_outside: port.governs_outside(),
            is_internal: port.is_internal,
            has_foreign_networks: port.port.labels.foreign_networks().next().is_some(),
            has_priorities: labels.networks.iter().any(|network| network.has_priority),
            network_names: labels
                .networks
                .iter()
                .map(|network| network.name.clone())
                .collect(),
            servers,
            links: knows_links.then(|| labels.links.clone()),
            ip: port.port.endpoint.ips.first().copied(),
            seen,
        };
        ports.insert(ifindex, watched);
        self.changed.notify_waiters();
    }

    /// Takes the lookups that an earlier agent has saved. Call this before any port is set.
    pub fn restore(&self, saved: HashMap<u32, Pairs>) {
        *self.restored.lock() = saved;
    }

    /// The lookups of the ports that have new ones, and `None` for those that are gone.
    pub fn take_unsaved(&self) -> Vec<(u32, Option<Pairs>)> {
        let unsaved = std::mem::take(&mut *self.unsaved.lock());
        let copy = |ifindex| (ifindex, self.seen(ifindex, |seen| Some(seen.pairs.clone())));
        unsaved.into_iter().map(copy).collect()
    }

    /// Sets [`SeenNames::has_other_types`] for the container with these ports.
    pub fn on_other_type(&self, ports: &[u32]) {
        let all = self.ports.read();
        for port in ports.iter().filter_map(|ifindex| all.get(ifindex)) {
            port.seen.lock().has_other_types = true;
        }
    }

    /// The container that `--link` has given this alias, for the container with these ports.
    pub fn linked(&self, ports: &[u32], alias: &str) -> Option<String> {
        let all = self.ports.read();
        ports
            .iter()
            .find_map(|ifindex| all.get(ifindex)?.links.as_ref()?.get(alias).cloned())
    }

    /// Whether the container with these ports may have a link with this alias.
    pub fn may_be_link(&self, ports: &[u32], alias: &str) -> bool {
        self.any(ports, |port| {
            port.links
                .as_ref()
                .is_none_or(|links| links.contains_key(alias))
        })
    }

    /// Whether Docker searches the networks of the container with these ports in [the order that the names
    /// imply](overlay_dns::Names::has_dockers_names).
    pub fn has_usual_order(&self, ports: &[u32], are_known: impl Fn(&[String]) -> bool) -> bool {
        self.any(ports, |port| {
            !port.has_priorities && are_known(&port.network_names)
        })
    }

    /// Whether Docker's names for the networks of the container with these ports match.
    pub fn network_names_match(&self, ports: &[u32], matches: impl Fn(&[String]) -> bool) -> bool {
        self.any(ports, |port| matches(&port.network_names))
    }

    /// Whether Docker shows no other networks for a container than those of these ports. While a container starts,
    /// Docker may list a network without its driver.
    pub fn has_only_ours(&self, ports: &[u32]) -> bool {
        !self.any(ports, |port| {
            port.has_foreign_networks || port.network_names.len() != ports.len()
        })
    }

    /// An address of the container with these ports.
    pub fn address(&self, ports: &[u32]) -> Option<IpAddr> {
        self.ports.read().get(ports.first()?)?.ip
    }

    fn any(&self, ports: &[u32], matches: impl Fn(&Watched) -> bool) -> bool {
        let all = self.ports.read();
        ports
            .iter()
            .filter_map(|ifindex| all.get(ifindex))
            .any(matches)
    }

    /// Records that the current containers may have made lookups before this agent's start.
    pub fn mark_incomplete(&self) {
        for port in self.ports.read().values() {
            port.seen.lock().is_complete = false;
        }
    }

    /// Whether the policies of one of these ports depend on its queries.
    pub fn needs_queries(&self, ports: &[u32]) -> bool {
        self.any(ports, |port| {
            port.rules.refuses_others || !port.rules.patterns.is_empty()
        })
    }

    /// Reads the lookups of a port's container.
    pub fn seen<T: Default>(&self, ifindex: u32, read: impl FnOnce(&SeenNames) -> T) -> T {
        self.ports
            .read()
            .get(&ifindex)
            .map(|port| read(&port.seen.lock()))
            .unwrap_or_default()
    }

    /// Decides about a query of the Docker container with these ports.
    pub fn verdict(&self, ports: &[u32], name: &str) -> Verdict {
        let all = self.ports.read();
        let ports = ports.iter().filter_map(|ifindex| all.get(ifindex));
        let ways_out =
            Vec::from_iter(ports.filter(|port| port.governs_outside || !port.is_internal));
        let refuses = |port: &Watched| port.rules.refuses_others && !port.rules.allows(name);
        if ways_out
            .iter()
            .any(|port| port.governs_outside && refuses(port))
            || !ways_out.is_empty()
                && ways_out
                    .iter()
                    .all(|port| !port.has_foreign_networks && refuses(port))
        {
            Verdict::Refused
        } else if ways_out.iter().any(|port| port.rules.allows(name)) {
            Verdict::Allowed
        } else if ways_out.iter().any(|port| port.rules.names(name)) {
            Verdict::Audited
        } else {
            Verdict::Unrestricted
        }
    }

    /// The servers of the container with these ports. Waits a while if they aren't known yet.
    pub async fn servers(&self, ports: &[u32]) -> Servers {
        let find = || {
            let all = self.ports.read();
            let mut servers = ports
                .iter()
                .filter_map(|ifindex| Some(&all.get(ifindex)?.servers));
            servers
                .find(|servers| **servers != Servers::Unknown)
                .cloned()
        };
        let known = async {
            loop {
                let changed = self.changed.notified();
                match find() {
                    Some(servers) => return servers,
                    None => changed.await,
                }
            }
        };
        timeout(TIMEOUT, known).await.unwrap_or(Servers::Unknown)
    }

    /// Records a refused query for `monitor`.
    pub fn on_refused(&self, ports: &[u32], name: String) {
        let mut refused = self.refused.lock();
        if let Some(ifindex) = ports.first().filter(|_| refused.len() < MAX_REFUSED) {
            *refused.entry((*ifindex, name)).or_default() += 1;
        }
    }

    /// Takes the numbers of refused queries, by port and name.
    pub fn take_refused(&self) -> BTreeMap<(u32, String), u64> {
        std::mem::take(&mut self.refused.lock())
    }

    /// Records the addresses that the container with these ports gets for a name.
    pub fn record(&self, ports: &[u32], name: &str, addresses: &[(IpAddr, u32)]) {
        for ifindex in ports {
            if let Some(port) = self.ports.read().get(ifindex)
                && port
                    .seen
                    .lock()
                    .insert(name, addresses.iter().map(|(ip, _)| *ip))
            {
                self.unsaved.lock().insert(*ifindex);
            }
        }
    }

    /// Records a response that the container can't have forged, and waits until the policies that have its name admit
    /// its addresses. Returns false if an enforced policy can't.
    pub async fn admit(&self, ports: &[u32], name: String, addresses: Vec<(IpAddr, u32)>) -> bool {
        self.record(ports, &name, &addresses);
        if addresses.is_empty() || !self.any(ports, |port| port.rules.names(&name)) {
            return true;
        }
        let is_enforced = self.any(ports, |port| port.rules.allows(&name));
        let (allowed, is_allowed) = oneshot::channel();
        let resolution = Resolution {
            ports: ports.to_vec(),
            name,
            addresses,
            allowed,
        };
        let allow =
            async { self.resolutions.send(resolution).await.is_ok() && is_allowed.await.is_ok() };
        timeout(TIMEOUT, allow).await == Ok(true) || !is_enforced
    }
}
