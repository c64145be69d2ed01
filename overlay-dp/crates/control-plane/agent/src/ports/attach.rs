//! The pipeline that attaches an endpoint, for `container add`, CNI, netavark, Docker and routers:
//!
//! 1. Lease the addresses.
//! 2. Create the veth pair, and compile a pod's rules.
//! 3. Have the event loop plug the port in. This is the only step that runs there.
//! 4. Wait until the port is in the journal, and write its resolv.conf.
//!
//! If a step fails, the earlier ones are undone. The kernel takes some time for a veth pair, and
//! longer if many are created at once, so each attach runs in a task of its own.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::future::BoxFuture;
use ipnetwork::IpNetwork;
use overlay_api::{LocalContainer, NetnsSpec};
use overlay_cluster::Cluster;
use overlay_core::model::{Endpoint, Network, Stack, check_name};
use overlay_dataplane::SharedTables;
use overlay_host::{Netlink, Netns, PortSpec};
use overlay_kubernetes::PodRange;
use overlay_kubernetes::network_policy::NetworkPolicies;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;

use super::aliases::interface_addresses;
use super::configs::ConfigDifferences;
use super::names::PortNames;
use super::veth::{host_mtu, set_offloads};
use super::{Attach, Placement, resolv_conf};
use crate::addresses::{AddressRequest, Addresses, AssignedAddresses};
use crate::ifnames::{DOCKER_PREFIX, PORT_PREFIX, router_ifname};
use crate::local::{
    ContainerPort, Sandbox, Saved, check_may_publish, gateways_for, open_netns, with_prefixes,
};

/// The path of the host's own network namespace, valid in every thread.
const OWN_NETNS: &str = "/proc/thread-self/ns/net";
/// How many names to try for an interface in a container.
const MAX_INTERFACES: u32 = 100;

/// What the pipeline shares with the event loop.
pub struct Attacher {
    pub(super) cluster: Cluster,
    pub(super) addresses: Arc<Addresses>,
    pub(super) host: Netlink,
    pub(super) tables: SharedTables,
    /// The mark of our interfaces.
    pub(super) owner: String,
    /// The host's resolv.conf.
    pub(super) resolv_conf: PathBuf,
    pub(super) names: PortNames,
    /// Whether containers' interfaces get checksum offload.
    pub(super) offload: AtomicBool,
    /// Set in a Kubernetes cluster.
    pub(super) pods: OnceLock<NetworkPolicies>,
    /// Set in a Kubernetes cluster.
    pub(super) pod_range: OnceLock<PodRange>,
    pub(super) configs: ConfigDifferences,
    pub(super) requests: mpsc::Sender<PortRequest>,
}

/// What the pipeline asks of the event loop.
pub enum PortRequest {
    /// Make a port carry traffic.
    Plug(Box<NewPort>, oneshot::Sender<Result<(Attached, Saved)>>),
    /// Remove the port with this ifindex, because its attach has failed after all.
    Unplug(u32, oneshot::Sender<Result<()>>),
}

/// A port whose interfaces exist.
pub struct NewPort {
    /// Its record.
    pub port: ContainerPort,
    /// For Docker's containers: the namespace that the interface will be moved to.
    pub sandbox: Option<Sandbox>,
    /// The namespace that the inner end is in.
    pub(super) inside: Netns,
    /// Whether the inner end has checksum offload.
    pub(super) offload: bool,
}

/// A port that carries traffic.
pub struct Attached {
    /// Its record.
    pub port: ContainerPort,
    /// Completes once policies and egress apply to it, with what is wrong with the latter.
    pub ready: BoxFuture<'static, Option<String>>,
    /// Completes once the agent is prepared to intercept the container's first DNS query.
    pub dns: Option<BoxFuture<'static, Result<()>>>,
}

impl Attacher {
    /// Attaches an endpoint. This completes even if the future is dropped.
    ///
    /// # Errors
    /// Returns the error of the step that has failed. Nothing of the endpoint is left then.
    pub async fn attach(self: &Arc<Self>, spec: Attach) -> Result<Attached> {
        let this = Arc::clone(self);
        tokio::spawn(async move { this.run(spec).await }).await?
    }

    /// Creates this host's router in a network, without an address in the `aliased` subnets.
    ///
    /// # Errors
    /// Same as [`Attacher::attach`].
    pub async fn attach_router(
        self: Arc<Self>,
        network: Network,
        aliased: Vec<IpNetwork>,
    ) -> Result<()> {
        let me = self.cluster.me();
        let name = Some(format!("{}.gw", me.name)).filter(|name| check_name(name).is_ok());
        let name = name.unwrap_or_else(|| format!("{}.gw", me.id));
        let spec = Attach::new(network, name, Placement::Router { aliased });
        self.attach(spec).await.map(drop)
    }

    /// Waits for the attaches whose interfaces are being created, so that a removal can't miss them.
    /// The event loop must keep serving [`PortRequest`]s meanwhile, or refuse them.
    pub async fn settle(&self) {
        self.names.settle().await;
    }

    /// Removes a port that has just been attached.
    ///
    /// # Errors
    /// Returns an error if the agent is stopping.
    pub async fn undo(&self, port: &ContainerPort) -> Result<()> {
        let unplug = |reply| PortRequest::Unplug(port.ifindex(), reply);
        self.request(unplug).await
    }

    async fn run(self: &Arc<Self>, mut spec: Attach) -> Result<Attached> {
        check_may_publish(&spec.network, &spec.publish)?;
        self.cluster
            .state(|state| super::prefixes::check(&spec.allow_prefixes, state))?;
        if let (Some(policies), Some(pod)) = (self.pods.get(), &spec.pod) {
            policies.know(pod).await?;
            spec.steps.done("pod");
        }
        let is_router = matches!(spec.placement, Placement::Router { .. });
        let (addresses, lease) = match &spec.docker {
            Some((_, addresses)) => (addresses.clone(), None),
            None => {
                let request = AddressRequest {
                    network: spec.network.clone(),
                    name: spec.name.clone(),
                    ip: spec.ip,
                    mac: spec.mac,
                    last: is_router,
                };
                match self.addresses.lease(request, &spec.allow_ips).await {
                    Ok((addresses, lease)) => (addresses, Some(lease)),
                    Err(error) if is_router => {
                        return Err(error.context("this host got no address on the network"));
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        spec.steps.done("lease");

        let reservation = self.names.reserve(spec.network.vni, addresses.mac)?;
        // The agent waits for reservations only after it has closed the channel.
        ensure!(!self.requests.is_closed(), stopping());
        let (this, name) = (Arc::clone(self), reservation.name.clone());
        let (mut spec, new) = spawn_blocking(move || {
            let new = Handle::current().block_on(this.create(&mut spec, name, addresses));
            (spec, new)
        })
        .await?;
        let plugged = match new {
            Ok(new) => {
                let ifindex = new.port.ifindex();
                let plugged = self.request(|it| PortRequest::Plug(Box::new(new), it));
                plugged.await.inspect_err(|_| self.forget_pod(ifindex))
            }
            Err(error) => Err(error),
        };
        let (attached, saved) = match plugged {
            Ok(plugged) => plugged,
            Err(error) => {
                self.destroy(&reservation.name).await;
                return Err(error);
            }
        };
        if let Some(lease) = lease {
            lease.commit();
        }
        spec.steps.done("plug");

        let port = &attached.port;
        if let Err(error) = self.persist(port, &spec.network, saved).await {
            self.undo(port).await?;
            return Err(error);
        }
        spec.steps.done("state");
        if let Some(attachment) = spec.attachment {
            self.configs.set(attachment.owner, spec.config_differences);
        }
        let Endpoint { name, ips, .. } = &port.endpoint;
        tracing::info!(container = %name, port = %port.local.port, ?ips, took = %spec.steps, "container attached");
        Ok(attached)
    }

    /// Creates the interfaces. Blocks the thread while it works in the container's namespace.
    async fn create(
        &self,
        spec: &mut Attach,
        name: String,
        AssignedAddresses { mut ips, mac }: AssignedAddresses,
    ) -> Result<NewPort> {
        let (netns, inside, ifname) = self.locate(spec, &name).await?;
        let resolv_conf = spec.resolv_conf.then(|| resolv_conf::path_for(&netns));
        let resolv_conf = resolv_conf.transpose()?;
        spec.steps.done("netns");
        let network = &spec.network;
        let mtu = self.tables.read().mtu_of(network);
        // Swarm places tasks and publishes ports on any node, and they need only IPv4.
        if network.is_swarm()
            && network.ipv6.is_some()
            && !overlay_host::kernel::supports_ipv6(mtu)?
        {
            tracing::warn!(network = %network.name, mtu, "only IPv4 on this host: its kernel lacks IPv6, or the MTU is below 1280");
            ips.retain(IpAddr::is_ipv4);
        }
        let mut endpoint = Endpoint {
            name: spec.name.clone(),
            vni: network.vni,
            mac,
            ips,
            aliases: spec.aliases.clone(),
            service: spec.service.clone(),
            router: matches!(spec.placement, Placement::Router { .. }),
            unready: false,
            network_id: Some(network.id()),
            swarm_vip: None,
            assigned: spec.assigned,
            task_spec: None,
            stack: Stack::Unknown,
        };
        let sandbox = match &spec.placement {
            Placement::Docker { found_at, .. } => Some(Sandbox {
                path: found_at.clone(),
                mesh: spec.mesh,
            }),
            Placement::Container { .. } | Placement::Router { .. } => None,
        };
        let (addrs, gateways) = match (&spec.placement, &spec.bridge) {
            (Placement::Docker { .. }, _) => Default::default(),
            (Placement::Router { aliased }, _) => {
                (interface_addresses(network, &endpoint, aliased), Vec::new())
            }
            (Placement::Container { .. }, Some(_)) => {
                (with_prefixes(network, &endpoint), Vec::new())
            }
            (Placement::Container { .. }, None) => (
                with_prefixes(network, &endpoint),
                gateways_for(network, &endpoint),
            ),
        };
        // An interface with this name was left by a crash.
        self.host.delete_owned(&name, &self.owner).await?;
        let veth = PortSpec {
            host_ifname: &name,
            container_ifname: &ifname,
            netns: &inside,
            in_host: endpoint.router || sandbox.is_some(),
            // Docker would wait for the headroom bridge to forward, which it never does. Its ports
            // join the bridge once the container runs.
            headroom: sandbox.is_none(),
            mac,
            owner: &self.owner,
            host_mtu: host_mtu(mtu),
            container_mtu: mtu,
            addrs: &addrs,
            gateways: &gateways,
        };
        let veth = self.host.create_port(&veth).await?;
        let offload = self.offload.load(Ordering::Relaxed);
        inside.run(|| set_offloads(&ifname, offload))??;
        spec.steps.done("veth");
        if sandbox.is_none() {
            endpoint.ips.extend(veth.link_local.map(IpAddr::V6));
        }
        let local = LocalContainer {
            ifname,
            netns: match &spec.placement {
                Placement::Docker { sandbox, .. } => sandbox.display().to_string(),
                _ => inside.reference().to_string(),
            },
            port: name,
            port_ifindex: veth.host_ifindex,
            mtu,
            attachment: spec.attachment.clone(),
            publish: Vec::new(),
            limit: spec.limit,
            ingress_limit: spec.ingress_limit,
            allow_ips: spec.allow_ips.clone(),
            allow_prefixes: spec.allow_prefixes.clone(),
        };
        let mut port = ContainerPort {
            endpoint,
            netns,
            local,
            resolv_conf,
            bridge: spec.bridge.clone(),
            mesh_ip: spec.mesh.map(|mesh| mesh.ip()),
            sandbox: sandbox.as_ref().map(|sandbox| sandbox.path.clone()),
            container_name: spec.container_name.clone(),
            bridge_udp_ports: Vec::new(),
            subnet_aliases: Vec::new(),
            docker: spec.docker.as_ref().map(|(id, _)| id.clone()),
            publish: spec.publish.clone(),
            runtime_binds_ports: spec.runtime_binds_ports,
            is_unidentified: spec.is_unidentified,
            labels: spec.labels.clone(),
            is_starting: sandbox.is_some() && spec.service.is_some(),
            awaits_check: false,
        };
        port.update_stack();
        if let Some(pod) = &spec.pod {
            self.protect_pod(&port, pod).await?;
            spec.steps.done("policies");
        }
        Ok(NewPort {
            port,
            sandbox,
            inside,
            offload,
        })
    }

    /// Undoes [`Attacher::create`], or what it has done before it failed.
    async fn destroy(&self, name: &str) {
        if let Err(error) = self.host.delete_owned(name, &self.owner).await {
            tracing::error!(port = %name, %error, "can't delete a port");
        }
    }

    /// The namespace to record, the one to create the inner end in, and that end's name.
    async fn locate(&self, spec: &Attach, name: &str) -> Result<(NetnsSpec, Netns, String)> {
        let (netns, ifname) = match &spec.placement {
            Placement::Container { netns, ifname } => (netns, ifname),
            Placement::Docker { sandbox, .. } => {
                let ifname = name.replacen(PORT_PREFIX, DOCKER_PREFIX, 1);
                return Ok((NetnsSpec::Path(sandbox.clone()), Netns::current()?, ifname));
            }
            Placement::Router { .. } => {
                let netns = NetnsSpec::Path(OWN_NETNS.into());
                let inside = open_netns(&netns)?;
                return Ok((netns, inside, router_ifname(spec.network.vni)));
            }
        };
        let inside = open_netns(netns)?;
        ensure!(
            !inside.is_same(&Netns::current()?),
            "{} is the host's own network namespace: a container needs one of its own",
            inside.reference()
        );
        if let Some(ifname) = ifname {
            return Ok((netns.clone(), inside, ifname.clone()));
        }
        for ifname in (0..MAX_INTERFACES).map(|number| format!("eth{number}")) {
            if self.host.container_link(&inside, &ifname).await?.is_none() {
                return Ok((netns.clone(), inside, ifname));
            }
        }
        bail!("the container has too many interfaces")
    }

    /// The journal must name a resolv.conf before it is written, or a crash could leak the file.
    async fn persist(&self, port: &ContainerPort, network: &Network, saved: Saved) -> Result<()> {
        saved.wait().await?;
        resolv_conf::write_for(port, network, &self.resolv_conf)?;
        // The container may have gone meanwhile, and its port with it.
        if !self.names.is_attached(&port.local.port) {
            resolv_conf::remove_of(port);
        }
        Ok(())
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<Result<T>>) -> PortRequest,
    ) -> Result<T> {
        let (reply, response) = oneshot::channel();
        let sent = self.requests.send(request(reply)).await;
        sent.map_err(|_| stopping())?;
        response.await.ok().with_context(stopping)?
    }
}

/// The error for requests that the event loop no longer serves.
pub fn stopping() -> anyhow::Error {
    anyhow!("the agent is stopping")
}
