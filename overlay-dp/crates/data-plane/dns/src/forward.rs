//! Forwards questions to the host's resolvers.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{timeout, timeout_at};

use crate::question::Question;
use crate::resolv::ResolvConf;
use crate::silence::{Plan, Silence};
use crate::upstream::{self, Reply};

/// How long a resolver is the only one that is asked. Its reply is still accepted after that.
const HEAD_START: Duration = Duration::from_secs(2);

/// Asks the host's resolvers.
#[derive(Debug)]
pub struct Forwarder {
    conf: ResolvConf,
    port: u16,
    silence: Arc<Mutex<Silence>>,
}

/// How a question is forwarded.
#[derive(Clone, Copy, Debug)]
pub struct ForwardOptions<'a> {
    /// The resolvers to ask. If there are none, the host's are asked.
    pub servers: &'a [IpAddr],
    /// Whether a name without dots is first looked up in the host's search domains.
    pub search: bool,
    /// How long all resolvers together may take.
    pub timeout: Duration,
}

/// What became of a forwarded question.
#[derive(Debug)]
pub enum ForwardResult {
    /// A resolver's answer.
    Answer(Vec<u8>),
    /// An error for the client: no resolver had an answer.
    Failure(Vec<u8>),
}

/// The lookups for one question of a client.
struct Lookup<'a> {
    silence: &'a Arc<Mutex<Silence>>,
    servers: Vec<SocketAddr>,
    tcp_only: bool,
    deadline: Instant,
}

impl Forwarder {
    /// Uses the resolvers in the resolv.conf at `conf`, on this port.
    pub fn new(conf: PathBuf, port: u16) -> Forwarder {
        Forwarder {
            conf: ResolvConf::new(conf),
            port,
            silence: Arc::default(),
        }
    }

    /// Whether an address is one of the host's resolvers.
    pub fn has_server(&self, ip: IpAddr) -> bool {
        self.conf
            .settings()
            .addresses(self.port)
            .any(|server| server.ip() == ip)
    }

    /// Asks the resolvers. Skips addresses for which `is_ours` is true: they would ask us.
    pub async fn ask(
        &self,
        question: &Question,
        options: ForwardOptions<'_>,
        is_ours: impl Fn(IpAddr) -> bool,
    ) -> ForwardResult {
        let settings = self.conf.settings();
        let given = options
            .servers
            .iter()
            .map(|ip| SocketAddr::new(*ip, self.port));
        let servers = given.chain(
            settings
                .addresses(self.port)
                .filter(|_| options.servers.is_empty()),
        );
        let lookup = Lookup {
            silence: &self.silence,
            servers: servers.filter(|server| !is_ours(server.ip())).collect(),
            tcp_only: settings.tcp_only,
            deadline: Instant::now() + options.timeout,
        };
        let domains = if options.search {
            settings.search.as_slice()
        } else {
            &[]
        };
        lookup.search(question, domains).await
    }
}

impl Lookup<'_> {
    /// Does what glibc does with a short name: tries each domain until one has addresses, and then the
    /// name as it is. Containers have `ndots:0`, so that their own names never wait for a resolver, and
    /// with that musl uses no search domains.
    async fn search(&self, question: &Question, domains: &[String]) -> ForwardResult {
        let failure = || ForwardResult::Failure(question.failure());
        let (mut exists, mut has_failed) = (false, false);
        for expanded in domains.iter().filter_map(|it| question.in_domain(it)) {
            let Some(reply) = self.ask(&expanded).await else {
                return failure();
            };
            if reply.has_addresses() {
                return ForwardResult::Answer(reply.deliver_as_alias(question, &expanded));
            }
            has_failed |= !reply.is_answer();
            if reply.has_name() {
                exists = true;
                // A client's A and AAAA queries must not lead to hosts in different domains.
                match self.ask(&expanded.for_other_family()).await {
                    Some(other) if other.has_addresses() => {
                        return ForwardResult::Answer(question.no_data());
                    }
                    Some(_) => {}
                    None => return failure(),
                }
            }
        }
        match self.ask(question).await {
            Some(reply) if reply.has_name() => ForwardResult::Answer(reply.deliver(question)),
            _ if exists => ForwardResult::Answer(question.no_data()),
            // The name may be in the domain that has failed.
            _ if has_failed => failure(),
            Some(reply) if reply.is_answer() => ForwardResult::Answer(reply.deliver(question)),
            Some(refusal) => ForwardResult::Failure(refusal.deliver(question)),
            None => failure(),
        }
    }

    /// The first answer, or else the last refusal. The next resolver is asked when one fails or has
    /// used up its head start.
    async fn ask(&self, question: &Question) -> Option<Reply> {
        let Plan { order, probes } = self.silence.lock().plan(&self.servers, Instant::now());
        for server in probes {
            tokio::spawn(timeout_at(
                self.deadline.into(),
                self.ask_one(server, question),
            ));
        }
        let (mut order, mut pending) = (order.into_iter(), FuturesUnordered::new());
        let mut refusal = None;
        let asking = async {
            loop {
                pending.extend(order.next().map(|server| self.ask_one(server, question)));
                match timeout(HEAD_START, pending.next()).await {
                    Ok(Some(Some(reply))) if reply.is_answer() => return Some(reply),
                    Ok(Some(Some(reply))) => refusal = Some(reply),
                    Ok(Some(None)) | Err(_) => {}
                    Ok(None) => return None,
                }
            }
        };
        let answer = timeout_at(self.deadline.into(), asking).await;
        answer.ok().flatten().or(refusal)
    }

    /// Asks one resolver, and records whether it is silent.
    fn ask_one(
        &self,
        server: SocketAddr,
        question: &Question,
    ) -> impl Future<Output = Option<Reply>> + use<> {
        let (silence, question) = (Arc::clone(self.silence), question.clone());
        let (tcp_only, sent) = (self.tcp_only, Instant::now());
        async move {
            let mut asking = std::pin::pin!(upstream::ask(server, &question, tcp_only));
            let reply = match timeout_at((sent + HEAD_START).into(), &mut asking).await {
                Ok(reply) => reply,
                Err(_) => {
                    silence.lock().overdue(server, sent);
                    asking.await
                }
            };
            let reply = reply.ok()?;
            silence.lock().replied(server, Instant::now());
            Some(reply)
        }
    }
}
