//! Finds the record of a machine that joins again because it was reinstalled without leaving first.

use std::time::Duration;

use overlay_core::model::{Host, HostId};
use overlay_raft::Raft;
use tokio::time::Instant;

use super::admit::Admission;
use crate::managers::request_error::{RequestError, read};

/// How long a host behind NAT has to show that it is alive. Only its name links it to the joiner,
/// and it or this manager may just be starting.
const GRACE: Duration = Duration::from_secs(5);

impl Admission {
    /// The dead host whose place `joiner` takes.
    pub(super) async fn find_predecessor(
        &self,
        raft: &Raft,
        joiner: &Host,
    ) -> Result<Option<HostId>, RequestError> {
        let mut candidates: Vec<Host> = read(raft, |machine| {
            let others = machine.state().hosts().filter(|host| host.id != self.me);
            others
                .filter(|host| may_replace(joiner, host))
                .cloned()
                .collect()
        })?;
        candidates.sort_by_key(|host| host.vtep != joiner.vtep);
        let now = Instant::now();
        for host in candidates {
            let deadline = if host.vtep == joiner.vtep {
                now
            } else {
                now + GRACE
            };
            // An outdated host only seems to be down, unless the joiner has taken its address.
            let is_running =
                host.vtep != joiner.vtep && self.members.outdated().contains_key(&host.id);
            if !is_running && !self.members.is_live_by(host.id, deadline).await {
                return Ok(Some(host.id));
            }
        }
        Ok(None)
    }
}

/// A host behind NAT has no address to compare. A worker's token must not remove such a manager.
fn may_replace(joiner: &Host, old: &Host) -> bool {
    old.name == joiner.name
        && (old.vtep == joiner.vtep || old.is_behind_nat() && (joiner.manager || !old.manager))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn behind_nat_the_name_and_the_role_decide() {
        let host = |id, name, manager| {
            Config::new("", name, HostId(id).path_addr())
                .info()
                .host(HostId(id), manager)
        };
        assert!(may_replace(&host(2, "nas", false), &host(1, "nas", false)));
        assert!(may_replace(&host(2, "nas", true), &host(1, "nas", true)));
        assert!(!may_replace(&host(2, "nas", false), &host(1, "nas", true)));
        assert!(!may_replace(&host(2, "tv", true), &host(1, "nas", false)));
        let public = Host {
            vtep: [192, 0, 2, 1].into(),
            ..host(1, "nas", false)
        };
        assert!(!may_replace(&host(2, "nas", true), &public));
    }
}
