//! DNS for containers: the names of networks, endpoints and services, and the resolvers that serve
//! them.

mod client;
mod counters;
mod docker;
mod gateway;
mod listener;
mod podman;
mod resolver;
mod restored;
mod seen;
mod thread;
mod watch;

use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use overlay_api::Instance;
use overlay_cluster::{Cluster, Event};
use overlay_core::model::{HostId, Vni};
use overlay_dns::Names;
use overlay_host::Netns;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use client::Scope;
use docker::DockerDns;
pub use docker::InheritedSockets;
use gateway::Gateway;
pub use overlay_dns::path::Verdict;
pub use podman::remove_redirect;
pub use resolver::Resolver;
pub use seen::SeenNames;
use thread::DnsThread;
pub use watch::{Resolution, Servers, Watch};

use crate::desired::{Delta, Port, Router, Service};
use crate::local::ContainerPort;
use crate::options::Options;
use overlay_dataplane::DnsQueue;

/// The names, and who is served with them.
pub struct Dns {
    me: HostId,
    resolver: Arc<Resolver>,
    gateway: Gateway,
    docker: DockerDns,
    cluster: Cluster,
    instance: Instance,
    /// Follows podman's bridges, until this is dropped.
    _podman: JoinSet<()>,
    thread: DnsThread,
}

impl Dns {
    /// Starts to answer the queries in `queue`. After a `restart`, there are containers which
    /// already got responses from an earlier agent.
    ///
    /// # Errors
    /// Fails if its thread can't be started.
    pub async fn start(
        (queue, inherited): (Arc<DnsQueue>, InheritedSockets),
        resolutions: mpsc::Sender<Resolution>,
        cluster: &Cluster,
        options: &Options,
        restart: bool,
    ) -> Result<Dns> {
        let thread = DnsThread::start()
            .await
            .context("can't start the DNS thread")?;
        let resolver = Resolver::new(
            Arc::clone(&queue),
            Watch::new(resolutions),
            options.resolv_conf.clone(),
            restart,
        );
        let resolver = Arc::new(resolver);
        for network in cluster.networks() {
            resolver.names.write().network_set(network);
        }
        Ok(Dns {
            me: cluster.me().id,
            cluster: cluster.clone(),
            instance: options.instance.clone(),
            _podman: JoinSet::from_iter([Arc::clone(&resolver.podman).run()]),
            gateway: Gateway::start(Arc::clone(&resolver), queue, &thread.runtime),
            resolver,
            docker: DockerDns::new(
                options.instance.pin_dir(),
                inherited,
                thread.runtime.clone(),
            ),
            thread,
        })
    }

    /// The resolver that serves all queries.
    pub fn resolver(&self) -> &Arc<Resolver> {
        &self.resolver
    }

    /// Handles an event for what was known at the start.
    pub fn on_restored(&self, event: &Event) {
        self.resolver.restored.lock().hold(event);
    }

    /// Handles an event of the cluster.
    pub fn on_cluster(&self, event: &Event) {
        self.resolver.restored.lock().supersede(event);
        self.change(|names| match event {
            Event::MemberLeft(host) => names.host_gone(*host),
            Event::MemberDown(host) => names.set_host_down(*host, true),
            Event::MemberUp(host) => names.set_host_down(host.id, false),
            Event::NetworkAdded(network) => names.network_set(network.clone()),
            Event::NetworkRemoved(network) => names.network_gone(network.vni),
            Event::EndpointUp { host, endpoint } | Event::EndpointChanged { host, endpoint } => {
                names.endpoint_up(*host, endpoint);
            }
            Event::EndpointDown { host, endpoint } => names.endpoint_down(*host, endpoint),
            _ => {}
        });
    }

    /// Sets whether a host's agent is silent, so that names prefer other hosts' tasks.
    pub fn set_silent(&self, host: HostId, is_silent: bool) {
        self.change(|names| {
            if is_silent {
                names.silent_hosts.insert(host);
            } else {
                names.silent_hosts.remove(&host);
            }
        });
    }

    /// Applies the change of a container's port. The cluster has no events for local endpoints.
    pub fn on_port(&mut self, Delta { key, before, after }: &Delta<u32, Port>) {
        let scope = after.as_ref().map(|port| Scope {
            networks: port.networks.clone(),
            ports: port.siblings.clone(),
            is_isolated: port.is_isolated,
        });
        self.resolver.watch.set(*key, after.as_ref());
        match after {
            Some(after) => {
                let network = after.port.network(&self.cluster);
                let gateways = network.iter().flat_map(|it| it.gateways()).collect();
                self.resolver.podman.set(&self.instance, after, gateways);
            }
            None => self.resolver.podman.remove(*key),
        }
        self.gateway.set_port(*key, scope);
        self.replace_local([before, after].map(|it| Some(&it.as_ref()?.port)));
        match (before, after) {
            (Some(Port { port, .. }), None) if port.docker.is_some() => {
                self.docker.containers().remove(*key)
            }
            (_, Some(Port { port, .. })) if port.docker.is_some() => {
                self.docker.containers().on_change(*key)
            }
            _ => {}
        }
    }

    /// Applies the change of a router.
    pub fn on_router(&self, Delta { key, before, after }: &Delta<Vni, Router>) {
        let (routed, gateways) = (
            after.as_ref().filter(|it| it.aliased.is_empty()),
            &self.resolver.routed_gateways,
        );
        match routed.and_then(|it| it.needed_by.as_ref()) {
            Some(network) => gateways.write().insert(*key, network.gateways().collect()),
            None => gateways.write().remove(key),
        };
        let ports = [before, after].map(|it| it.as_ref()?.port.as_ref());
        self.replace_local(ports);
        let [before, after] = ports.map(|port| port.map(ContainerPort::ifindex));
        if let Some(ifindex) = before.filter(|_| before != after) {
            self.gateway.set_port(ifindex, None);
        }
        if let Some(ifindex) = after {
            let scope = Scope {
                networks: vec![*key],
                ports: Vec::new(),
                is_isolated: false,
            };
            self.gateway.set_port(ifindex, Some(scope));
        }
    }

    /// Applies the change of a service.
    pub fn on_service(&self, Delta { key, before, after }: &Delta<String, Service>) {
        self.change(|names| {
            let [old, new] = [before, after].map(|service| service.as_ref()?.swarm.as_ref());
            names.swarm_service_set(key, old, new);
            if let Some(Service { vni, .. }) = before {
                names.service_set(*vni, key, &[]);
                names.service_ports_set(*vni, key, &[]);
            }
            if let Some(service) = after {
                let vips = service.vip.as_ref().map_or(&[][..], |vip| &vip.ips);
                names.service_set(service.vni, key, vips);
                names.service_ports_set(service.vni, key, &service.ports);
            }
        });
    }

    /// Whether the queries of a Docker container are intercepted.
    pub fn intercepts(&self, ifindex: u32) -> bool {
        self.docker.containers().serves(ifindex)
    }

    /// Intercepts the queries of a Docker container, whose network namespace is at `netns`. From
    /// Docker 28 on, that exists when the port is created. Earlier versions create it later, and
    /// must not go on before the returned future completes.
    ///
    /// The future fails if the port's policies need queries that can't be intercepted.
    pub async fn serve_docker(
        &mut self,
        port: &ContainerPort,
        netns: PathBuf,
    ) -> BoxFuture<'static, Result<()>> {
        let (docker, resolver) = (&self.docker, &self.resolver);
        let (ifindex, vni) = (port.ifindex(), port.endpoint.vni);
        let served = match Netns::open_if_present(&netns) {
            Ok(Some(inside)) => ready(docker.add(&inside, ifindex, vni, resolver).await).boxed(),
            Ok(None) => docker
                .add_when_created(netns, ifindex, vni, resolver)
                .boxed(),
            Err(error) => ready(Err(error.into())).boxed(),
        };
        if resolver.watch.needs_queries(&[ifindex]) {
            return served;
        }
        // `intercept` tries again when the container runs, and logs a failure.
        served.map(|_| Ok(())).boxed()
    }

    /// Intercepts the queries of a running Docker container, unless it has ended meanwhile.
    pub async fn intercept(&mut self, port: &ContainerPort, netns: &Path) {
        let (ifindex, vni) = (port.ifindex(), port.endpoint.vni);
        let added = match Netns::open_if_present(netns) {
            Ok(Some(inside)) => self.docker.add(&inside, ifindex, vni, &self.resolver).await,
            Ok(None) => return,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = added {
            tracing::warn!(
                container = %port.endpoint.name,
                "can't intercept its DNS queries, so it can neither look up containers on other \
                 hosts, nor use policies by DNS name: {error:#}"
            );
        }
    }

    /// Leaves new queries of Docker's containers to the next agent, or to Docker. The future is ready when those in
    /// progress are answered.
    pub fn hand_over(&mut self) -> impl Future<Output = ()> + use<> {
        self.docker.containers().hand_over();
        let resolver = Arc::clone(&self.resolver);
        // On this thread, the sockets are read between any two of its checks.
        let drained = self
            .thread
            .runtime
            .spawn(async move { resolver.drain().await });
        drained.map(drop)
    }

    /// Does the periodic work.
    ///
    /// # Errors
    /// Returns an error if the task that answers queries has ended.
    pub fn on_tick(&mut self) -> Result<()> {
        self.docker.containers().remove_unclaimed();
        self.docker.containers().close_idle_sockets();
        let is_running = self.gateway.is_running();
        ensure!(is_running, "the name service stopped unexpectedly");
        Ok(())
    }

    fn change(&self, change: impl FnOnce(&mut Names)) {
        change(&mut self.resolver.names.write());
    }

    fn replace_local(&self, [before, after]: [Option<&ContainerPort>; 2]) {
        self.change(|names| {
            if let Some(port) = before {
                names.endpoint_down(self.me, &port.endpoint);
            }
            if let Some(port) = after {
                names.endpoint_up(self.me, &port.endpoint);
            }
        });
    }
}
