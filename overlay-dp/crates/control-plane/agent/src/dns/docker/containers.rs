//! The containers whose queries are redirected, and the tasks that serve them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use overlay_core::model::Vni;
use overlay_dataplane::bpf::{ResolverDeadline, ResolverHook, ResolverProgram};
use overlay_dns::{ConfirmedAnswers, OutsideAnswers, Transport};
use overlay_host::Netns;
use overlay_host::inherited::netns_cookie;
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep;

use super::heartbeat::Heartbeat;
use super::inherited::InheritedSockets;
use super::sockets::{self, Sockets};
use super::upstream::{DockerResolver, Sandbox};
use crate::dns::client::Client;
use crate::dns::listener::{RETRY_INTERVAL, accept};
use crate::dns::resolver::{Query, Resolver, Upstream};
use crate::process::service_manager;

/// The number of a container's queries after which the other containers have their turn.
const QUERIES_PER_TURN: u64 = 32;

/// The containers whose queries are redirected to the agent.
pub struct Containers {
    /// The runtime of the DNS thread.
    runtime: Handle,
    /// The directory of the pins.
    pub pin_dir: PathBuf,
    heartbeat: Heartbeat,
    inherited: InheritedSockets,
    /// The namespaces in which an earlier agent has left a program that no container has claimed yet.
    unclaimed: BTreeSet<u64>,
    containers: Vec<Container>,
    /// The ports whose containers are starting, and may be added from outside the event loop.
    pub expected: BTreeSet<u32>,
}

struct Container {
    netns: Netns,
    /// The container's ports by ifindex, with their networks.
    ports: Vec<(u32, Vni)>,
    proxy: Arc<Proxy>,
    hook: ResolverHook,
    sockets: (Arc<UdpSocket>, Arc<TcpListener>),
    /// They read the sockets.
    tasks: JoinSet<()>,
    /// See [`ResolverHook::set_sockets`].
    is_impatient: bool,
}

/// Stands between a container and Docker's resolver.
struct Proxy {
    resolver: Arc<Resolver>,
    client: Arc<Client>,
    sandbox: Arc<Sandbox>,
    heartbeat: Heartbeat,
}

impl Containers {
    /// Serves no container yet.
    pub fn new(pin_dir: PathBuf, inherited: InheritedSockets, runtime: Handle) -> Containers {
        Containers {
            runtime,
            unclaimed: ResolverHook::cookies(&pin_dir).into_iter().collect(),
            pin_dir,
            inherited,
            heartbeat: Heartbeat::default(),
            containers: Vec::new(),
            expected: BTreeSet::new(),
        }
    }

    /// Starts answering a container's queries, or adds another port's network to a container that
    /// is already served. Takes `program` if the namespace has none, and returns false if both lack it.
    ///
    /// # Errors
    /// Returns an error if the container's namespace is gone, or if the kernel refuses the program.
    pub fn add(
        &mut self,
        netns: &Netns,
        port: u32,
        vni: Vni,
        resolver: &Arc<Resolver>,
        program: &mut Option<ResolverProgram>,
    ) -> Result<bool> {
        let mut known = self.containers.iter_mut();
        if let Some(container) = known.find(|container| container.netns.is_same(netns)) {
            if !container.ports.contains(&(port, vni)) {
                container.ports.push((port, vni));
                container.proxy.set_scope(&container.ports);
                container.choose_patience();
            }
            return Ok(true);
        }
        let Sockets {
            questions,
            answers,
            connections,
            netns: descriptor,
        } = netns.run(Sockets::open)??;
        let cookie = netns_cookie(&questions)?;
        let hook = ResolverHook::of(&self.pin_dir, cookie);
        if !hook.is_attached() {
            let Some(program) = program.take() else {
                return Ok(false);
            };
            program.attach(&descriptor, &hook)?;
        }
        self.unclaimed.remove(&cookie);
        if !self.heartbeat.is_running()
            && let Some(deadline) = ResolverDeadline::open(&self.pin_dir)?
        {
            self.heartbeat.start(deadline, &self.runtime)?;
        }
        let (udp, tcp) = (self.inherited.claim(cookie)).unwrap_or((questions, connections));
        sockets::report_drops(&udp)?;
        sockets::set_transparent(&udp)?;
        sockets::set_transparent(&tcp)?;
        let proxy = Arc::new(Proxy {
            resolver: Arc::clone(resolver),
            client: resolver.new_client(),
            sandbox: Arc::new(Sandbox::new(descriptor)),
            heartbeat: self.heartbeat.clone(),
        });
        proxy.set_scope(&[(port, vni)]);
        let is_impatient = resolver.can_docker_stand_in(&proxy.client);
        hook.set_sockets(&udp, &tcp, is_impatient)?;
        let (_entered, mut tasks) = (self.runtime.enter(), JoinSet::new());
        let udp = Arc::new(UdpSocket::from_std(udp)?);
        let tcp = Arc::new(TcpListener::from_std(tcp)?);
        tasks.spawn(Arc::clone(&proxy).by_udp(Arc::clone(&udp), Arc::new(answers)));
        tasks.spawn(Arc::clone(&proxy).by_tcp(Arc::clone(&tcp)));
        self.containers.push(Container {
            netns: netns.clone(),
            ports: vec![(port, vni)],
            proxy,
            hook,
            sockets: (udp, tcp),
            tasks,
            is_impatient,
        });
        Ok(true)
    }

    /// Whether the queries of a port's container are redirected.
    pub fn serves(&self, port: u32) -> bool {
        let mut ports = self.containers.iter().flat_map(|it| &it.ports);
        ports.any(|(ifindex, _)| *ifindex == port)
    }

    /// Follows a change of the networks or policies of a port's container.
    pub fn on_change(&mut self, port: u32) {
        let has_port = |container: &&mut Container| {
            container.ports.iter().any(|(ifindex, _)| *ifindex == port)
        };
        // After `hand_over`, the sockets must stay as they are.
        if let Some(container) = self
            .containers
            .iter_mut()
            .find(has_port)
            .filter(|_| self.heartbeat.is_running())
        {
            container.choose_patience();
        }
    }

    /// Removes a port. Without any ports, a container is no longer served.
    pub fn remove(&mut self, port: u32) {
        self.expected.remove(&port);
        self.containers.retain_mut(|container| {
            let before = container.ports.len();
            container.ports.retain(|(ifindex, _)| *ifindex != port);
            if container.ports.len() != before {
                container.proxy.set_scope(&container.ports);
            }
            if container.ports.is_empty() {
                detach(&container.hook);
            }
            !container.ports.is_empty()
        });
    }

    /// Removes the programs of containers that have ended while no agent ran.
    pub fn remove_unclaimed(&mut self) {
        for cookie in std::mem::take(&mut self.unclaimed) {
            detach(&ResolverHook::of(&self.pin_dir, cookie));
        }
    }

    /// Closes the sockets that wait for another query to Docker's resolver.
    pub fn close_idle_sockets(&self) {
        for container in &self.containers {
            container.proxy.sandbox.close_idle_sockets();
        }
    }

    /// Leaves the sockets and all new queries to the next agent, if a service manager can keep them. Otherwise
    /// Docker's resolver gets new queries from now on, because those in a socket are lost when it is closed.
    pub fn hand_over(&mut self) {
        self.heartbeat.stop();
        for Container {
            sockets: (udp, tcp),
            tasks,
            hook,
            ..
        } in &mut self.containers
        {
            if service_manager::is_there() {
                tasks.abort_all();
                service_manager::store(&[udp.as_fd(), tcp.as_fd()]);
            } else if let Err(error) = hook.unset_sockets() {
                tracing::warn!("can't leave a container's DNS queries to Docker: {error:#}");
            }
        }
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        self.heartbeat.stop();
    }
}

impl Container {
    /// Lets Docker's resolver take over early if its responses are as good as the agent's.
    fn choose_patience(&mut self) {
        let is_impatient = self.proxy.resolver.can_docker_stand_in(&self.proxy.client);
        if is_impatient != self.is_impatient {
            match self
                .hook
                .set_sockets(&self.sockets.0, &self.sockets.1, is_impatient)
            {
                Ok(()) => self.is_impatient = is_impatient,
                Err(error) => tracing::error!(
                    "can't change the sockets for a container's DNS queries: {error:#}"
                ),
            }
        }
    }
}

fn detach(hook: &ResolverHook) {
    if let Err(error) = hook.detach() {
        tracing::error!("{error:#}");
    }
}

impl Proxy {
    fn set_scope(&self, ports: &[(u32, Vni)]) {
        *self.client.confirmed.lock() = ConfirmedAnswers::default();
        *self.client.cached.lock() = OutsideAnswers::default();
        let mut scope = self.client.scope.write();
        scope.networks = ports.iter().map(|(_, vni)| *vni).collect();
        scope.ports = ports.iter().map(|(ifindex, _)| *ifindex).collect();
    }

    async fn by_udp(self: Arc<Self>, questions: Arc<UdpSocket>, answers: Arc<OwnedFd>) {
        let (mut buffer, mut drops) = (vec![0; sockets::LONGEST], 0_u32);
        for number in 1..u64::MAX {
            if number.is_multiple_of(QUERIES_PER_TURN) {
                yield_now().await;
            }
            // The kernel drops what doesn't fit in the socket meanwhile, at the sender's expense.
            self.client.throttle().await;
            let Ok(asked) = sockets::receive(&questions, &mut buffer).await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            if let Some(total) = asked.drops {
                self.resolver
                    .count_throttled(total.wrapping_sub(std::mem::replace(&mut drops, total)));
            }
            let now = Instant::now();
            self.heartbeat.beat(now);
            self.client.charge(1, now);
            let query = Query {
                client: Arc::clone(&self.client),
                message: buffer[..asked.len].to_vec(),
                transport: Transport::UDP,
                upstream: self.upstream(asked.to.into()),
            };
            let (answers, client) = (Arc::clone(&answers), Arc::clone(&self.client));
            self.resolver.serve_datagram(query, move |response| {
                client.charge_response(&response);
                // The container may be gone by now.
                let _ = sockets::reply(&answers, &asked, &response);
            });
        }
    }

    async fn by_tcp(self: Arc<Self>, connections: Arc<TcpListener>) {
        loop {
            let (stream, _) = accept(&connections).await;
            // The client has connected to the address of Docker's resolver.
            if let Ok(address) = stream.local_addr() {
                let (client, upstream) = (Arc::clone(&self.client), self.upstream(address));
                self.resolver.serve_connection(stream, client, upstream);
            }
        }
    }

    fn upstream(&self, address: SocketAddr) -> Upstream {
        let sandbox = Arc::clone(&self.sandbox);
        Upstream::Docker(DockerResolver { sandbox, address })
    }
}
