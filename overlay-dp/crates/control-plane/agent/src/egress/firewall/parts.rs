//! The rules, split by the object that each part belongs to.
//!
//! The nftables table is the union of what the parts contribute, and conntrack entries go stale
//! part by part. So comparing only the parts that have changed gives the same commands as comparing
//! all rules.

use std::collections::BTreeMap;

use overlay_core::model::Vni;

use super::rules::{EgressInterface, Rules};

/// The object that rules or sockets belong to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The router of a network. These sort first.
    Router(Vni),
    /// The service with this name.
    Service(String),
    /// Swarm's tasks in a network.
    Tasks(Vni),
    /// The container's port with this ifindex.
    Port(u32),
    /// All containers on Docker's gateway bridge. Several ports may have the same address there.
    Bridge,
    /// The network policies of the pod behind the port with this ifindex.
    Pod(u32),
    /// The egress rules with this id, which pods share.
    RuleSet(u64),
    /// `overlay-dp monitor`.
    Monitor,
}

/// New rules for some objects.
#[derive(Default)]
pub struct Update {
    /// Empty rules remove a part.
    pub parts: BTreeMap<Owner, Rules>,
    /// See [`Rules::redirects`].
    pub redirects: bool,
}

/// The wanted rules, and how they differ from those that the host has.
#[derive(Default)]
pub struct Parts {
    wanted: Update,
    /// What the host has of the parts that have changed.
    applied: Update,
}

impl Parts {
    /// Changes the wanted rules.
    pub fn update(&mut self, update: Update) {
        let Parts { wanted, applied } = self;
        if std::mem::replace(&mut wanted.redirects, update.redirects) != update.redirects {
            for (owner, rules) in &wanted.parts {
                let entry = applied.parts.entry(owner.clone());
                entry.or_insert_with(|| rules.clone());
            }
        }
        for (owner, rules) in update.parts {
            let before = match rules == Rules::default() {
                true => wanted.parts.remove(&owner),
                false => wanted.parts.insert(owner.clone(), rules),
            };
            let entry = applied.parts.entry(owner);
            entry.or_insert(before.unwrap_or_default());
        }
    }

    /// The parts that have changed, as the host has them and as they are wanted.
    pub fn changed(&self) -> (Rules, Rules) {
        let Parts { wanted, applied } = self;
        let owners = applied.parts.keys();
        let now = owners.filter_map(|owner| wanted.parts.get(owner));
        let before = merge(applied.parts.values(), applied.redirects);
        (before, merge(now, wanted.redirects))
    }

    /// Records that the host has the wanted rules.
    pub fn mark_applied(&mut self) {
        self.applied.parts.clear();
        self.applied.redirects = self.wanted.redirects;
    }

    /// All wanted rules.
    pub fn all(&self) -> Rules {
        merge(self.wanted.parts.values(), self.wanted.redirects)
    }

    /// The wanted rules, part by part.
    pub fn wanted(&self) -> impl Iterator<Item = &Rules> {
        self.wanted.parts.values()
    }

    /// Whether the host needs no change.
    pub fn is_empty(&self) -> bool {
        self.wanted.parts.values().all(Rules::is_empty)
    }

    /// The interfaces of all routers.
    pub fn routers(&self) -> impl Iterator<Item = &EgressInterface> {
        let parts = self.wanted.parts.iter();
        let routers = parts.take_while(|(owner, _)| matches!(owner, Owner::Router(_)));
        routers.flat_map(|(_, rules)| &rules.routers)
    }
}

fn merge<'a>(parts: impl Iterator<Item = &'a Rules>, redirects: bool) -> Rules {
    let mut all = Rules {
        redirects,
        ..Rules::default()
    };
    for part in parts {
        all.routers.extend_from_slice(&part.routers);
        all.published.extend_from_slice(&part.published);
        all.kept.extend_from_slice(&part.kept);
        all.port_options.extend(part.port_options.clone());
        all.containers.extend(&part.containers);
        all.vips.extend(&part.vips);
        all.bridge_filters.extend(part.bridge_filters.clone());
        all.pods.extend(&part.pods);
        all.rule_sets.extend(part.rule_sets.clone());
        all.is_watched |= part.is_watched;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::Backend;

    fn published(port: u16) -> Rules {
        let backend = Backend {
            ip: [10, 0, 0, 2].into(),
            via: [10, 0, 0, 2].into(),
            port: 80,
            draining: false,
        };
        Rules {
            published: vec![(format!("{port}:80").parse().unwrap(), vec![backend])],
            ..Rules::default()
        }
    }

    fn update(parts: impl IntoIterator<Item = (u32, Rules)>) -> Update {
        let parts = parts
            .into_iter()
            .map(|(it, rules)| (Owner::Port(it), rules));
        Update {
            parts: parts.collect(),
            redirects: false,
        }
    }

    fn with_ports(count: u16) -> Parts {
        let mut parts = Parts::default();
        parts.update(update((1..=count).map(|it| (it.into(), published(it)))));
        parts.mark_applied();
        parts
    }

    #[test]
    fn only_the_parts_that_have_changed_are_compared() {
        let mut parts = with_ports(100);
        parts.update(update([(7, published(8080))]));
        assert_eq!(parts.changed(), (published(7), published(8080)));
        assert_eq!(parts.all().published.len(), 100);
    }

    #[test]
    fn changes_accumulate_until_they_are_applied() {
        let mut parts = with_ports(2);
        parts.update(update([(1, published(8080))]));
        parts.update(update([(1, Rules::default()), (3, published(1))]));
        assert_eq!(parts.changed(), (published(1), published(1)));
        parts.mark_applied();
        assert_eq!(parts.changed(), Default::default());
        parts.update(update([2, 3].map(|it| (it, Rules::default()))));
        assert!(parts.is_empty());
    }

    #[test]
    fn turning_redirects_on_changes_all_parts() {
        let mut parts = with_ports(2);
        let before = parts.all();
        parts.update(Update {
            redirects: true,
            ..Update::default()
        });
        assert_eq!(parts.changed(), (before, parts.all()));
        assert!(parts.all().redirects);
    }
}
