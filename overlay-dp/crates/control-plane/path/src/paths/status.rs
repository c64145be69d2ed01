//! The paths as users see them.

use std::net::SocketAddr;

use overlay_core::model::{HostId, is_public};

use super::Paths;
use crate::peer::Peer;
use crate::route::Route;
use crate::types::{Obstacle, PathStatus, RelayStatus, Remote, Way};

impl Paths {
    /// The path to a host. `None` if neither of the two needs one.
    pub fn status(&self, host: HostId) -> Option<PathStatus> {
        let peer = self.peers.get(&host)?;
        let route = peer.working();
        let way = route.map(|route| route.way);
        Some(PathStatus {
            way,
            obstacle: self.obstacle(peer, way),
            rtt: route.and_then(|route| route.rtt),
        })
    }

    /// The address of a host's NAT, or of this host's own, as far as it is known now.
    pub fn public_addr(&self, host: HostId) -> Option<SocketAddr> {
        let is_usable = |addr: &SocketAddr| is_public(addr.ip());
        if host == self.me {
            return self.candidates.public.iter().copied().find(is_usable);
        }
        let peer = self.peers.get(&host)?;
        let direct = match peer.working()?.way {
            Way::Direct(Remote::Udp(addr)) => Some(addr),
            _ => None,
        };
        let offered = peer
            .punch
            .theirs
            .iter()
            .flat_map(|it| &it.candidates.public);
        direct.into_iter().chain(offered.copied()).find(is_usable)
    }

    /// Whether QUIC to a host has a way to go.
    pub fn may_reach(&self, host: HostId) -> bool {
        self.relays.iter().any(|relay| *relay != host)
            || self.peers.get(&host).and_then(Peer::working).is_some()
    }

    /// The contact with each relay address, except for this host's own.
    pub fn relay_status(&self) -> Vec<RelayStatus> {
        let others = self.contacts.iter().filter(|it| it.host != Some(self.me));
        let status = others.map(|contact| {
            let peer = contact.host.and_then(|host| self.peers.get(&host));
            let route = |remote| peer?.route(Way::Direct(remote));
            let mut remotes = contact.remotes();
            RelayStatus {
                addr: contact.addr,
                host: contact.host,
                remote: remotes.find(|remote| route(*remote).is_some_and(Route::works)),
            }
        });
        status.collect()
    }

    fn obstacle(&self, peer: &Peer, way: Option<Way>) -> Option<Obstacle> {
        let offer = peer.punch.theirs.as_ref();
        Some(match way {
            Some(Way::Direct(Remote::Udp(_))) => return None,
            None if self.relays.is_empty() && !self.is_relay => Obstacle::NoRelay,
            None => Obstacle::Silent,
            Some(Way::Direct(remote)) => {
                let mut own = self.contacts.iter().flat_map(|it| it.remotes());
                match own.any(|own| own == remote) {
                    true => Obstacle::NoUdpHere,
                    false => Obstacle::NoUdpThere,
                }
            }
            _ if self.candidates.public.is_empty() => Obstacle::NoUdpHere,
            _ if offer.is_some_and(|it| it.candidates.public.is_empty()) => Obstacle::NoUdpThere,
            _ if peer.punch.has_tried => Obstacle::ChecksFailed,
            _ => Obstacle::Checking,
        })
    }
}
