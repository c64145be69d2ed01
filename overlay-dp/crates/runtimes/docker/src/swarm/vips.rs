//! Notices when Swarm gives a running service another VIP, as a leader does that has started without our plugin.
//! Programs that resolve a name only at their start go on using the old one.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use overlay_api::findings::{Code, Finding};
use overlay_core::model::{Service, SwarmService};

use super::{Swarm, swarm_finding};

/// How long `status` reports a change.
const REPORT_PERIOD: Duration = Duration::from_secs(24 * 3600);

impl Swarm {
    /// Records whether a service's `next` copy has other VIPs than the last one. Call this before it is stored.
    pub(super) fn track_vips(&self, name: &str, next: Option<&Service>) -> Result<()> {
        let next = next.and_then(|service| service.swarm.as_ref());
        // Another manager may have stored the change already.
        let last = match next {
            Some(next) => self.last_copies.lock().insert(
                name.to_owned(),
                SwarmService {
                    id: next.id.clone(),
                    vips: next.vips.clone(),
                    ..SwarmService::default()
                },
            ),
            None => self.last_copies.lock().remove(name),
        };
        let last = last.or_else(|| {
            self.agent
                .cluster
                .state(|state| state.service(name)?.swarm.clone())
        });
        let has_changed = last
            .zip(next)
            .is_some_and(|(last, next)| has_other_vip(&last, next));
        let is_obsolete = next.is_none()
            && self
                .store
                .read(|records| records.changed_vips.contains_key(name));
        if !has_changed && !is_obsolete {
            return Ok(());
        }
        self.store.update(|records| {
            if has_changed {
                tracing::warn!(service = name, "Swarm has given a service another VIP");
                records
                    .changed_vips
                    .insert(name.to_owned(), SystemTime::now());
            } else {
                records.changed_vips.remove(name);
            }
        })
    }

    /// Names the services whose VIPs have changed lately.
    pub(super) fn vip_problem(&self) -> Option<Finding> {
        let text = self
            .store
            .read(|records| describe(&records.changed_vips, SystemTime::now()));
        text.map(|text| swarm_finding(Code::VipChanged, text))
    }
}

fn has_other_vip(last: &SwarmService, next: &SwarmService) -> bool {
    let differs = |(vni, vip)| last.vips.get(vni).is_some_and(|former| former != vip);
    last.matches_id(next.id.as_deref()) && next.vips.iter().any(differs)
}

fn describe(changes: &BTreeMap<String, SystemTime>, now: SystemTime) -> Option<String> {
    let recent = changes
        .iter()
        .filter(|(_, time)| now.duration_since(**time).unwrap_or_default() < REPORT_PERIOD);
    let names = Vec::from_iter(recent.map(|(name, _)| name.as_str())).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "Swarm has changed the VIPs of {names} within the last day, as a manager does that \
             leads before it has our plugin: if a client resolves these names only at its start, \
             run 'overlay-dp swarm restart CLIENT'"
        )
    })
}

#[cfg(test)]
mod tests {
    use overlay_core::model::Vni;

    use super::*;

    #[test]
    fn only_another_vip_of_the_same_service_in_the_same_network_is_a_change() {
        let copy = |id: &str, vni, host| SwarmService {
            id: Some(id.to_owned()),
            vips: [(Vni::new(vni).unwrap(), [10, 0, 1, host].into())].into(),
            ..SwarmService::default()
        };
        for (next, expected) in [
            (copy("a", 1, 2), false),
            (copy("a", 1, 3), true),
            (copy("a", 2, 3), false),
            (copy("b", 1, 3), false),
        ] {
            assert_eq!(has_other_vip(&copy("a", 1, 2), &next), expected, "{next:?}");
        }
    }

    #[test]
    fn a_change_is_reported_for_a_day() {
        let (start, hour) = (SystemTime::UNIX_EPOCH, Duration::from_secs(3600));
        let changes = [("db".to_owned(), start), ("web".to_owned(), start + hour)].into();
        let after = |hours| describe(&changes, start + hour * hours);
        assert!(after(2).unwrap().contains("VIPs of db, web within"));
        assert!(after(24).unwrap().contains("VIPs of web within"));
        assert_eq!(after(25), None);
    }
}
