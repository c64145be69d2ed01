//! This host's name and addresses. The cluster state may not have the current ones yet.

use std::net::{IpAddr, SocketAddr};

use overlay_core::model::{Host, HostId};
use parking_lot::Mutex;

use super::Stored;
use crate::api::{Config, HostInfo};

/// What this host announces about itself, and where its sockets are bound.
pub struct OwnHost {
    /// The id in its certificate.
    pub id: HostId,
    current: Mutex<Current>,
}

struct Current {
    info: HostInfo,
    local: IpAddr,
    is_behind_nat: bool,
}

impl OwnHost {
    /// Starts with the configured addresses. Only the managers decide who is behind NAT.
    pub fn new(config: &Config, stored: &Stored) -> OwnHost {
        let record = stored.state.host(stored.id);
        OwnHost {
            id: stored.id,
            current: Mutex::new(Current {
                info: config.info(),
                local: config.local,
                is_behind_nat: record.is_some_and(Host::is_behind_nat),
            }),
        }
    }

    /// The name, address and ports that this host announces.
    pub fn info(&self) -> HostInfo {
        let current = self.current.lock();
        let mut info = current.info.clone();
        if current.is_behind_nat {
            info.vtep = self.id.path_addr();
        }
        info
    }

    /// The address that the sockets are bound to.
    pub fn local(&self) -> IpAddr {
        self.current.lock().local
    }

    /// The local address of the control socket.
    pub fn control_addr(&self) -> SocketAddr {
        let current = self.current.lock();
        SocketAddr::new(current.local, current.info.control_port)
    }

    /// The local address of the gossip socket.
    pub fn gossip_addr(&self) -> SocketAddr {
        let current = self.current.lock();
        SocketAddr::new(current.local, current.info.gossip_port)
    }

    /// Whether this host's VTEP is its path address, as of the last event for the agent.
    pub fn is_behind_nat(&self) -> bool {
        self.current.lock().is_behind_nat
    }

    /// Sets [`OwnHost::is_behind_nat`]. Returns true if that has changed.
    pub fn set_behind_nat(&self, value: bool) -> bool {
        std::mem::replace(&mut self.current.lock().is_behind_nat, value) != value
    }

    pub(super) fn set_addresses(&self, vtep: IpAddr, local: IpAddr) {
        let mut current = self.current.lock();
        (current.info.vtep, current.local) = (vtep, local);
    }
}
