//! Collects the connections that the programs and the firewall see in audit mode, for `policy suggest`.
//!
//! They report addresses, which soon belong to other containers. So these are turned into names within
//! seconds, and only the names are kept.

mod record;

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use overlay_api::{Instance, PortProtocol};
use overlay_cluster::Cluster;
use overlay_common::policy::audit::AuditKey;
use overlay_common::policy::{Direction, EPHEMERAL, ICMP};
use overlay_common::wire::{PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use overlay_core::model::placeholder::is_placeholder;
use overlay_core::model::{Endpoint, Network, NetworkId, Vni, ip_addr};
use overlay_core::policy::{
    Connection, DNS_PORT, DomainPattern, PolicyDirection, PolicyProtocol, PortRange, Selector,
    identity,
};
use overlay_storage::JsonFile;
use rangemap::RangeInclusiveSet;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub use record::{AuditRecord, Records};

use super::domains::Domains;
use crate::desired::{Delta, Port};
use crate::dns::SeenNames;
use crate::filters::audit::{BridgeFlow, BridgeFlows};
use overlay_dataplane::Datapath;

const FILE: &str = "audited.json";

/// The ports in audit mode, and what they have carried.
pub struct Audit {
    cluster: Cluster,
    file: JsonFile<Records>,
    records: Records,
    is_unsaved: bool,
    /// By their ifindex.
    ports: HashMap<u32, Audited>,
    /// The services' names, by the numbers that stand for them.
    services: HashMap<u32, String>,
    /// The threads that tell conntrack of older connections. Until then, replies look like requests.
    trackers: Vec<JoinHandle<()>>,
    due: watch::Sender<Due>,
}

/// When to collect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// There is nothing to do.
    Never,
    /// Every few seconds.
    Periodically,
    /// A port has left audit mode, and its address on Docker's bridge may soon be another's.
    Now,
}

struct Audited {
    port: Port,
    network: NetworkId,
    /// Set once the port has left audit mode. It is kept until the next collection.
    last_names: Option<SeenNames>,
}

impl Audit {
    /// Loads the records of an earlier agent.
    ///
    /// # Errors
    /// Returns an error if the state directory can't be created.
    pub fn new(instance: &Instance, cluster: &Cluster) -> Result<Audit> {
        let file = JsonFile::new(&instance.state_dir(), FILE)?;
        let records = file.load().unwrap_or_else(|_| {
            let mut records = Records::default();
            for network in cluster.networks() {
                let gaps = &mut records.of(network.vni, network.id()).gaps;
                gaps.insert("the saved audit record could not be read".to_owned());
            }
            records
        });
        Ok(Audit {
            cluster: cluster.clone(),
            file,
            records,
            is_unsaved: false,
            ports: HashMap::new(),
            services: HashMap::new(),
            trackers: Vec::new(),
            due: watch::Sender::new(Due::Never),
        })
    }

    /// Applies a change to a container's port. Call this before the resolver receives the change.
    pub fn on_port(&mut self, Delta { key, after, .. }: &Delta<u32, Port>, domains: &Domains) {
        let audited = after.as_ref().filter(|it| !it.policies.audited.is_empty());
        let network = |it: &Port| Some(it.port.network(&self.cluster)?.id());
        if let Some((port, network)) = audited.cloned().zip(audited.and_then(network)) {
            self.ports.insert(
                *key,
                Audited {
                    port,
                    network,
                    last_names: None,
                },
            );
        } else if let Some(audited) = self.ports.get_mut(key) {
            audited
                .last_names
                .get_or_insert_with(|| domains.watch().seen(*key, SeenNames::clone));
        } else {
            return;
        }
        self.update_due();
    }

    /// Takes the thread that tracks the older connections of some ports.
    pub fn on_tracking(&mut self, tracker: JoinHandle<()>) {
        if !self.ports.is_empty() {
            self.trackers.push(tracker);
        }
    }

    /// Tells when to call [`Audit::collect`].
    pub fn subscribe(&self) -> watch::Receiver<Due> {
        self.due.subscribe()
    }

    /// Whether a port in audit mode has an interface on Docker's bridge.
    pub fn has_bridged_ports(&self) -> bool {
        self.ports.values().any(|it| it.port.port.bridge.is_some())
    }

    /// Adds what the firewall and the programs have seen, and forgets the ports that are gone.
    pub fn collect(&mut self, bridged: &BridgeFlows, datapath: &mut Datapath, domains: &Domains) {
        for flow in &bridged.flows {
            self.add_bridged(flow, domains);
        }
        if bridged.has_gap {
            self.add_gap("the firewall could not record all connections on Docker's bridge");
        }
        self.read_programs(datapath, domains, |_| true);
        self.ports.retain(|_, it| it.last_names.is_none());
        if self.ports.is_empty() {
            self.services.clear();
        }
        self.update_due();
    }

    /// Empties the programs' map, and adds the entries that are `real`.
    pub fn read_programs(
        &mut self,
        datapath: &mut Datapath,
        domains: &Domains,
        is_real: impl Fn(&AuditKey) -> bool,
    ) {
        let was_tracking = !self.trackers.is_empty();
        self.trackers.retain(|it| !it.is_finished());
        let (keys, has_gap) = datapath.take_audited().unwrap_or_else(|error| {
            tracing::warn!("can't read the audited connections: {error:#}");
            (Vec::new(), true)
        });
        let mut endpoints = HashMap::new();
        for key in keys.iter().filter(|it| is_real(it)) {
            // A client only sends more than its SYN if the server has accepted the connection. But while older
            // connections are not tracked yet, such a packet may be a reply.
            let needs_syn = was_tracking && key.port >= EPHEMERAL;
            if key.is_syn() == needs_syn {
                self.add_key(key, &mut endpoints, domains);
            }
        }
        if has_gap {
            self.add_gap("the data path could not record all connections");
        }
    }

    /// What this host has seen in a network.
    pub fn record(&self, network: &Network) -> AuditRecord {
        let record = self
            .records
            .0
            .get(&network.vni)
            .filter(|(id, _)| *id == network.id());
        record.map(|(_, it)| it.clone()).unwrap_or_default()
    }

    /// Forgets that.
    pub fn reset(&mut self, vni: Vni) {
        self.is_unsaved |= self.records.0.remove(&vni).is_some();
        self.update_due();
    }

    /// Returns a job that saves the records, if they have changed. It blocks its thread.
    pub fn take_unsaved(&mut self) -> Option<impl FnOnce() -> Result<()> + Send + use<>> {
        let is_unsaved = std::mem::take(&mut self.is_unsaved);
        self.update_due();
        let (file, records) = is_unsaved.then(|| (self.file.clone(), self.records.clone()))?;
        Some(move || file.save(&records))
    }

    fn update_due(&self) {
        let due = match self.ports.values().any(|it| it.last_names.is_some()) {
            true => Due::Now,
            false if self.ports.is_empty() && !self.is_unsaved => Due::Never,
            false => Due::Periodically,
        };
        self.due
            .send_if_modified(|it| std::mem::replace(it, due) != due);
    }

    fn add_bridged(&mut self, flow: &BridgeFlow, domains: &Domains) {
        let direction = flow
            .server
            .map_or(PolicyDirection::Ingress, |_| PolicyDirection::Egress);
        let its = self.ports.iter().filter(|(_, it)| {
            it.port.port.other_ips().any(|ip| ip == flow.own)
                && it.port.policies.audited.contains(&direction)
        });
        for ifindex in its.map(|(ifindex, _)| *ifindex).collect::<Vec<_>>() {
            let peers = match flow.server {
                Some(ip) => self.servers_at(ifindex, (ip, flow.port).into(), domains),
                None => vec![Selector::Outside],
            };
            self.add(
                ifindex,
                (direction, peers),
                (flow.protocol, flow.port),
                domains,
            );
        }
    }

    /// `endpoints` caches those of each network.
    fn add_key(
        &mut self,
        key: &AuditKey,
        endpoints: &mut HashMap<Vni, Vec<Endpoint>>,
        domains: &Domains,
    ) {
        if key.is_outside() && key.direction() == Direction::Ingress {
            return self.add_outside_client(key, domains);
        }
        let Some(audited) = self.ports.get(&key.ifindex) else {
            return;
        };
        let (vni, network) = (audited.port.port.endpoint.vni, audited.network);
        let (direction, ip) = (key.direction().into(), ip_addr(&key.ip));
        let peer = match (key.is_outside(), self.services.get(&key.identity)) {
            (true, _) => Some(self.servers_at(key.ifindex, (ip, key.port).into(), domains)),
            (false, Some(name)) => Some(vec![Selector::Service(name.clone())]),
            (false, None) => {
                let load = || {
                    self.cluster
                        .endpoints(vni)
                        .into_iter()
                        .map(|(_, it)| it)
                        .collect()
                };
                let all = endpoints.entry(vni).or_insert_with(load);
                self.identify(key.identity, ip, all).map(|it| vec![it])
            }
        };
        match peer {
            Some(peers) => self.add(
                key.ifindex,
                (direction, peers),
                (key.protocol, key.port),
                domains,
            ),
            None => {
                let gap = "a service was removed before the agent learned its name".to_owned();
                self.is_unsaved |= self.records.of(vni, network).gaps.insert(gap);
            }
        }
    }

    /// A client from outside needs a policy on each network that audits the container, whichever it has come through.
    fn add_outside_client(&mut self, key: &AuditKey, domains: &Domains) {
        let direction = PolicyDirection::Ingress;
        let audited = self.ports.iter().filter(|(ifindex, Audited { port, .. })| {
            let is_sibling = port.port.docker.is_some()
                && !port.policies.for_outside.is_empty()
                && port.siblings.contains(&key.ifindex);
            (**ifindex == key.ifindex || is_sibling) && port.policies.audited.contains(&direction)
        });
        for ifindex in Vec::from_iter(audited.map(|(ifindex, _)| *ifindex)) {
            let peers = (direction, vec![Selector::Outside]);
            self.add(ifindex, peers, (key.protocol, key.port), domains);
        }
    }

    /// Names a service by its number, or else a container by its address.
    fn identify(&mut self, number: u32, ip: IpAddr, endpoints: &[Endpoint]) -> Option<Selector> {
        if number == 0 {
            let its = endpoints
                .iter()
                .find(|it| it.ips.contains(&ip) && !is_placeholder(&it.name));
            return Some(its.map_or(Selector::Addresses(ip.into()), |it| {
                Selector::Container(it.name.clone())
            }));
        }
        let is_it = |name: &&String| identity(name) == number && !is_placeholder(name);
        let announced = endpoints
            .iter()
            .filter_map(|it| it.service.as_ref())
            .find(is_it)
            .cloned();
        let stored = || {
            self.cluster
                .state(|it| it.services().map(|it| &it.name).find(is_it).cloned())
        };
        let name = announced.or_else(stored)?;
        self.services.insert(number, name.clone());
        Some(Selector::Service(name))
    }

    /// The names from which a container has got an address, or else that address.
    fn servers_at(&mut self, ifindex: u32, server: SocketAddr, domains: &Domains) -> Vec<Selector> {
        let (
            Some(Audited {
                port,
                network,
                last_names,
            }),
            ip,
        ) = (self.ports.get(&ifindex), server.ip())
        else {
            return Vec::new();
        };
        let names = domains
            .names_of(ifindex, ip)
            .chain(last_names.iter().flat_map(|seen| seen.names_of(ip)));
        let names: BTreeSet<_> = names
            .filter_map(|name| DomainPattern::exactly(&name))
            .collect();
        if !names.is_empty() {
            return names.into_iter().map(Selector::Dns).collect();
        }
        let is_complete = last_names.as_ref().map_or_else(
            || domains.watch().seen(ifindex, |seen| seen.is_complete),
            |seen| seen.is_complete,
        );
        // Resolvers are always known by their addresses.
        if !is_complete && server.port() != DNS_PORT {
            self.is_unsaved |= self
                .records
                .of(port.port.endpoint.vni, *network)
                .gaps
                .insert(format!(
                    "the agent has missed DNS lookups of {}, so a suggestion may show an address \
                 instead of a DNS name: to get the name, restart its containers, and start a new \
                 record with 'policy suggest --reset'",
                    port.port.selector()
                ));
        }
        vec![Selector::Addresses(ip.into())]
    }

    fn add(
        &mut self,
        ifindex: u32,
        (direction, peers): (PolicyDirection, Vec<Selector>),
        (protocol, port): (u8, u16),
        domains: &Domains,
    ) {
        // A DNS client repeats its query over TCP when a response is large, which an audit rarely sees.
        if (protocol, port) == (PROTO_UDP, DNS_PORT) {
            self.add(
                ifindex,
                (direction, peers.clone()),
                (PROTO_TCP, port),
                domains,
            );
        }
        let Some(Audited {
            port: it, network, ..
        }) = self.ports.get(&ifindex)
        else {
            return;
        };
        // Servers such as FTP's choose from their range, so the next client may get another port.
        let is_published = direction == PolicyDirection::Ingress && peers == [Selector::Outside];
        let range = published_range(it, protocol, port).filter(|_| is_published);
        let ports = (port != 0).then(|| range.unwrap_or(PortRange::one(port)));
        let (protocol, ports) = match protocol {
            PROTO_TCP => (Some(PolicyProtocol::Tcp), ports),
            PROTO_UDP => (Some(PolicyProtocol::Udp), ports),
            ICMP | PROTO_ICMPV6 => (Some(PolicyProtocol::Icmp), None),
            _ => (None, None),
        };
        let record = self.records.of(it.port.endpoint.vni, *network);
        for peer in peers {
            let resolver = peer
                .addresses()
                .filter(|_| port == DNS_PORT && direction == PolicyDirection::Egress);
            self.is_unsaved |= record.insert(Connection {
                is_for_lookups: resolver
                    .is_some_and(|server| domains.replaces_resolver(&it.port, server.ip())),
                subject: it.port.selector(),
                stack: it.port.labels.stack.clone(),
                has_other_networks: it.networks.len() > 1,
                direction,
                peer,
                protocol,
                ports,
            });
        }
    }

    /// Adds a gap to the records of all networks that are in audit mode.
    fn add_gap(&mut self, why: &str) {
        for Audited { port, network, .. } in self.ports.values() {
            let record = self.records.of(port.port.endpoint.vni, *network);
            self.is_unsaved |= record.gaps.insert(why.to_owned());
        }
    }
}

/// The range of a container's published ports that includes a port of this IP protocol.
fn published_range(container: &Port, protocol: u8, port: u16) -> Option<PortRange> {
    let protocol = match protocol {
        PROTO_TCP => PortProtocol::Tcp,
        PROTO_UDP => PortProtocol::Udp,
        _ => return None,
    };
    // Docker passes a container's range to its driver as single ports.
    let ranges = container.published.iter().filter(|(of, _)| *of == protocol);
    let joined = RangeInclusiveSet::from_iter(ranges.map(|(_, range)| range.first..=range.last));
    let (first, last) = joined.get(&port)?.clone().into_inner();
    Some(PortRange { first, last })
}
