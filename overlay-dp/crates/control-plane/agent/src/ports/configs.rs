//! Runtimes' configurations that differ from their networks. Containers start all the same, so
//! only the log and `verify` tell that a field has no effect.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use overlay_api::findings::Code;

use crate::local::ContainerPort;
use crate::report::Report;

/// The differences at each configuration's last attach, by the owner of its attachments.
#[derive(Default)]
pub struct ConfigDifferences(Mutex<BTreeMap<String, Vec<String>>>);

impl ConfigDifferences {
    /// Replaces a configuration's differences, and logs the new ones.
    pub fn set(&self, owner: String, differences: Vec<String>) {
        let mut all = self.0.lock();
        let before = all.remove(&owner).unwrap_or_default();
        for difference in differences.iter().filter(|it| !before.contains(it)) {
            tracing::warn!("the configuration {owner} {difference}");
        }
        if !differences.is_empty() {
            all.insert(owner, differences);
        }
    }

    /// Reports the differences of the configurations that these ports come from.
    pub fn check(&self, ports: &[ContainerPort], report: &mut Report) {
        let attachments = || ports.iter().filter_map(|it| it.local.attachment.as_ref());
        let all = self.0.lock();
        let in_use = all
            .iter()
            .filter(|(owner, _)| attachments().any(|it| it.owner == **owner));
        for (owner, differences) in in_use {
            for difference in differences {
                let problem = format!(
                    "at its last use, it {difference}: correct it, or create the network anew"
                );
                report.add(Code::OptionIneffective, owner, problem);
            }
        }
    }
}
