//! Hosts behind NAT: the cluster's setting, and this host's paths.

use std::sync::Arc;

use overlay_core::format::Only;
use overlay_core::model::{Host, HostId, NatTraversal};

use super::Cluster;
use crate::api::HostInfo;
use crate::error::Error;
use crate::transport::paths::PathLayer;
use crate::transport::wire::Request;

impl Cluster {
    /// The paths to hosts whose VTEP is their path address.
    pub fn paths(&self) -> &Arc<PathLayer> {
        &self.parts.paths
    }

    /// Turns NAT traversal on, changes it, or turns it off.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, if a host runs an older version, or if the
    /// managers refuse or don't answer.
    pub async fn set_nat_traversal(&self, settings: Option<NatTraversal>) -> Result<(), Error> {
        let request = Request::NatTraversal(settings, Only);
        self.change(request).await.map(drop)
    }

    /// Reaches a host by its path, if there can be one, and the two use their private addresses.
    /// Returns whether that is so.
    pub fn prefer_path(&self, host: HostId) -> bool {
        let is_behind_nat =
            |id| self.state(|state| state.host(id).is_some_and(Host::is_behind_nat));
        let has_choice = self.parts.addresses.get(host).is_some()
            && (is_behind_nat(host) || is_behind_nat(self.parts.me));
        if has_choice {
            self.private.prefer_path(host);
        }
        has_choice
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
        self.change(Request::Update(info)).await.map(drop)
    }
}
