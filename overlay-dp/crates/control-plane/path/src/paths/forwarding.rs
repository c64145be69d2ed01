//! Where payloads go. Nothing changes here, so several threads may look at once.

use std::net::IpAddr;

use overlay_core::model::HostId;

use super::Paths;
use crate::peer::Peer;
use crate::route::Route;
use crate::types::{Hop, Link, Received, Refusal, Way};
use crate::wire::{Address, Channel, Header};

impl Paths {
    /// How to send to a host. Without a route that works, this is a guess.
    pub fn hop(&self, host: HostId, channel: Channel) -> Option<Hop> {
        let peer = self.peers.get(&host);
        let by = |route: &Route| self.hop_by(host, route.way, route.local, channel);
        let working = peer.and_then(Peer::working).and_then(by);
        working
            .or_else(|| self.relayed_hops(host, channel).next())
            .or_else(|| by(peer?.active()?))
    }

    /// The same for QUIC, which carries the handshakes. While the path is in doubt, a copy goes
    /// through each relay.
    pub fn quic_hops(&self, host: HostId) -> Vec<Hop> {
        let active = self.peers.get(&host).and_then(Peer::active);
        let by = |route: &Route| self.hop_by(host, route.way, route.local, Channel::Quic);
        let first = active.and_then(by);
        let mut hops = Vec::from_iter(first);
        if !active.is_some_and(Route::is_sound) {
            let relayed = self.relayed_hops(host, Channel::Quic);
            hops.extend(relayed.filter(|hop| Some(*hop) != first));
        }
        hops
    }

    /// Decides about a datagram by its header.
    ///
    /// # Errors
    /// Returns why it must be dropped.
    pub fn classify(&self, link: Link, datagram: &[u8]) -> Result<Received, Refusal> {
        let header = Header::parse(datagram).ok_or(Refusal::Malformed)?;
        let (Header::To(address) | Header::From(address)) = header else {
            return Ok(Received::Handshake);
        };
        let Address { channel, host, .. } = address;
        let sender = self.sessions.get(&address.session);
        let sender = *sender.ok_or(Refusal::Unauthenticated)?;
        let (from, way) = match header {
            Header::To(_) if host == self.me => (sender, Way::Direct(link.remote)),
            Header::To(_) => return self.forward(sender, link, address).map(Received::Forward),
            _ if self.contacts.iter().any(|it| it.host == Some(sender)) => {
                (host, Way::Relay(sender))
            }
            _ => return Err(Refusal::Unauthenticated),
        };
        Ok(Received::Local { from, channel, way })
    }

    /// Both hosts have a session, so they are members.
    fn forward(&self, sender: HostId, link: Link, address: Address) -> Result<Hop, Refusal> {
        let route = self.peers.get(&sender);
        let route = route.and_then(|peer| peer.route(Way::Direct(link.remote)));
        if route.is_none_or(|route| route.rtt.is_none()) {
            return Err(Refusal::Unauthenticated);
        }
        let is_allowed = self.is_relay && address.host != sender;
        let next = self.direct_link(address.host).filter(|_| is_allowed);
        let (link, session) = next.ok_or(Refusal::NoRoute)?;
        let header = Header::From(Address {
            session,
            host: sender,
            ..address
        });
        Ok(Hop { link, header })
    }

    fn relayed_hops(&self, host: HostId, channel: Channel) -> impl Iterator<Item = Hop> {
        let relays = self.relays.iter().filter(move |relay| **relay != host);
        relays.filter_map(move |relay| self.hop_by(host, Way::Relay(*relay), None, channel))
    }

    pub(super) fn hop_by(
        &self,
        host: HostId,
        way: Way,
        local: Option<IpAddr>,
        channel: Channel,
    ) -> Option<Hop> {
        let (link, session) = match way {
            Way::Direct(remote) => (Link { remote, local }, self.session_with(host)?),
            Way::Relay(relay) => self.direct_link(relay)?,
        };
        let header = Header::To(Address {
            channel,
            session,
            host,
        });
        Some(Hop { link, header })
    }

    /// The link and the session of a host's active route, if that is direct.
    fn direct_link(&self, host: HostId) -> Option<(Link, u32)> {
        let link = self.peers.get(&host)?.active()?.link()?;
        Some((link, self.session_with(host)?))
    }

    fn session_with(&self, host: HostId) -> Option<u32> {
        let peer = self.peers.get(&host)?;
        Some(peer.sessions.get(peer.sending()?)?.id)
    }
}
