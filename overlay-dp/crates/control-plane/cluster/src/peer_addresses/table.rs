//! The table from hosts to their addresses, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_core::model::{HostId, MacAddr};
use tokio::sync::watch;

use super::offer::Lan;

/// Its `changed` completes once an address is no longer in use.
pub type InUse = watch::Receiver<()>;

/// What differs from the addresses that hosts advertise.
#[derive(Default)]
pub struct Table {
    /// The addresses that tunnels and keys use in place of the advertised ones.
    in_use: BTreeMap<HostId, (IpAddr, watch::Sender<()>)>,
    /// The reverse of `in_use`. The data path knows hosts by address, so no two have the same.
    owners: BTreeMap<IpAddr, HostId>,
    /// The MACs of the hosts whose addresses in use were proven in `lan`.
    macs: BTreeMap<HostId, MacAddr>,
    lan: Option<Lan>,
    /// Where managers have shown their certificates, if the cluster state has another address.
    /// Managers that have all moved need these to agree on a state with their new addresses. Only
    /// connections use them.
    pub seen: BTreeMap<HostId, IpAddr>,
    /// The public addresses of managers behind NAT. They may lead there for all hosts, as in a cloud.
    pub relays: BTreeMap<HostId, IpAddr>,
    /// The hosts whose private addresses pass gossip but no tunnel packets.
    pub unusable: BTreeSet<HostId>,
    /// The hosts with an address in use to which gossip has yet to keep a connection.
    pub unconnected: BTreeSet<HostId>,
}

impl Table {
    /// The address in use for a host, if it isn't just the advertised one.
    pub fn get(&self, host: HostId) -> Option<IpAddr> {
        self.in_use.get(&host).map(|(ip, _)| *ip)
    }

    /// The MAC of a host whose address in use was proven in this host's LAN.
    pub fn mac(&self, host: HostId) -> Option<MacAddr> {
        self.macs.get(&host).copied()
    }

    /// The LAN in which this host may pair with another.
    pub fn lan_for(&self, host: HostId) -> Option<Lan> {
        self.lan.filter(|_| !self.unusable.contains(&host))
    }

    /// Sets the LAN. Returns the hosts whose addresses were proven in another one, and are removed.
    pub fn set_lan(&mut self, lan: Option<Lan>) -> Vec<HostId> {
        if std::mem::replace(&mut self.lan, lan) == lan {
            return Vec::new();
        }
        self.unusable.clear();
        let mut hosts = Vec::from_iter(self.macs.keys().copied());
        hosts.retain(|host| self.remove(*host));
        hosts
    }

    /// The addresses in use that outlast their proofs.
    pub fn lasting(&self) -> BTreeMap<HostId, IpAddr> {
        let all = self.owners.iter().map(|(ip, host)| (*host, *ip));
        all.filter(|(host, _)| self.mac(*host).is_none()).collect()
    }

    /// The addresses at which to call a host that advertises `vtep`, the best one first.
    pub fn candidates(&self, host: HostId, vtep: IpAddr) -> Vec<IpAddr> {
        let mut all: Vec<IpAddr> = self.get(host).into_iter().collect();
        for ip in [vtep].iter().chain(self.seen.get(&host)) {
            if !all.contains(ip) {
                all.push(*ip);
            }
        }
        all
    }

    /// Uses an address for a host. Also returns the hosts whose address has changed: one that had it
    /// before, and then this one. With a `mac`, this replaces any earlier proof.
    pub fn insert(
        &mut self,
        host: HostId,
        ip: IpAddr,
        mac: Option<MacAddr>,
    ) -> (InUse, Vec<HostId>) {
        if let Some((_, sender)) = self.in_use.get(&host).filter(|(had, _)| *had == ip)
            && mac.is_none()
        {
            return (sender.subscribe(), Vec::new());
        }
        let mut changed = self.evict(ip.into(), Some(host));
        self.remove(host);
        let (sender, in_use) = watch::channel(());
        self.in_use.insert(host, (ip, sender));
        self.owners.insert(ip, host);
        self.macs.extend(mac.map(|mac| (host, mac)));
        changed.push(host);
        (in_use, changed)
    }

    /// Goes back to a host's advertised address. Returns whether it had another.
    pub fn remove(&mut self, host: HostId) -> bool {
        self.macs.remove(&host);
        let removed = self.in_use.remove(&host);
        removed.is_some_and(|(ip, _)| self.owners.remove(&ip).is_some())
    }

    /// Stops using addresses that now mean something else, except for one host. Returns their hosts.
    pub fn evict(&mut self, taken: IpNetwork, except: Option<HostId>) -> Vec<HostId> {
        let inside = self.owners.range(taken.network()..);
        let inside = inside.take_while(|(ip, _)| taken.contains(**ip));
        let mut hosts: Vec<HostId> = inside.map(|(_, host)| *host).collect();
        hosts.retain(|host| Some(*host) != except && self.remove(*host));
        hosts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: HostId = HostId(1);
    const B: HostId = HostId(2);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_address_belongs_to_the_host_that_has_proven_it_last() {
        let mut table = Table::default();
        let (first, changed) = table.insert(A, ip("10.0.0.1"), None);
        assert_eq!(changed, [A]);
        assert_eq!(table.insert(A, ip("10.0.0.1"), None).1, []);
        assert!(first.has_changed().is_ok());
        assert_eq!(table.insert(B, ip("10.0.0.1"), None).1, [A, B]);
        assert!(first.has_changed().is_err());
        assert_eq!(table.insert(B, ip("10.0.0.2"), None).1, [B]);
        assert_eq!(table.lasting(), [(B, ip("10.0.0.2"))].into());
    }

    #[test]
    fn an_address_in_a_lan_ends_with_that_lan() {
        let (mut table, mac) = (Table::default(), MacAddr([2; 6]));
        let subnet = "10.0.0.0/24".parse().unwrap();
        let lan = Some(Lan { mac, subnet });
        table.set_lan(lan);
        let (in_use, _) = table.insert(A, ip("10.0.0.1"), Some(mac));
        table.insert(B, ip("10.0.0.2"), None);
        assert!(table.lasting().into_keys().eq([B]));
        assert_eq!(table.set_lan(lan), []);
        assert_eq!(table.set_lan(None), [A]);
        assert!(in_use.has_changed().is_err() && table.get(A).is_none());
    }

    #[test]
    fn an_address_yields_to_networks_and_to_other_hosts() {
        let mut table = Table::default();
        table.insert(A, ip("10.0.0.1"), None);
        table.insert(B, ip("10.0.1.1"), None);
        assert_eq!(table.evict(ip("10.0.1.1").into(), Some(B)), []);
        assert_eq!(table.evict("10.0.0.0/24".parse().unwrap(), None), [A]);
        assert_eq!(table.evict(ip("10.0.1.1").into(), Some(A)), [B]);
        assert!(table.lasting().is_empty());
    }
}
