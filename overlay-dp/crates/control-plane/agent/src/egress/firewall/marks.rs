//! Records what is changed on the host, before it is changed, so that a dead agent's changes can be
//! undone too.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use overlay_api::Instance;
use overlay_host::Netlink;
use overlay_netfilter::nftables::Nftables;
use overlay_storage::JsonFile;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::{iptables, sysctl, table};
use crate::host_firewall::firewalld;

const FILE: &str = "firewall.json";

/// The recorded changes, with their file.
pub struct Marks {
    /// The changes, of which the file may lack the latest.
    pub made: Made,
    boot: String,
    file: JsonFile<Stored>,
    saved: Stored,
}

/// Changes to the host.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Made {
    /// Whether the nftables table and the routing rules may exist.
    pub table: bool,
    /// The programs to which rules were added.
    pub iptables: BTreeSet<String>,
    /// The settings that were changed, with their previous values.
    #[serde(flatten)]
    pub sysctls: sysctl::Changes,
    /// Whether our interfaces were added to a zone of firewalld.
    #[serde(default)]
    pub firewalld: bool,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Stored {
    /// The boot during which the changes were made. They don't outlive it.
    #[serde(default)]
    boot: String,
    #[serde(flatten)]
    made: Made,
}

impl Stored {
    /// The changes that are still in effect during a boot. An unknown boot is no proof of a reboot.
    fn during(self, boot: Option<&str>) -> Stored {
        if self.boot.is_empty() || boot.is_none_or(|boot| boot == self.boot) {
            self
        } else {
            Stored::default()
        }
    }
}

impl Marks {
    /// Reads the recorded changes. There are none without a file, or after a reboot.
    pub fn load(instance: &Instance) -> Result<Marks> {
        let file: JsonFile<Stored> = JsonFile::new(&instance.state_dir(), FILE)?;
        let boot = boot();
        let saved = file.load()?.during(boot.as_deref());
        let boot = boot.unwrap_or_else(|| saved.boot.clone());
        Ok(Marks {
            made: saved.made.clone(),
            boot,
            file,
            saved,
        })
    }

    /// Whether there is nothing to undo.
    pub fn is_empty(&self) -> bool {
        self.made == Made::default()
    }

    /// Saves the changes, if there are new ones.
    pub fn save(&mut self) -> Result<()> {
        let mut stored = Stored::default();
        if !self.is_empty() {
            stored.boot.clone_from(&self.boot);
            stored.made.clone_from(&self.made);
        }
        if stored != self.saved {
            self.file.save(&stored)?;
            self.saved = stored;
        }
        Ok(())
    }

    /// Undoes all changes, and returns a line or an error for each. What can't be undone stays
    /// recorded. Blocks the thread.
    pub fn undo(&mut self, instance: &Instance, host: &Netlink) -> Vec<Result<String>> {
        let made = &mut self.made;
        let mut lines = Vec::new();
        if made.firewalld {
            lines.push(firewalld::remove().inspect(|_| made.firewalld = false));
        }
        made.iptables.retain(|program| {
            let removed = iptables::remove(instance, program);
            let is_left = removed.is_err();
            lines.push(removed.map(|()| format!("removed our rules from {program}")));
            is_left
        });
        lines.extend(made.sysctls.restore(sysctl::ROOT.as_ref(), false));
        // Without the table, forwarding that is still on would be open.
        if made.table && made.sysctls.is_empty() {
            lines.push(remove_table(instance, host).inspect(|_| made.table = false));
        }
        lines.extend(self.save().err().map(Err));
        lines
    }
}

fn remove_table(instance: &Instance, host: &Netlink) -> Result<String> {
    Handle::current().block_on(host.set_routing_rules(&BTreeSet::new()))?;
    let name = table::name(instance);
    let removed = Nftables::open().and_then(|mut nftables| {
        nftables.for_bridges(|nftables| nftables.remove(&name))?;
        nftables.remove(&name)
    });
    removed.with_context(|| format!("can't remove nftables table {name}"))?;
    Ok(format!("removed nftables table {name}"))
}

/// The id of the current boot, if it can be read.
fn boot() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    Some(id.ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `tests/released` has the files that the releases left.
    #[test]
    fn what_the_released_versions_changed_is_known() {
        for (release, iptables, sysctls) in [
            ("bed39b3", &[][..], 3),
            ("3c76982", &[], 3),
            ("0fd87a7e", &["iptables"], 5),
            ("16816d0b", &["iptables"], 5),
            ("7095364b", &["iptables"], 5),
            ("8dbaa35b", &["iptables"], 0),
        ] {
            let root = env!("CARGO_MANIFEST_DIR");
            let dir = format!("{root}/../../../../tests/released/{release}/h1");
            let file: JsonFile<Stored> = JsonFile::new(dir.as_ref(), FILE).unwrap();
            let made = file.load().unwrap().made;
            assert!(made.table && made.iptables.iter().eq(iptables));
            let written = serde_json::to_value(&made).unwrap();
            assert_eq!(written["sysctls"].as_array().unwrap().len(), sysctls);
        }
    }

    #[test]
    fn changes_are_forgotten_only_after_a_known_reboot() {
        let mut stored = Stored {
            boot: "a".to_owned(),
            ..Stored::default()
        };
        stored.made.table = true;
        let is_kept = |boot| stored.clone().during(boot).made.table;
        assert_eq!(
            [Some("a"), None, Some("b")].map(is_kept),
            [true, true, false]
        );
    }
}
