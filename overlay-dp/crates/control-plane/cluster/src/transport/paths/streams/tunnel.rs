//! QUIC through a relay's TCP port, for a host that joins without UDP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_path::wire::{Channel, HEADER_LEN, Header};
use overlay_path::{Remote, StreamId};
use quinn::Endpoint;
use rustls::ClientConfig;
use tokio::task::JoinSet;

use super::framing::{self, Outbox};
use crate::transport::paths::quic::{self, Inbox};

/// A connection to a relay. Dropping it closes it.
pub struct Tunnel {
    pub endpoint: Endpoint,
    /// Where the endpoint reaches the relay.
    pub addr: SocketAddr,
    _task: JoinSet<()>,
}

impl Tunnel {
    pub async fn open(relay: SocketAddr, tls: ClientConfig) -> io::Result<Tunnel> {
        let stream = super::open(relay, Arc::new(tls)).await?;
        let (inbox, outbox) = (Arc::<Inbox>::default(), Arc::<Outbox>::default());
        let addr = quic::addr_of(Remote::Stream(StreamId(0)));
        let unsent = outbox.clone();
        let endpoint = quic::endpoint(inbox.clone(), move |transmit| {
            let datagram = Header::Handshake.datagram(transmit.contents);
            unsent.push(Channel::Quic, &datagram, datagram.len());
        })?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            let exchanged = framing::exchange(stream, &outbox, |frames| {
                for payload in frames.filter_map(|datagram| datagram.get(HEADER_LEN..)) {
                    inbox.push(addr, None, payload);
                }
            });
            let Err(error) = exchanged.await;
            tracing::debug!(%relay, %error, "the tunnel has ended");
        });
        Ok(Tunnel {
            endpoint,
            addr,
            _task: task,
        })
    }
}
