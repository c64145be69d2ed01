//! Follows a network that need not be attached here.

use std::sync::Arc;
use std::time::Instant;

use overlay_core::model::{Endpoint, HostId, Vni};
use tokio::time::sleep_until;

use super::Members;
use crate::api::MemberState;

/// A temporary interest in a network, which need not be attached here.
#[must_use = "dropping it ends the interest"]
pub struct NetworkSubscription {
    members: Arc<Members>,
    vni: Vni,
}

impl NetworkSubscription {
    pub(crate) fn new(members: Arc<Members>, vni: Vni) -> NetworkSubscription {
        members.replica.publish(|view| view.look(vni));
        NetworkSubscription { members, vni }
    }

    /// The network's endpoints, once all hosts that are up have sent theirs, or at `deadline`.
    pub async fn all(&self, deadline: Instant) -> Vec<(HostId, Endpoint)> {
        self.wait_for_hosts(deadline).await;
        self.members.replica.view(|view| view.endpoints(self.vni))
    }

    /// The host that has the endpoint with this name. Waits as [`NetworkSubscription::all`] does.
    pub async fn whose_name(&self, name: &str, deadline: Instant) -> Option<HostId> {
        self.wait_for_hosts(deadline).await;
        self.members
            .replica
            .view(|view| view.whose_name(self.vni, name))
    }

    async fn wait_for_hosts(&self, deadline: Instant) {
        let members = &self.members;
        // No response will come from hosts that are down.
        let waiting = || {
            let unheard = members.replica.view(|view| view.unheard(self.vni));
            let states = members.states();
            let may_speak = |host| states.get(host) != Some(&MemberState::Down);
            unheard.iter().any(may_speak)
        };
        let mut heard = members.received.subscribe();
        while waiting() && Instant::now() < deadline {
            tokio::select! {
                _ = heard.changed() => {}
                () = sleep_until(deadline.into()) => {}
            }
        }
    }
}

impl Drop for NetworkSubscription {
    fn drop(&mut self) {
        self.members
            .replica
            .publish(|view| view.look_away(self.vni));
    }
}
