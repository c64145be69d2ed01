//! Hosts behind NAT: the cluster's setting, and this host's paths.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_core::format::Only;
use overlay_core::model::{HostId, MacAddr, NatTraversal, is_public};

use super::Cluster;
use crate::api::HostInfo;
use crate::error::Error;
use crate::peer_addresses::offer::Lan;
use crate::transport::paths::{PathLayer, streams};
use crate::transport::wire::Request;

impl Cluster {
    /// The paths to hosts whose VTEP is their path address.
    pub fn paths(&self) -> &Arc<PathLayer> {
        &self.parts.paths
    }

    /// A VTEP as users see it. A path address only remains if its host has no public one.
    pub fn display_addr(&self, vtep: IpAddr) -> IpAddr {
        HostId::of_path_addr(vtep)
            .and_then(|id| self.public_addr(id))
            .unwrap_or(vtep)
    }

    /// The address that a host advertises, or at which it relays.
    fn public_addr(&self, id: HostId) -> Option<IpAddr> {
        let (host, paths) = (self.state(|state| state.host(id).cloned())?, self.paths());
        if !host.is_behind_nat() || !host.manager {
            return Some(host.vtep);
        }
        if id == self.parts.me {
            return Some(
                paths
                    .public_addr(id)
                    .filter(|addr| Some(addr.port()) == paths.port())?
                    .ip(),
            );
        }
        let relays = paths.relays().into_iter().filter(|it| it.host == Some(id));
        relays.map(|it| it.addr.udp.ip()).find(|ip| is_public(*ip))
    }

    /// Opens a TCP port for hosts without UDP. The future serves it until it is dropped.
    ///
    /// # Errors
    /// Returns an error if the port can't be bound.
    pub fn listen_as_relay(
        &self,
        port: u16,
    ) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        Ok(self.parts.relay_streams().accept(streams::listen(port)?))
    }

    /// Turns NAT traversal on, changes it, or turns it off.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, if a host runs an older version, or if the
    /// managers refuse or don't answer.
    pub async fn set_nat_traversal(&self, settings: Option<NatTraversal>) -> Result<(), Error> {
        let request = Request::NatTraversal(settings, Only);
        self.submit(request).await
    }

    /// Reaches a host by its path, if there can be one, and the two use their private addresses.
    /// Returns whether that is so.
    pub fn prefer_path(&self, host: HostId) -> bool {
        let has_choice = self.parts.addresses.get(host).is_some() && self.private.has_path(host);
        if has_choice {
            self.private.prefer_path(host);
        }
        has_choice
    }

    /// Sets the LAN in which hosts with a path may use their private addresses instead. A change sends
    /// those that do back to their paths.
    pub fn set_lan(&self, lan: Option<Lan>) {
        self.private.set_lan(lan);
    }

    /// The MAC with which a host has proven itself in this host's LAN.
    pub fn proven_mac(&self, host: HostId) -> Option<MacAddr> {
        self.parts.addresses.mac(host)
    }

    /// Has other hosts reach this one by paths from now on, because they can't call it.
    ///
    /// # Errors
    /// Returns an error if NAT traversal is off, or if the managers don't answer.
    pub async fn move_behind_nat(&self) -> Result<(), Error> {
        let info = HostInfo {
            vtep: self.parts.me.path_addr(),
            ..self.parts.own.info()
        };
        self.submit(Request::Update(info)).await
    }
}
