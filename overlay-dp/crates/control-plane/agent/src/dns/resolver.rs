//! The one path of all queries: over UDP and TCP, to a gateway or to Docker's resolver. Names of the
//! overlay are answered at once, and need none of the slots in which other queries wait.

mod forward;
mod lookup;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use overlay_core::model::Vni;
use overlay_dataplane::{DnsQueue, count};
use overlay_dns::{Forwarder, Names, Pool, Slot, Transport, answer_link, serve_stream};
use parking_lot::{Mutex, RwLock};
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout, timeout_at};

use super::client::{Client, Scope};
use super::counters::Counters;
use super::docker::DockerResolver;
use super::podman::Podman;
use super::restored::Restored;
use super::watch::Watch;
use lookup::Lookup;

/// How long after a restart other hosts may take to announce their endpoints. Until they have, no
/// container is told that a name doesn't exist.
const LEARNING: Duration = Duration::from_secs(1);
/// How long a planned stop waits for queries in progress. New ones wait meanwhile, and musl repeats
/// these after 2.5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often it looks whether there are any.
const DRAIN_POLL: Duration = Duration::from_millis(5);
/// UDP and TCP port of DNS.
pub const PORT: u16 = overlay_core::policy::DNS_PORT;
/// Maximum number of slots. Each query has a source port of its own, and the host needs some too.
const MAX_SLOTS: u64 = 16_384;

/// Answers queries, and asks other resolvers.
pub struct Resolver {
    /// The names. The next query after a change is answered with the new ones.
    pub names: RwLock<Names>,
    /// What is added to the names after [`LEARNING`]. It is locked before them.
    pub restored: Mutex<Restored>,
    /// The gateways that this host routes to, and so must not ask. Any other gateway's address may also
    /// be that of its LAN's resolver.
    pub routed_gateways: RwLock<BTreeMap<Vni, Vec<IpAddr>>>,
    /// The containers' policies and lookups.
    pub watch: Watch,
    /// The bridges and resolvers of podman's containers.
    pub podman: Arc<Podman>,
    queue: Arc<DnsQueue>,
    forwarder: Forwarder,
    pool: Arc<Pool>,
    counters: Counters,
    /// When learning ends at the latest.
    learned: Instant,
    /// Whether it has ended earlier.
    has_learned: watch::Sender<bool>,
}

/// Who is asked about names that aren't the overlay's.
#[derive(Clone)]
pub enum Upstream {
    /// The host's resolvers.
    Host {
        /// See [`overlay_dns::ForwardOptions::search`].
        search: bool,
    },
    /// Docker's resolver in the client's container.
    Docker(DockerResolver),
}

/// A query, and where it is from.
#[derive(Clone)]
pub struct Query {
    /// Who has sent it.
    pub client: Arc<Client>,
    /// The message, still unchecked.
    pub message: Vec<u8>,
    /// How it has come.
    pub transport: Transport,
    /// Where it goes if the overlay has no answer.
    pub upstream: Upstream,
}

impl Resolver {
    /// `resolv_conf` is the file that names the host's resolvers. After a `restart`, there are
    /// containers which already got answers from an earlier agent.
    pub fn new(
        queue: Arc<DnsQueue>,
        watch: Watch,
        resolv_conf: PathBuf,
        restart: bool,
    ) -> Resolver {
        let learning = if restart { LEARNING } else { Duration::ZERO };
        // A query may wait for three resolvers at once, and the rest of the agent needs files too.
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Resolver {
            names: RwLock::new(Names::new()),
            restored: Mutex::default(),
            routed_gateways: RwLock::default(),
            watch,
            podman: Arc::default(),
            queue,
            forwarder: Forwarder::new(resolv_conf, PORT),
            pool: Pool::new((files / 4).min(MAX_SLOTS) as usize),
            counters: Counters::default(),
            learned: Instant::now() + learning,
            has_learned: watch::Sender::new(false),
        }
    }

    /// Creates a client that is on no network yet.
    pub fn new_client(&self) -> Arc<Client> {
        Arc::new(Client::new(self.pool.quota()))
    }

    /// Whether the agent has restarted so recently that names and clients may still be missing.
    pub fn is_learning(&self) -> bool {
        Instant::now() < self.learned && !*self.has_learned.borrow()
    }

    /// Ends that time, because all hosts have announced their endpoints.
    pub fn end_learning(&self) {
        self.has_learned.send_replace(true);
    }

    /// Returns when no query is in progress and no connection is open, or after [`DRAIN_TIMEOUT`].
    pub async fn drain(&self) {
        let idle = async {
            let mut was_idle = false;
            // A query has no slot on its way from the slow path, nor has its response on the way back.
            loop {
                sleep(DRAIN_POLL).await;
                if std::mem::replace(&mut was_idle, self.pool.is_idle()) && was_idle {
                    return;
                }
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, idle).await;
    }

    /// Handles a query that came in a datagram. Never waits: `send` may be called later, or never.
    pub fn serve_datagram(
        self: &Arc<Self>,
        query: Query,
        send: impl FnOnce(Vec<u8>) + Send + 'static,
    ) {
        let lookup = Lookup::begin(self, query);
        if lookup.waits() {
            tokio::spawn(async move { lookup.finish().await.map(send) });
        } else if let Some(response) = lookup.into_response() {
            send(response);
        }
    }

    /// Serves a TCP connection in a task of its own, or closes it if the client has too many.
    pub fn serve_connection(
        self: &Arc<Self>,
        stream: TcpStream,
        client: Arc<Client>,
        upstream: Upstream,
    ) {
        let Some(slot) = self.slot(&client) else {
            return;
        };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let respond = |message| {
                this.respond_paced(Query {
                    client: Arc::clone(&client),
                    message,
                    transport: Transport::Tcp,
                    upstream: upstream.clone(),
                })
            };
            if let Err(error) = serve_stream(stream, respond).await {
                tracing::debug!(%error, "a DNS connection has failed");
            }
            drop(slot);
        });
    }

    /// Counts queries that were dropped because their sender asks too fast.
    pub fn count_throttled(&self, queries: u32) {
        self.queue
            .refused
            .fetch_add(queries.into(), Ordering::Relaxed);
    }

    /// Whether Docker's resolver has all names of a container, and no policy depends on who answers it.
    pub fn can_docker_stand_in(&self, client: &Client) -> bool {
        let scope = client.scope.read();
        self.is_only_in_swarm(&scope) && !self.watch.needs_queries(&scope.ports)
    }

    /// Counters of what was done with queries.
    pub fn counters(&self) -> BTreeMap<String, u64> {
        self.counters.read(&self.queue)
    }

    /// Whether all networks of a Docker container are ours and belong to Swarm.
    fn is_only_in_swarm(&self, scope: &Scope) -> bool {
        let names = self.names.read();
        scope.networks.iter().all(|vni| names.is_swarm(*vni))
            && self.watch.has_only_ours(&scope.ports)
    }

    /// A TCP client doesn't repeat a query, so the rate limit delays it instead of dropping it.
    async fn respond_paced(self: &Arc<Self>, query: Query) -> Option<Vec<u8>> {
        query.client.throttle().await;
        query.client.charge(1, Instant::now());
        let client = Arc::clone(&query.client);
        let response = Lookup::begin(self, query).finish().await?;
        client.charge_response(&response);
        Some(response)
    }

    /// Answers a query for an alias of Docker's `--link`. On Swarm's networks, Docker's resolver does that.
    fn answer_link(&self, query: &Query) -> Option<Vec<u8>> {
        let Upstream::Docker(_) = query.upstream else {
            return None;
        };
        let (scope, names) = (query.client.scope.read(), self.names.read());
        let networks = Vec::from_iter(
            scope
                .networks
                .iter()
                .copied()
                .filter(|vni| !names.is_swarm(*vni)),
        );
        if networks.is_empty() {
            return None;
        }
        let target_of = |alias: &str| self.watch.linked(&scope.ports, alias);
        answer_link(
            &names,
            &networks,
            (&query.message, query.transport),
            target_of,
            rand::random(),
        )
    }

    fn release_restored(&self) {
        let mut restored = self.restored.lock();
        if !restored.is_empty() {
            restored.release(&mut self.names.write());
        }
    }

    /// Returns once [`Resolver::is_learning`] is false.
    async fn wait_until_learned(&self) {
        let mut has_learned = self.has_learned.subscribe();
        let learned = async { has_learned.wait_for(|is_over| *is_over).await.is_ok() };
        let _ = timeout_at(self.learned.into(), learned).await;
    }

    fn slot(&self, client: &Client) -> Option<Slot> {
        let slot = client.quota.take();
        if slot.is_none() {
            count(&self.counters.busy);
        }
        slot
    }
}
