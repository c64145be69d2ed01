//! This host's copy of the cluster state and of the hosts' endpoints, in memory.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{ClusterState, StateId, Version};
use overlay_core::model::{Host, HostId};
use overlay_gossip::ClusterView;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::Stored;
use super::events::Events;
use super::own_host::OwnHost;
use crate::api::{Event, HostInfo};

/// Changes an event on its way to the agent, under the view's lock.
pub type EventRewriter = Box<dyn Fn(&ClusterView, Event) -> Event + Send + Sync>;

/// Shares the [`ClusterView`] between tasks, and signals its changes.
pub struct Replica {
    own: Arc<OwnHost>,
    events: Arc<Events>,
    rewrite: EventRewriter,
    locked: Mutex<Locked>,
    /// Signals that the cluster state or this host's own info has changed.
    pub changed: watch::Sender<()>,
    /// Signals that gossip streams may have something to send or to request.
    pub view_changed: watch::Sender<()>,
    /// Signals that this manager has updates of large networks to pass on.
    pub reflected: watch::Sender<()>,
    /// Signals that this host has other neighbours.
    pub neighbours_changed: Notify,
}

struct Locked {
    view: ClusterView,
    /// The removed hosts that are still to be disconnected.
    removed: Vec<HostId>,
}

impl Replica {
    /// Starts with the stored state, and queues the events for it. The endpoints of a host that is
    /// down are kept for `retention`.
    pub fn new(
        stored: Stored,
        retention: Duration,
        own: &Arc<OwnHost>,
        events: &Arc<Events>,
        rewrite: EventRewriter,
    ) -> Arc<Replica> {
        let (state, now) = (Arc::new(stored.state), Instant::now());
        let mut view = ClusterView::new(stored.id, state, stored.incarnation, retention, now);
        view.resume(stored.signature, &stored.removed);
        view.resume_removals(stored.removals);
        let removed = Vec::new();
        let replica = Arc::new(Replica {
            own: own.clone(),
            events: events.clone(),
            rewrite,
            locked: Mutex::new(Locked { view, removed }),
            changed: watch::Sender::new(()),
            view_changed: watch::Sender::new(()),
            reflected: watch::Sender::new(()),
            neighbours_changed: Notify::new(),
        });
        replica.view(|_| ());
        replica
    }

    /// Reads the cluster state. No lock is held while `read` runs.
    pub fn state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        let state = self.read_view().state().clone();
        read(&state)
    }

    /// The version of the cluster state.
    pub fn version(&self) -> Version {
        self.state(ClusterState::version)
    }

    /// The version and signature of the cluster state.
    pub fn state_id(&self) -> StateId {
        self.read_view().state_id()
    }

    /// Whether the cluster state has this host as a manager.
    pub fn is_manager(&self, host: HostId) -> bool {
        self.state(|state| state.host(host).is_some_and(|host| host.manager))
    }

    /// Whether a host is another member of the cluster.
    pub fn is_peer(&self, host: HostId) -> bool {
        self.read_view().is_peer(host)
    }

    /// Whether this host needs a connection with another one.
    pub fn is_neighbour(&self, host: HostId) -> bool {
        self.read_view().is_neighbour(host)
    }

    /// This host as it announces itself, in the role that the cluster state gives it.
    pub fn own_record(&self) -> Host {
        let me = self.own.id;
        self.own.info().host(me, self.is_manager(me))
    }

    /// This host's own info, if the cluster state has something else.
    pub fn unannounced_info(&self) -> Option<HostInfo> {
        let info = self.own.info();
        let is_known = self.state(|state| {
            let me = state.host(self.own.id);
            me.is_none_or(|me| *me == info.host(me.id, me.manager))
        });
        (!is_known).then_some(info)
    }

    /// Changes this host's advertised and local address.
    pub fn set_own_addresses(&self, vtep: IpAddr, local: IpAddr) {
        self.own.set_addresses(vtep, local);
        self.changed.send_replace(());
    }

    /// Locks the view for reading.
    pub fn read_view(&self) -> impl Deref<Target = ClusterView> {
        MutexGuard::map(self.locked.lock(), |locked| &mut locked.view)
    }

    /// Reads or changes the view, and passes the resulting events on in order.
    pub fn view<R>(&self, change: impl FnOnce(&mut ClusterView) -> R) -> R {
        let Locked { view, removed } = &mut *self.locked.lock();
        let result = change(view);
        while let Some(event) = view.poll_event() {
            if let Event::MemberLeft(host) = &event {
                removed.push(*host);
            }
            match event {
                Event::Expelled => self.events.expel(),
                event => self.events.send((self.rewrite)(view, event)),
            }
        }
        if view.has_new_neighbours() {
            self.neighbours_changed.notify_one();
        }
        if view.has_news_for_reflector() {
            self.view_changed.send_replace(());
        }
        if view.has_news_for_clients() {
            self.reflected.send_replace(());
        }
        result
    }

    /// Changes this host's own part of the view, and wakes the streams that send it to others.
    pub fn publish<R>(&self, change: impl FnOnce(&mut ClusterView) -> R) -> R {
        let result = self.view(change);
        self.view_changed.send_replace(());
        result
    }

    /// Same as [`Replica::publish`], but only wakes the streams if `change` returns true. A manager
    /// has thousands of them.
    pub fn publish_if(&self, change: impl FnOnce(&mut ClusterView) -> bool) {
        if self.view(change) {
            self.view_changed.send_replace(());
        }
    }

    /// Returns the hosts that were removed from the cluster since the last call.
    pub fn take_removed(&self) -> Vec<HostId> {
        std::mem::take(&mut self.locked.lock().removed)
    }
}
