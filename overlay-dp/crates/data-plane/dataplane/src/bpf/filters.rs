//! Takes over the filters of an earlier agent.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use anyhow::Result;
use overlay_common::policy::Filter;
use overlay_core::rules::{RuleSet, RuleSets};

use super::{Bpf, absent_is_fine};

impl Bpf {
    /// Deletes the filters of ports that are gone, and the rules that no filter uses. Returns the
    /// pod rules of each filter that is left, by ifindex.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn take_over_filters(
        &mut self,
        is_port: impl Fn(u32) -> bool,
    ) -> Result<BTreeMap<u32, RuleSets>> {
        let maps = &mut self.maps.tables;
        let filters: Vec<(u32, Filter)> = maps.filters.iter().collect::<Result<_, _>>()?;
        let mut entries: BTreeMap<_, _> = maps.rules.iter().collect::<Result<_, _>>()?;
        let (mut sets, mut pods) = (HashMap::new(), BTreeMap::new());
        for (ifindex, filter) in filters {
            if !is_port(ifindex) {
                absent_is_fine(maps.filters.remove(&ifindex))?;
                continue;
            }
            for id in filter.ids() {
                let find = || Arc::new(RuleSet::find(id, &entries));
                sets.entry(id).or_insert_with(find);
            }
            let of_pod = |direction| sets.get(&filter.sets(direction).pod).cloned();
            pods.insert(ifindex, RuleSets::new(of_pod));
        }
        for key in sets.values().flat_map(|set| set.entries().keys()) {
            entries.remove(key);
        }
        for key in entries.keys() {
            absent_is_fine(maps.rules.remove(key))?;
        }
        Ok(pods)
    }
}
