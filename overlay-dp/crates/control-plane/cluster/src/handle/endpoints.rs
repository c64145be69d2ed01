//! Endpoints and their multicast groups: announces those of this host, and finds those of others.

use std::collections::BTreeSet;
use std::time::Instant;

use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;

use super::{Cluster, LOOKUP_TIMEOUT};
use crate::api::{Announcements, Event, Incarnations};
use crate::error::Error;
use crate::members::subscription::NetworkSubscription;

impl Cluster {
    /// Announces an endpoint of this host, or a change to it, to all hosts.
    ///
    /// # Errors
    /// Returns an error if this host has too many endpoints, or if other hosts would reject this
    /// one according to the cluster state as known here.
    pub fn publish(&self, endpoint: Endpoint) -> Result<(), Error> {
        self.parts.replica.publish(|view| {
            let fault = |problem: String| Error::Endpoint {
                name: endpoint.name.clone(),
                problem,
            };
            if view.state().network(endpoint.vni).is_none() {
                return Err(Error::NoNetwork(endpoint.vni));
            }
            let checked = view.state().check(self.parts.me, &endpoint);
            checked.map_err(|error| fault(error.to_string()))?;
            if view.own.is_full() {
                return Err(fault("this host has too many endpoints".into()));
            }
            view.publish(endpoint);
            Ok(())
        })
    }

    /// Whether the address of one of Swarm's tasks is also another task's, or a VIP.
    pub fn has_contested_address(&self) -> bool {
        self.view(|view| view.has_contested_address())
    }

    /// The [`Endpoint::assigned`] for an address that Swarm has just assigned. It is later than that of any
    /// known endpoint with this address, even if another host's clock is ahead.
    pub fn assignment_time(&self, vni: Vni, ip: std::net::IpAddr) -> u64 {
        let now = std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis() as u64;
        let latest = self.view(|view| view.latest_assignment(vni, ip));
        now.max(latest.unwrap_or(0).saturating_add(1))
    }

    /// Announces that an endpoint of this host is gone.
    pub fn withdraw(&self, vni: Vni, name: &str) {
        self.parts.replica.publish(|view| view.withdraw(vni, name));
    }

    /// Announces which multicast groups have members among this host's endpoints in a network.
    /// After a restart, other hosts keep the previous groups until the first call.
    pub fn set_groups(&self, vni: Vni, groups: &BTreeSet<Group>) {
        self.parts
            .replica
            .publish_if(|view| view.own.set_groups(vni, groups));
    }

    /// The groups that [`Cluster::set_groups`] last announced.
    pub fn own_groups(&self, vni: Vni) -> BTreeSet<Group> {
        self.view(|view| view.own.groups(vni).collect())
    }

    /// The networks in which this host has announced groups with members.
    pub fn networks_with_groups(&self) -> Vec<Vni> {
        self.view(|view| view.own.networks_with_groups().collect())
    }

    /// The groups that other hosts have announced in a network. It must be in
    /// [`Cluster::set_interest`].
    pub fn groups(&self, vni: Vni) -> Vec<(HostId, BTreeSet<Group>)> {
        self.view(|view| view.groups(vni))
    }

    /// Declares that all endpoints have been published again after a restart. Other hosts then
    /// remove those that this host had before and no longer has. This happens by itself five
    /// seconds after the start.
    pub fn settled(&self) {
        self.parts.replica.publish_if(|view| view.own.settle());
    }

    /// Sets the networks whose endpoints are reported as events, which are those attached here.
    /// Endpoints in networks that are no longer among them go down.
    pub fn set_interest(&self, networks: BTreeSet<Vni>) {
        self.parts
            .replica
            .publish_if(|view| view.set_interest(networks));
    }

    /// The endpoints in a network on all hosts, including this one. The network must be in
    /// [`Cluster::set_interest`].
    pub fn endpoints(&self, vni: Vni) -> Vec<(HostId, Endpoint)> {
        self.view(|view| view.endpoints(vni))
    }

    /// The hosts that may have endpoints in a network but haven't announced any state there yet.
    /// The network must be in [`Cluster::set_interest`].
    pub fn unheard(&self, vni: Vni) -> Vec<HostId> {
        self.view(|view| view.unheard(vni))
    }

    /// The [unheard](Cluster::unheard) hosts, and those that are still announcing their endpoints
    /// after a restart. Until there are none, a missing endpoint need not be gone.
    pub fn incomplete(&self, vni: Vni) -> Vec<HostId> {
        self.view(|view| view.incomplete(vni))
    }

    /// Whether another host in a network may still know endpoints that this one has withdrawn.
    pub fn may_have_lagging_host(&self, vni: Vni) -> bool {
        self.view(|view| view.may_have_lagging_host(vni))
    }

    /// The endpoints in a network on all hosts, including this one, whether or not the network is
    /// attached here. Waits up to a second for hosts to answer, and leaves out those that don't.
    pub async fn look_up(&self, vni: Vni) -> Vec<(HostId, Endpoint)> {
        let subscription = self.subscribe(vni);
        subscription.all(Instant::now() + LOOKUP_TIMEOUT).await
    }

    /// The host that has the endpoint with this name in a network. Waits as [`Cluster::look_up`]
    /// does, but only searches all endpoints if no name matches exactly.
    pub async fn whose_name(&self, vni: Vni, name: &str) -> Option<HostId> {
        let subscription = self.subscribe(vni);
        subscription
            .whose_name(name, Instant::now() + LOOKUP_TIMEOUT)
            .await
    }

    /// Withdraws the endpoints of a host that is down, because its data path is dead too. They come
    /// back when the host does. Does nothing if it is already back.
    pub fn forget_host(&self, host: HostId) {
        self.parts.replica.publish(|view| {
            if !view.is_up(host) {
                view.forget(host);
            }
        });
    }

    /// Keeps the endpoints of a host that is down for another retention time, because its data
    /// path answers.
    pub fn retain_host(&self, host: HostId) {
        self.view(|view| view.retain(host, Instant::now()));
    }

    /// Identifies this start of the host, and the one before.
    pub fn incarnations(&self) -> Incarnations {
        self.parts.members.incarnations
    }

    /// Follows a network without reporting its endpoints as events.
    pub fn subscribe(&self, vni: Vni) -> NetworkSubscription {
        NetworkSubscription::new(self.parts.members.clone(), vni)
    }

    /// What another host has in the networks of [`Cluster::set_interest`].
    pub fn announcements(&self, host: HostId) -> Announcements {
        self.view(|view| view.announcements(host))
    }

    /// Restores what a host had before this one's restart, in the networks that are followed. It
    /// counts until that host has announced what it has now, or is dead.
    pub fn restore(&self, host: HostId, known: &Announcements) {
        self.view(|view| view.restore(host, known));
    }

    /// The first [`Cluster::set_interest`] after a start. Returns the events for what is known by
    /// now instead of queueing them, so that the caller can apply all of them before it goes on.
    /// The `dead` hosts are [forgotten](Cluster::forget_host) by these events.
    pub fn start_interest(&self, networks: BTreeSet<Vni>, dead: &BTreeSet<HostId>) -> Vec<Event> {
        self.parts.replica.publish(|view| {
            view.set_interest(networks);
            for host in dead {
                if !view.is_up(*host) {
                    view.forget(*host);
                }
            }
            std::iter::from_fn(|| view.poll_event()).collect()
        })
    }
}
