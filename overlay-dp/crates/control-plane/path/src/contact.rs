//! Keeps this host in contact with one relay address: by UDP, and by TCP while that fails.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_core::backoff::Backoff;
use overlay_core::model::HostId;

use crate::attempts::Attempts;
use crate::peer::Peer;
use crate::route::Route;
use crate::types::{Command, RelayAddr, Remote, StreamId, Target, Way};

/// How long UDP has to answer before TCP is tried too.
const UDP_HEAD_START: Duration = Duration::from_secs(1);
/// How long a TCP connection is kept that isn't used.
const STREAM_TRIAL: Duration = Duration::from_secs(10);
/// A new connection doesn't wait for the end of one that has stalled.
const MAX_STREAMS: usize = 3;
/// The shortest pause between two attempts.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// The longest one while no relay is reached.
const MAX_PAUSE_ALONE: Duration = Duration::from_secs(2);
/// The same for an address that has answered before.
const MAX_PAUSE_KNOWN: Duration = Duration::from_secs(4);
/// The same for any other. It may be a private address of another site.
const MAX_PAUSE: Duration = Duration::from_secs(30);

pub struct Contact {
    pub addr: RelayAddr,
    /// Who has last shown a manager's certificate there.
    pub host: Option<HostId>,
    pub streams: Vec<Stream>,
    /// When that host last answered by UDP, at any address. At first, when this one was added.
    last_udp: Instant,
    udp: Attempts,
    tcp: Attempts,
}

pub struct Stream {
    pub id: StreamId,
    pub is_open: bool,
    since: Instant,
    handshakes: Attempts,
}

/// What a contact needs to know about this host, and where its commands go.
pub struct Context<'a> {
    pub now: Instant,
    /// Whether no relay is reached.
    pub is_alone: bool,
    pub last_stream: &'a mut u64,
    pub commands: &'a mut VecDeque<Command>,
}

impl Contact {
    pub fn new(addr: RelayAddr, now: Instant) -> Contact {
        Contact {
            addr,
            host: None,
            streams: Vec::new(),
            last_udp: now,
            udp: Attempts::default(),
            tcp: Attempts::default(),
        }
    }

    /// Its UDP address and its TCP connections.
    pub fn remotes(&self) -> impl Iterator<Item = Remote> {
        let streams = self.streams.iter().map(|it| Remote::Stream(it.id));
        std::iter::once(Remote::Udp(self.addr.udp)).chain(streams)
    }

    /// Does what is due. `peer` is that of [`Contact::host`].
    pub fn tick(&mut self, mut peer: Option<&mut Peer>, context: &mut Context<'_>) {
        let now = context.now;
        let max_pause = match (context.is_alone, self.host) {
            (true, _) => MAX_PAUSE_ALONE,
            (false, Some(_)) => MAX_PAUSE_KNOWN,
            (false, None) => MAX_PAUSE,
        };
        let backoff = Backoff::new(MIN_PAUSE, max_pause);
        let direct = peer.as_ref().and_then(|peer| Some(peer.direct()?.remote));
        let active = peer.as_ref().and_then(|peer| Some(peer.active()?.way));
        // Pings are enough while the host answers in some way, because it has the key then.
        let has_key = peer.as_ref().is_some_and(|peer| peer.working().is_some());
        let mut keep_trying = |remote: Remote, attempts: &mut Attempts| {
            let way = Way::Direct(remote);
            let route = peer.as_ref().and_then(|peer| peer.route(way));
            if route.is_some_and(Route::works) {
                *attempts = Attempts::default();
            } else if !attempts.start_if_due(now, backoff) {
                return;
            } else if !has_key || direct.is_none() && attempts.is_repeated() {
                // Another manager may have the address by now.
                let handshake = Command::Handshake(Target::Relay(remote));
                context.commands.push_back(handshake);
            }
            peer.as_mut().and_then(|peer| peer.try_route(way, now));
        };
        keep_trying(Remote::Udp(self.addr.udp), &mut self.udp);
        if matches!(direct, Some(Remote::Udp(_))) {
            self.last_udp = now;
        }
        for stream in self.streams.iter_mut().filter(|it| it.is_open) {
            keep_trying(Remote::Stream(stream.id), &mut stream.handshakes);
        }
        let is_unused = |stream: &mut Stream| {
            active != Some(Way::Direct(Remote::Stream(stream.id)))
                && now >= stream.since + STREAM_TRIAL
        };
        let unused = self.streams.extract_if(.., is_unused);
        context
            .commands
            .extend(unused.map(|stream| Command::Close(stream.id)));
        match direct {
            Some(_) => self.tcp = Attempts::default(),
            None => self.connect(max_pause, active, context),
        }
    }

    fn connect(&mut self, max_pause: Duration, active: Option<Way>, context: &mut Context<'_>) {
        let now = context.now;
        let Some(port) = self.addr.tcp_port else {
            return;
        };
        let backoff = Backoff::new(2 * MIN_PAUSE, max_pause);
        if now < self.last_udp + UDP_HEAD_START || !self.tcp.start_if_due(now, backoff) {
            return;
        }
        let is_spare = |it: &Stream| active != Some(Way::Direct(Remote::Stream(it.id)));
        if self.streams.len() >= MAX_STREAMS
            && let Some(oldest) = self.streams.iter().position(is_spare)
        {
            let oldest = self.streams.remove(oldest);
            context.commands.push_back(Command::Close(oldest.id));
        }
        *context.last_stream += 1;
        let id = StreamId(*context.last_stream);
        self.streams.push(Stream {
            id,
            is_open: false,
            since: now,
            handshakes: Attempts::default(),
        });
        let addr = SocketAddr::new(self.addr.udp.ip(), port);
        context.commands.push_back(Command::Connect(id, addr));
    }
}
