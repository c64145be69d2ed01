//! The containers' sockets that the last agent has left with the service manager. The queries that
//! were sent during the restart wait in them.

use std::collections::HashMap;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use overlay_host::inherited::netns_cookie;
use parking_lot::Mutex;
use rustix::net::SocketType;
use rustix::net::sockopt::socket_type;

use crate::process::service_manager;

/// How long a start may keep the queries from Docker's resolver, which gets them once the sockets are
/// closed.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The sockets that no container has claimed yet, by the cookie of their namespace and their type.
pub struct InheritedSockets(Arc<Mutex<HashMap<(u64, SocketType), OwnedFd>>>);

impl InheritedSockets {
    /// Takes them from the service manager. Those that aren't claimed in time are closed.
    pub fn receive() -> InheritedSockets {
        let with_key = |it| Some(((netns_cookie(&it).ok()?, socket_type(&it).ok()?), it));
        let sockets = service_manager::take_stored().into_iter();
        let sockets: HashMap<_, _> = sockets.filter_map(with_key).collect();
        let sockets = Arc::new(Mutex::new(sockets));
        let unclaimed = Arc::downgrade(&sockets);
        tokio::spawn(async move {
            tokio::time::sleep(TIMEOUT).await;
            if let Some(unclaimed) = unclaimed.upgrade() {
                unclaimed.lock().clear();
            }
        });
        InheritedSockets(sockets)
    }

    /// Takes those of a namespace.
    pub(super) fn claim(&self, cookie: u64) -> Option<(UdpSocket, TcpListener)> {
        let take = |kind| self.0.lock().remove(&(cookie, kind));
        let (udp, tcp) = take(SocketType::DGRAM).zip(take(SocketType::STREAM))?;
        let (udp, tcp) = (UdpSocket::from(udp), TcpListener::from(tcp));
        udp.set_nonblocking(true).ok()?;
        tcp.set_nonblocking(true).ok()?;
        Some((udp, tcp))
    }
}
