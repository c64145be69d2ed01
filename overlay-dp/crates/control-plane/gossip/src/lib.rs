//! What hosts tell each other, without sockets or clocks: who is alive ([`Swim`]), which endpoints
//! each host has ([`ClusterView`]), and the streams that carry this ([`Leader`], [`Follower`]).
//!
//! Functions that need the time take it as an argument, and randomness comes from the generator
//! given to [`Swim::new`]. So the same code runs over QUIC in overlay-cluster and in a simulator
//! with thousands of hosts.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use overlay_core::model::{Endpoint, Host, HostId, Network, Vni};
use overlay_core::multicast::Group;

mod log;
mod recent;
mod session;
pub mod swim;
#[cfg(test)]
mod testing;
mod view;
mod wire;

pub use log::{MAX_ENDPOINTS, MAX_WAITING, OwnLogs};
pub use session::{Fault, Follower, Leader, is_valid_release};
pub use swim::Swim;
pub use view::{Announcements, ClusterView};
pub use wire::{MAX_FRAME, Position};

/// What the agent must act on. It starts with an [`Event::NetworkAdded`] for every network that is
/// already known. A host's [`Event::MemberUp`] comes before its first endpoint, unless that was
/// [restored](ClusterView::restore), and an endpoint's events come between those of its network.
/// Endpoints are only reported for networks that this host is interested in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A host is up, or its addresses have changed. A new host counts as up if this one needs no
    /// connection with it, see [`ClusterView::neighbours`].
    MemberUp(Host),
    /// A host doesn't answer. Its endpoints stay for a while, since its data path may still work.
    MemberDown(HostId),
    /// A host can't be reached any more. Its endpoints go down next, though it may still have them.
    MemberUnreachable(HostId),
    /// A host that was unreachable has announced all the endpoints that it has in a network now.
    MemberResynced {
        /// The host that is back.
        host: HostId,
        /// The network in which it had endpoints.
        vni: Vni,
    },
    /// A host was removed from the cluster. Its endpoints went down first.
    MemberLeft(HostId),
    /// A network was created, or has taken a step towards encryption.
    NetworkAdded(Network),
    /// A network was removed.
    NetworkRemoved(Network),
    /// Another host has an endpoint.
    EndpointUp {
        /// The endpoint's owner.
        host: HostId,
        /// Its current state.
        endpoint: Endpoint,
    },
    /// An endpoint of another host has changed, but has kept its MAC and addresses.
    EndpointChanged {
        /// The endpoint's owner.
        host: HostId,
        /// Its current state.
        endpoint: Endpoint,
    },
    /// Another host no longer has an endpoint. One whose MAC or addresses changed goes down in its
    /// old state, then comes up in its new one.
    EndpointDown {
        /// The endpoint's owner.
        host: HostId,
        /// Its last reported state.
        endpoint: Endpoint,
    },
    /// The multicast groups with members on another host have changed.
    Groups {
        /// The host that has the members.
        host: HostId,
        /// The network that this is about.
        vni: Vni,
        /// All groups that have members there now.
        groups: BTreeSet<Group>,
    },
    /// The cluster state has changed, and with it perhaps what this host holds and what others
    /// want.
    StateChanged,
    /// The other hosts have changed, or which of them are [neighbours](ClusterView::neighbours).
    HostsChanged,
    /// This host was removed from the cluster.
    Expelled,
}
