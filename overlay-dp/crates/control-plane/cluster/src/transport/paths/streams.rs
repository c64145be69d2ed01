//! Datagrams in TLS on TCP, between relays and hosts without UDP. Anybody may connect, as anybody
//! may send a datagram, so all is bounded: the number of connections, their queues, and their time.

pub mod framing;
mod tunnel;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use overlay_path::wire::Channel;
use overlay_path::{Remote, StreamId};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, client};

use super::PathLayer;
use super::udp::bind_any;
use crate::identity::pki::MANAGER_NAME;
use crate::refusals::Refusals;
use crate::tasks::Tasks;
use crate::transport::REQUEST_TIMEOUT;
use crate::transport::tls::Tls;
use framing::Outbox;

pub use tunnel::Tunnel;

/// The number of connections that no member has used yet. Beyond that, one of them is closed.
const MAX_UNAUTHENTICATED: usize = 128;
/// The number of connections of one member. Beyond that, its oldest is closed.
const MAX_PER_HOST: usize = 8;
/// A connection is closed if no member has used it for this long. A join takes less.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How many bytes the kernel takes that it hasn't sent. More would delay the pings behind them.
const MAX_UNSENT: u32 = 64 << 10;
/// The pause after the kernel has refused a connection, as when descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// All connections, oldest first.
#[derive(Default)]
pub struct Streams(Mutex<BTreeMap<StreamId, Entry>>);

struct Entry {
    handle: Arc<Handle>,
    /// The client's address, if this host has accepted the connection.
    client: Option<IpAddr>,
    host: Option<HostId>,
    last_used: Instant,
}

#[derive(Default)]
struct Handle {
    outbox: Outbox,
    closed: Notify,
}

impl Streams {
    /// Queues datagrams of `stride` bytes each. Returns false if there is no room.
    pub(super) fn send(&self, id: StreamId, channel: Channel, all: &[u8], stride: usize) -> bool {
        let handle = self.0.lock().get(&id).map(|entry| entry.handle.clone());
        handle.is_some_and(|handle| handle.outbox.push(channel, all, stride))
    }

    /// Records that a member has sent an authentic message on a connection.
    pub(super) fn used_by(&self, id: StreamId, host: HostId) {
        let mut all = self.0.lock();
        let Some(entry) = all.get_mut(&id) else {
            return;
        };
        entry.last_used = Instant::now();
        if entry.host.replace(host) != Some(host) {
            let own = all.values().rev().filter(|entry| entry.host == Some(host));
            own.skip(MAX_PER_HOST).for_each(Entry::close);
        }
    }

    pub(super) fn close(&self, id: StreamId) {
        if let Some(entry) = self.0.lock().get(&id) {
            entry.close();
        }
    }

    pub(super) fn close_all(&self) {
        self.0.lock().values().for_each(Entry::close);
    }

    /// Adds a connection. Returns true if it has displaced an unauthenticated one: the oldest of the
    /// address that has the most, so that one address can't keep others out.
    fn add(&self, id: StreamId, client: Option<IpAddr>) -> (Arc<Handle>, bool) {
        let mut all = self.0.lock();
        let mut unauthenticated: BTreeMap<IpAddr, Vec<StreamId>> = BTreeMap::new();
        for (id, entry) in all.iter().filter(|(_, entry)| entry.host.is_none()) {
            if let Some(ip) = entry.client {
                unauthenticated.entry(ip).or_default().push(*id);
            }
        }
        let is_full = unauthenticated.values().map(Vec::len).sum::<usize>() >= MAX_UNAUTHENTICATED;
        let most = unauthenticated
            .values()
            .max_by_key(|ids| (ids.len(), std::cmp::Reverse(ids[0])));
        let displaced = most.filter(|_| is_full).and_then(|ids| all.remove(&ids[0]));
        displaced.iter().for_each(Entry::close);
        let handle = Arc::<Handle>::default();
        let entry = Entry {
            handle: handle.clone(),
            client,
            host: None,
            last_used: Instant::now(),
        };
        all.insert(id, entry);
        (handle, displaced.is_some())
    }

    /// Returns once no member has used a connection for [`IDLE_TIMEOUT`].
    async fn idle(&self, id: StreamId) {
        let deadline = || Some(self.0.lock().get(&id)?.last_used + IDLE_TIMEOUT);
        while let Some(deadline) = deadline().filter(|deadline| *deadline > Instant::now()) {
            tokio::time::sleep_until(deadline.into()).await;
        }
    }
}

impl Entry {
    fn close(&self) {
        self.handle.closed.notify_one();
    }
}

/// Opens a relay's TCP port.
pub fn listen(port: u16) -> io::Result<TcpListener> {
    let socket = bind_any(Type::STREAM, port)?;
    socket.listen(1024)?;
    TcpListener::from_std(socket.into())
}

/// Opens and serves the TCP connections of paths.
pub struct RelayStreams {
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub tls: Arc<Tls>,
    pub paths: Arc<PathLayer>,
}

impl RelayStreams {
    /// Serves a relay's TCP port.
    pub async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let id = self.paths.change(|paths, _| paths.accept_stream());
            let (handle, has_displaced) = self.paths.links.streams.add(id, Some(from.ip()));
            if has_displaced {
                self.refusals.non_members.increment();
            }
            let acceptor = TlsAcceptor::from(self.tls.relay_server());
            let opened = async move { acceptor.accept(tuned(stream)?).await };
            self.tasks.spawn(self.clone().run(id, handle, opened));
            // The displaced connection must end before the next one begins.
            tokio::task::yield_now().await;
        }
    }

    /// Connects to a relay.
    pub fn connect(self: &Arc<Self>, id: StreamId, addr: SocketAddr) {
        let (handle, _) = self.paths.links.streams.add(id, None);
        let opened = open(addr, self.tls.relay_client());
        self.tasks.spawn(self.clone().run(id, handle, opened));
    }

    async fn run<S: AsyncRead + AsyncWrite>(
        self: Arc<Self>,
        id: StreamId,
        handle: Arc<Handle>,
        opened: impl Future<Output = io::Result<S>>,
    ) {
        let layer = &self.paths;
        let serve = async {
            let stream = timeout(REQUEST_TIMEOUT, opened).await??;
            layer.change(|paths, now| paths.stream_opened(id, now));
            framing::exchange(stream, &handle.outbox, |frames| {
                for datagram in frames {
                    layer.dispatch(Remote::Stream(id).into(), datagram, datagram.len());
                }
                layer.flush();
            })
            .await
        };
        tokio::select! {
            Err(error) = serve => tracing::debug!(stream = id.0, %error, "a relay connection has ended"),
            () = handle.closed.notified() => {}
            () = layer.links.streams.idle(id) => {}
        }
        let host = layer
            .links
            .streams
            .0
            .lock()
            .remove(&id)
            .and_then(|it| it.host);
        layer.change(|paths, now| paths.stream_closed(id, host, now));
    }
}

async fn open(
    addr: SocketAddr,
    tls: Arc<ClientConfig>,
) -> io::Result<client::TlsStream<TcpStream>> {
    let stream = tuned(TcpStream::connect(addr).await?)?;
    let name = ServerName::try_from(MANAGER_NAME).map_err(io::Error::other)?;
    TlsConnector::from(tls).connect(name, stream).await
}

fn tuned(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT)?;
    Ok(stream)
}
