//! Matches hosts with nodes, and records who knows which token. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::model::{Host, HostId, is_same_name};

use super::Observed;
use crate::client::Node;
use crate::installation::{Role, Roster};

/// A node's host: the one with its address, or else the only one with its name.
pub fn host_of<'a>(node: &Node, hosts: &'a [Host]) -> Option<&'a Host> {
    hosts
        .iter()
        .find(|host| Some(host.vtep) == node.address)
        .or_else(|| {
            let mut named = hosts
                .iter()
                .filter(|host| is_same_name(&host.name, &node.name));
            named.next().filter(|_| named.next().is_none())
        })
}

/// The live hosts that may belong to a ready node which has none yet. A machine that has left the swarm and
/// joined it again is such a node.
pub fn hosts_to_ask(observed: &Observed) -> Vec<HostId> {
    let Observed {
        settings,
        nodes,
        hosts,
        ..
    } = observed;
    let ready = BTreeSet::from_iter(
        nodes
            .iter()
            .filter(|node| node.is_ready)
            .map(|node| &node.id),
    );
    let node_of = |host: &HostId| {
        settings
            .roster
            .nodes
            .get(host)
            .filter(|node| ready.contains(node))
    };
    let is_complete = BTreeSet::from_iter(hosts.alive.iter().filter_map(node_of)) == ready;
    let unmatched = hosts
        .alive
        .iter()
        .filter(|host| **host != hosts.me && node_of(host).is_none());
    unmatched.filter(|_| !is_complete).copied().collect()
}

/// The stored roster, with what this round has learned. While the hosts follow the nodes, this drops no node.
pub fn updated(observed: &Observed) -> Roster {
    let Observed {
        settings,
        nodes,
        hosts,
        ..
    } = observed;
    let mut roster = Roster {
        nodes: nodes_of_hosts(observed),
        managers: hosts
            .all
            .iter()
            .filter(|host| host.manager)
            .map(|host| host.id)
            .collect(),
        token_holders: BTreeMap::new(),
    };
    if !settings.follow {
        let existing = BTreeSet::from_iter(hosts.all.iter().map(|host| host.id));
        roster.nodes.retain(|host, _| existing.contains(host));
        return roster;
    }
    roster
        .token_holders
        .clone_from(&settings.roster.token_holders);
    // Swarm's managers can read the settings, and our service gives the workers' token to every node.
    let informed = nodes
        .iter()
        .filter(|node| node.is_manager || settings.installed.is_some());
    let members = roster
        .nodes
        .iter()
        .map(|(host, node)| (node, roster.managers.contains(host)));
    for (node, is_manager) in informed
        .map(|node| (&node.id, node.is_manager))
        .chain(members)
    {
        let role = roster
            .token_holders
            .entry(node.clone())
            .or_insert(Role::Worker);
        if is_manager {
            *role = Role::Manager;
        }
    }
    roster
}

fn nodes_of_hosts(observed: &Observed) -> BTreeMap<HostId, String> {
    let Observed {
        settings,
        nodes,
        hosts,
        claims,
        ..
    } = observed;
    let mut all = settings.roster.nodes.clone();
    let listed = BTreeMap::from_iter(nodes.iter().map(|node| (&node.id, node)));
    all.extend(
        claims
            .clone()
            .into_iter()
            .filter(|(_, node)| listed.contains_key(node)),
    );
    // Agents that are down don't report their node.
    let matched = BTreeSet::from_iter(all.values().cloned());
    for node in nodes.iter().filter(|node| !matched.contains(&node.id)) {
        let Some(host) = host_of(node, &hosts.all).filter(|host| !claims.contains_key(&host.id))
        else {
            continue;
        };
        // A host outside the swarm may have the name of a node without an agent.
        let is_plausible = node.has_driver || node.is_ready && Some(host.vtep) == node.address;
        // A new machine may have the name or the address of a lost host.
        let is_free = all.get(&host.id).is_none_or(|former| {
            node.is_ready
                && hosts.alive.contains(&host.id)
                && is_same_name(&host.name, &node.name)
                && listed.get(former).is_none_or(|former| !former.is_ready)
        });
        if is_plausible && is_free {
            all.insert(host.id, node.id.clone());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::installation::Settings;
    use crate::swarm::membership::Hosts;

    #[test]
    fn a_host_keeps_its_node_until_the_machine_has_joined_again() {
        let hosts = [Host {
            id: HostId(1),
            name: "one".to_owned(),
            vtep: [192, 0, 2, 1].into(),
            data_port: 4790,
            esp_port: 4500,
            control_port: 2377,
            gossip_port: 7947,
            manager: false,
        }];
        let node = |id: &str, last, is_ready, has_driver| Node {
            id: id.to_owned(),
            name: "one".to_owned(),
            address: Some([192, 0, 2, last].into()),
            is_ready,
            has_driver,
            ..Node::default()
        };
        for (known, nodes, expected) in [
            (None, vec![node("namesake", 2, true, false)], None),
            (
                None,
                vec![node("former-owner-of-the-address", 1, false, false)],
                None,
            ),
            (None, vec![node("a", 2, true, true)], Some("a")),
            (Some("a"), vec![], Some("a")),
            (
                Some("a"),
                vec![Node {
                    name: "two".to_owned(),
                    ..node("heir-of-the-address", 1, true, true)
                }],
                Some("a"),
            ),
            (
                Some("a"),
                vec![node("a", 1, true, true), node("namesake", 2, true, true)],
                Some("a"),
            ),
            (
                Some("a"),
                vec![node("b", 1, true, false), node("a", 1, false, true)],
                Some("b"),
            ),
        ] {
            let mut observed = Observed {
                settings: Settings::default(),
                nodes,
                hosts: Hosts {
                    me: HostId(2),
                    all: hosts.to_vec(),
                    alive: [HostId(1)].into(),
                },
                has_quorum: true,
                claims: BTreeMap::new(),
                confirmed: BTreeMap::new(),
            };
            observed
                .settings
                .roster
                .nodes
                .extend(known.map(|id| (HostId(1), id.to_owned())));
            let found = nodes_of_hosts(&observed).remove(&HostId(1));
            assert_eq!(found.as_deref(), expected, "{observed:?}");
            observed.hosts.alive.clear();
            let when_lost = nodes_of_hosts(&observed).remove(&HostId(1));
            assert_eq!(when_lost.as_deref(), known.or(expected), "{observed:?}");
        }
    }
}
