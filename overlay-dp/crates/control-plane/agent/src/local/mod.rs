//! What only this host knows, and must still know after a crash: its ports and static entries.

pub mod copy;
mod journal;
mod labels;
mod port;
pub mod released;
mod sequence;
mod store;
#[cfg(test)]
pub mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;

use overlay_api::PortProtocol;
use overlay_core::model::{MacAddr, Vni};
use overlay_dataplane::tables::StaticEntry;
use serde::{Deserialize, Serialize};

pub use journal::fuzzing;
pub use labels::{Labels, ScopedLabel};
pub use port::{
    Bridge, BridgeIps, ContainerPort, Sandbox, check_may_publish, gateways_for, open_netns,
    unless_gone, why_no_router, with_prefixes,
};
use sequence::Sequence;
pub use store::{Saved, Store};

/// The ports and static entries, with indexes.
#[derive(Clone, Debug, Default)]
pub struct LocalState {
    /// By the name of their interface on the host.
    ports: Sequence<String, ContainerPort>,
    /// The positions in `ports` that each key finds.
    index: HashMap<Lookup, BTreeSet<u64>>,
    statics: Sequence<(Vni, MacAddr), StaticEntry>,
    /// How many ports and static entries each network has. Never zero.
    networks: BTreeMap<Vni, usize>,
    uplink: Option<String>,
}

/// A key by which ports are found. Only the first two find routers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Lookup {
    /// The ifindex of the host end.
    Ifindex(u32),
    /// The router of a network.
    Router(Vni),
    /// The containers of a network.
    Containers(Vni),
    /// The endpoint's name.
    Name(String),
    /// The tasks of a service: see [`Lookup::tasks`].
    Tasks(Vni, String),
    /// The network namespace, as it is shown to users.
    Netns(String),
    /// A single port of the host that is published for the container.
    HostPort(PortProtocol, u16),
    /// The containers for which a range of ports is published.
    HostRanges,
    /// A runtime's ID of the container.
    RuntimeId(String),
    /// Docker's ID of the endpoint.
    Docker(String),
    /// The resolv.conf that is written for the container.
    ResolvConf(PathBuf),
}

/// A change. Each line of the journal has one or more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Sets the uplink that the data path is set up for.
    Uplink(String),
    /// Adds a port, or replaces the one with the same interface.
    Port(Box<ContainerPort>),
    /// Removes the port with this interface, if there is one.
    PortGone(String),
    /// Adds a static entry, or replaces the one for the same MAC address.
    Static(StaticEntry),
    /// Removes a static entry.
    StaticGone(Vni, MacAddr),
}

impl Lookup {
    /// The key of a service's tasks. Service names ignore case.
    pub fn tasks(vni: Vni, service: &str) -> Lookup {
        Lookup::Tasks(vni, service.to_ascii_lowercase())
    }

    /// All keys that find a port.
    fn of(port: &ContainerPort) -> Vec<Lookup> {
        let (endpoint, local) = (&port.endpoint, &port.local);
        let mut keys = vec![Lookup::Ifindex(port.ifindex())];
        if endpoint.router {
            keys.push(Lookup::Router(endpoint.vni));
            return keys;
        }
        keys.extend([
            Lookup::Containers(endpoint.vni),
            Lookup::Name(endpoint.name.clone()),
            Lookup::Netns(local.netns.clone()),
        ]);
        let (service, runtime) = (endpoint.service.iter(), local.attachment.iter());
        keys.extend(service.map(|service| Lookup::tasks(endpoint.vni, service)));
        keys.extend(runtime.map(|attachment| Lookup::RuntimeId(attachment.id.clone())));
        keys.extend(port.publish.iter().map(|it| match it.is_range() {
            true => Lookup::HostRanges,
            false => Lookup::HostPort(it.protocol, it.host_port),
        }));
        keys.extend(port.docker.clone().map(Lookup::Docker));
        keys.extend(port.resolv_conf.clone().map(Lookup::ResolvConf));
        keys
    }
}

impl LocalState {
    /// All ports, in the order in which they were last changed.
    pub fn ports(&self) -> impl ExactSizeIterator<Item = &ContainerPort> {
        self.ports.values()
    }

    /// All ports except routers.
    pub fn containers(&self) -> impl Iterator<Item = &ContainerPort> {
        self.ports().filter(|port| !port.endpoint.router)
    }

    /// The port with this interface.
    pub fn port(&self, interface: &str) -> Option<&ContainerPort> {
        self.ports.get(interface)
    }

    /// The port with this ifindex. After a reboot several may have it, and the newest counts.
    pub fn port_at(&self, ifindex: u32) -> Option<&ContainerPort> {
        self.find(&Lookup::Ifindex(ifindex)).next_back()
    }

    /// This host's router in a network.
    pub fn router(&self, vni: Vni) -> Option<&ContainerPort> {
        self.find(&Lookup::Router(vni)).next()
    }

    /// The ports that a key finds, oldest first.
    pub fn find(&self, key: &Lookup) -> impl DoubleEndedIterator<Item = &ContainerPort> + use<'_> {
        let positions = self.index.get(key).into_iter().flatten();
        positions.filter_map(|position| self.ports.at(*position))
    }

    /// All static entries, in the order in which they were added.
    pub fn statics(&self) -> impl ExactSizeIterator<Item = &StaticEntry> {
        self.statics.values()
    }

    /// The static entry for a MAC.
    pub fn static_entry(&self, vni: Vni, mac: MacAddr) -> Option<&StaticEntry> {
        self.statics.get(&(vni, mac))
    }

    /// The networks with a port or a static entry.
    pub fn networks(&self) -> impl ExactSizeIterator<Item = Vni> {
        self.networks.keys().copied()
    }

    /// The uplink that the data path was set up for.
    pub fn uplink(&self) -> Option<&str> {
        self.uplink.as_deref()
    }

    /// Applies a change in memory.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Uplink(name) => self.uplink = Some(name),
            Change::Port(mut port) => {
                // The records of earlier releases only have the labels.
                port.update_stack();
                self.remove_port(&port.local.port);
                *self.networks.entry(port.endpoint.vni).or_default() += 1;
                let keys = Lookup::of(&port);
                let position = self.ports.push(port.local.port.clone(), *port);
                for key in keys {
                    self.index.entry(key).or_default().insert(position);
                }
            }
            Change::PortGone(interface) => self.remove_port(&interface),
            Change::Static(entry) => {
                self.remove_static(entry.vni, entry.mac);
                *self.networks.entry(entry.vni).or_default() += 1;
                self.statics.push((entry.vni, entry.mac), entry);
            }
            Change::StaticGone(vni, mac) => self.remove_static(vni, mac),
        }
    }

    fn remove_port(&mut self, interface: &str) {
        let Some((position, port)) = self.ports.remove(interface) else {
            return;
        };
        for key in Lookup::of(&port) {
            if let Some(positions) = self.index.get_mut(&key)
                && positions.remove(&position)
                && positions.is_empty()
            {
                self.index.remove(&key);
            }
        }
        self.uncount(port.endpoint.vni);
    }

    fn remove_static(&mut self, vni: Vni, mac: MacAddr) {
        if self.statics.remove(&(vni, mac)).is_some() {
            self.uncount(vni);
        }
    }

    fn uncount(&mut self, vni: Vni) {
        if let Some(count) = self.networks.get_mut(&vni) {
            *count -= 1;
            if *count == 0 {
                self.networks.remove(&vni);
            }
        }
    }

    /// The fewest changes that give the current state.
    fn changes(&self) -> Vec<Change> {
        let uplink = self.uplink.clone().map(Change::Uplink);
        let ports = self.ports().cloned().map(Box::new).map(Change::Port);
        let statics = self.statics().cloned().map(Change::Static);
        uplink.into_iter().chain(ports).chain(statics).collect()
    }
}

impl FromIterator<Change> for LocalState {
    fn from_iter<I: IntoIterator<Item = Change>>(changes: I) -> LocalState {
        let mut state = LocalState::default();
        changes.into_iter().for_each(|change| state.apply(change));
        state
    }
}
