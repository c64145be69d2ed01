//! Sends and receives test frames on a container's own interface.

use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_core::model::MacAddr;
use overlay_dataplane::slowpath::test_frame;
use overlay_gso::offload::OFFLOAD_LEN;
use overlay_gso::socket::PacketSocket;
use overlay_host::Netlink;
use rustix::io::Errno;
use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use crate::exchange::Attempts;
use crate::local::{ContainerPort, open_netns};
use crate::peer::Exchange;

const ATTEMPTS: Attempts = Attempts {
    count: 15,
    interval: Duration::from_millis(100),
};

impl Exchange {
    /// A new exchange between a port and another MAC.
    pub(super) fn new(port: &ContainerPort, other: MacAddr) -> Exchange {
        Exchange {
            vni: port.endpoint.vni,
            own: port.endpoint.mac,
            other,
            nonce: rand::random(),
        }
    }

    /// The other end's part.
    pub(super) fn reversed(self) -> Exchange {
        let (own, other) = (self.other, self.own);
        Exchange { own, other, ..self }
    }

    /// Sends frames from the container of `port`. Returns true as soon as it receives one.
    ///
    /// # Errors
    /// Fails if the result would say nothing about the data path, as while the container starts or stops.
    pub(crate) async fn run(self, host: &Netlink, port: &ContainerPort) -> Result<bool> {
        ensure!(self.other.0[0] & 1 == 0, "test frames must be unicast");
        let (inside, local) = (open_netns(&port.netns)?, &port.local);
        let is_limited = local.limit.or(local.ingress_limit).is_some();
        let link = host.container_link(&inside, &local.ifname).await?;
        let link = link.filter(|link| link.carrier && link.peer_index == Some(port.ifindex()));
        let ifindex = link
            .context("the container's interface is not ready")?
            .index;
        // Closing a packet socket blocks.
        let runtime = Handle::current();
        let has_received =
            spawn_blocking(move || inside.run(|| runtime.block_on(self.run_on(ifindex))))
                .await???;
        ensure!(
            has_received || !is_limited,
            "the container's rate limit may have dropped the frames"
        );
        Ok(has_received)
    }

    async fn run_on(self, ifindex: u32) -> io::Result<bool> {
        let socket = PacketSocket::open_matching(ifindex, test_frame::NONCE_AT as u32, self.nonce)?;
        let frame = test_frame::build(self.own.0, self.other.0, self.nonce);
        let bytes = [&[0; OFFLOAD_LEN][..], &frame].concat();
        let send = || match socket.send(&bytes) {
            // The kernel reports some drops to the sender.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOBUFS) => Ok(()),
            result => result,
        };
        // Tokio's type only waits for the socket here.
        let waiting = UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        let has_received = ATTEMPTS.exchange(send, waiting.readable()).await?;
        // Another container may only just have begun to listen, and the path may lose some frames.
        if has_received && self.other.0 != test_frame::AGENT {
            (0..3).try_for_each(|_| send())?;
        }
        Ok(has_received)
    }
}
