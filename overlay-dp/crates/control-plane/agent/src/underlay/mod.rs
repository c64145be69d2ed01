//! The underlay: the uplink, the routes to other VTEPs, and what is behind them. It feeds
//! [`Reachability`] with events of the cluster and the kernel, and carries out its actions.

mod cleartext;
mod data_port;
pub mod find_uplink;
mod hosts;
mod ipsec;
mod lans;
mod next_hops;
mod probe;
mod status;
mod uplink;
mod uplink_record;
mod verify;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_cluster::Cluster;
use overlay_common::underlay::PathKey;
use overlay_common::wire::ip16;
use overlay_core::model::HostId;
use overlay_dataplane::tables::NextHop;
use overlay_host::ipsec::{Policies, PolicyChanges};
use overlay_host::{HostEvent, Netlink, Uplink};

use data_port::echo_socket;
pub use data_port::{DataPort, DataPortTaken, taken as data_port_error};
use lans::Lans;
use next_hops::NextHops;
pub use probe::once as echo;
use probe::{PathProbes, Prober};
use uplink::UplinkWatch;
pub use verify::check_cluster;

use crate::ifnames::ROUTER_PREFIX;
use crate::options::Options;
use crate::reachability::{Action, Peer, Reachability};
use crate::subnets::ClusterLans;
use overlay_dataplane::{Datapath, RENEW_INTERVAL, SharedTables};

/// What is known about the underlay.
pub struct Underlay {
    options: Options,
    cluster: Cluster,
    host: Netlink,
    tables: SharedTables,
    uplink: Uplink,
    watch: UplinkWatch,
    data_port: DataPort,
    lans: Lans,
    cluster_lans: Arc<ClusterLans>,
    next_hops: NextHops,
    /// When the next hops' lease is due for renewal.
    renewal: Instant,
    /// Why the uplink program isn't on all interfaces that it should be on, if so.
    hook_problem: Option<String>,
    /// Whether the uplink had tc ingress filters at the last tick.
    has_ingress_filters: bool,
    /// The host's IPsec policies for tunnel packets. If they can't be read, all VTEPs are covered.
    ipsec: Option<Policies>,
    ipsec_changes: PolicyChanges,
    prober: Prober,
    peers: Arc<Reachability>,
    started: Instant,
}

/// Work that has become due, for [`Underlay::work`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Changes on the host have been collected.
    Lookup,
    /// The host's IPsec policies may have changed.
    Ipsec,
    /// Probes have new results, or a peer's deadline has passed.
    Probes,
    /// The programs must be told that the next hops are still followed.
    Renewal,
}

impl Underlay {
    /// Starts the prober. No host is probed before [`Underlay::load_hosts`].
    ///
    /// # Errors
    /// Returns an error if the prober's socket can't be opened, or the uplink can't be recorded.
    pub fn new(
        options: &Options,
        cluster: &Cluster,
        peers: Arc<Reachability>,
        host: &Netlink,
        (uplink, data_port): (Uplink, DataPort),
        datapath: &Datapath,
    ) -> Result<Underlay> {
        let socket = echo_socket(uplink.addr)?;
        peers.update(|table, now| table.probes.set_checksums(!datapath.ports_use_xdp(), now));
        let paths = PathProbes::new(cluster.paths(), uplink.addr);
        let echoes = datapath.slow().echoes().subscribe();
        let mut next_hops = NextHops::default();
        // An earlier agent may have left hooks on other interfaces.
        next_hops.look_soon();
        let watch = UplinkWatch::start(options, &uplink)?;
        let underlay = Underlay {
            options: options.clone(),
            cluster: cluster.clone(),
            host: host.clone(),
            tables: Arc::clone(datapath.tables()),
            uplink,
            watch,
            data_port,
            lans: Lans::default(),
            cluster_lans: ClusterLans::start(&options.instance.state_dir(), cluster)?,
            next_hops,
            renewal: Instant::now(),
            hook_problem: None,
            has_ingress_filters: false,
            ipsec: Some(Policies::default()),
            ipsec_changes: PolicyChanges::subscribe()?,
            prober: Prober::start(
                Arc::clone(&peers),
                socket,
                (paths, echoes),
                options.data_port,
            )?,
            peers,
            started: Instant::now(),
        };
        underlay.fit_inner_mtu(datapath);
        Ok(underlay)
    }

    /// Whether and how each peer is reachable.
    pub fn reachability(&self) -> &Arc<Reachability> {
        &self.peers
    }

    /// The LANs of all hosts.
    pub fn cluster_lans(&self) -> &Arc<ClusterLans> {
        &self.cluster_lans
    }

    /// The uplink.
    pub fn uplink(&self) -> &Uplink {
        &self.uplink
    }

    /// The subnets that the host itself is in, as of [`Underlay::refresh_lans`].
    pub fn lans(&self) -> &[(IpNetwork, String)] {
        self.lans.list()
    }

    /// Reads the host's subnets again, if they may have changed. Returns whether they have.
    pub async fn refresh_lans(&mut self) -> bool {
        let has_changed = self.lans.refresh(&self.host).await;
        if has_changed {
            let subnets = self.lans().iter().map(|(subnet, _)| *subnet);
            self.cluster_lans.set(self.cluster.me().id, subnets);
        }
        self.cluster.set_lan(self.uplink_lan());
        has_changed
    }

    /// The VTEPs where offloaded checksums arrive wrong.
    pub fn vteps_with_wrong_checksums(&self) -> Vec<IpAddr> {
        self.peers
            .read(|table| table.probes.with_broken_checksums())
    }

    /// Calls [`Datapath::choose_port_hook`] with the current routes. Only ports with tcx have checksum
    /// offload, and so need checksum probes.
    pub fn choose_port_hook(&self, datapath: &mut Datapath) -> bool {
        let has_changed = datapath.choose_port_hook(&self.next_hops.interfaces());
        if has_changed {
            self.peers
                .update(|table, now| table.probes.set_checksums(!datapath.ports_use_xdp(), now));
        }
        has_changed
    }

    /// Waits until there is work. Cancel safe.
    pub async fn wait(&self) -> Due {
        tokio::select! {
            () = self.next_hops.wait() => Due::Lookup,
            () = self.ipsec_changes.wait() => Due::Ipsec,
            () = self.peers.wait_for_actions() => Due::Probes,
            () = tokio::time::sleep_until(self.renewal.into()) => Due::Renewal,
        }
    }

    /// Does the work that is due. Calls `set_silent` for each host whose agent has become silent, or
    /// no longer is.
    pub async fn work(
        &mut self,
        due: Due,
        datapath: &mut Datapath,
        set_silent: impl Fn(HostId, bool),
    ) {
        match due {
            Due::Lookup => {
                let marked = self.next_hops.take_marked();
                self.check_uplink(datapath).await;
                self.resolve(marked, datapath).await;
                self.hook_interfaces(datapath).await;
            }
            Due::Ipsec => self.follow_ipsec(datapath),
            Due::Renewal => {
                self.renewal = Instant::now() + RENEW_INTERVAL;
                datapath.renew();
            }
            Due::Probes => {
                for action in self.peers.take_actions() {
                    self.apply(action, datapath, &set_silent).await;
                }
            }
        }
    }

    /// Handles a change on the host.
    pub async fn on_host(&mut self, event: &HostEvent) {
        self.lans.on_host(event);
        self.next_hops.on_host(event);
        self.watch_lan(event);
        self.watch_uplink(event);
        if let HostEvent::Route(to) = event
            && self
                .peers
                .read(|table| table.host_vteps().any(|vtep| to.contains(vtep)))
        {
            self.guard_tunnels().await;
        }
    }

    /// Does the periodic work.
    pub async fn on_tick(&mut self, datapath: &mut Datapath) {
        // A policy that expires is not announced like the others.
        self.follow_ipsec(datapath);
        self.warn_of_cleartext();
        for host in self.peers.read(|table| table.forwarding_without_agent()) {
            self.cluster.retain_host(host);
        }
        datapath.expire_unreachable(self.started.elapsed());
        self.lans.invalidate();
        let filters = self.host.has_ingress_filters(self.uplink.ifindex).await;
        self.has_ingress_filters = filters.unwrap_or(false);
        self.next_hops.keep_fresh(&self.host).await;
        self.next_hops.mark_all();
        self.next_hops.look_soon();
    }

    /// Sets a VTEP's next hop in the tables. Looks it up now if the VTEP is new.
    pub async fn find_next_hop(&mut self, vtep: IpAddr, datapath: &Datapath) {
        match self.peers.read(|table| table.next_hop(vtep)) {
            // The tables may have lost it in the meantime.
            Some(next_hop) => self.set_next_hop(vtep, Some(next_hop), datapath),
            None => self.resolve(vec![vtep], datapath).await,
        }
    }

    /// Forgets how to reach a VTEP if no host or static entry uses it any more.
    pub fn forget_if_unknown(&mut self, vtep: IpAddr) {
        if self.tables.read().vtep_entry(&ip16(vtep)).is_none() {
            self.next_hops.forget(vtep);
            self.peers.update(|table, now| table.remove_vtep(vtep, now));
            self.peers.publish_mtu(vtep);
        }
    }

    /// Looks up the next hops of VTEPs now, and starts to probe VTEPs that are new.
    async fn resolve(&mut self, vteps: Vec<IpAddr>, datapath: &Datapath) {
        let routes = self
            .next_hops
            .resolve(&self.host, vteps, &self.uplink)
            .await;
        self.peers.update_with_swim(|table, swim, now| {
            for (vtep, route) in &routes {
                table.set_route(*vtep, *route, swim, now);
            }
        });
        for (vtep, _) in routes {
            let next_hop = self.peers.read(|table| table.next_hop(vtep));
            self.set_next_hop(vtep, next_hop, datapath);
        }
    }

    fn set_next_hop(&self, vtep: IpAddr, next_hop: Option<NextHop>, datapath: &Datapath) {
        let mut interfaces = self.next_hops.interfaces_of(vtep).to_vec();
        let is_on_lan = self
            .peers
            .read(|table| table.peers_at(vtep).any(Peer::is_on_lan));
        interfaces.extend(is_on_lan.then_some(PathKey::NEEDS_LEASE));
        interfaces.extend(self.is_covered(vtep).then_some(PathKey::IPSEC));
        self.peers.publish_mtu(vtep);
        datapath.set_route(vtep, next_hop, &interfaces);
    }

    /// Lets tunnels arrive on the interfaces that lead to VTEPs.
    async fn hook_interfaces(&mut self, datapath: &mut Datapath) {
        let hooked = self.hook_interfaces_and_device(datapath).await;
        let problem = hooked.err().map(|error| format!("{error:#}"));
        if let Some(problem) = problem.as_ref().filter(|_| problem != self.hook_problem) {
            tracing::error!("{problem}");
        }
        self.hook_problem = problem;
    }

    async fn apply(&self, action: Action, datapath: &Datapath, set_silent: impl Fn(HostId, bool)) {
        match action {
            Action::SetNextHop(vtep, next_hop) => self.set_next_hop(vtep, next_hop, datapath),
            Action::Withdraw(host) => self.withdraw_host(host),
            Action::FallBack(host) => self.fall_back_to_nat_path(host),
            Action::SetSilent(host, is_silent) => {
                self.on_silence(host, is_silent, datapath);
                set_silent(host, is_silent);
            }
            Action::ResolveNeighbour(vtep, ifindex) => {
                if let Err(error) = self.host.look_again(vtep, ifindex).await {
                    tracing::debug!(%vtep, %error, "can't look up the VTEP again");
                }
            }
        }
    }

    /// Removes routes through our interfaces that lead to other hosts' VTEPs. A DHCP client on such
    /// an interface may have added them, and they would send tunnels into a network that depends on
    /// them.
    async fn guard_tunnels(&self) {
        let vteps: Vec<IpAddr> = self.peers.read(|table| table.host_vteps().collect());
        match self.host.remove_routes(ROUTER_PREFIX, &vteps).await {
            Ok(removed) => {
                for (route, interface) in removed {
                    tracing::warn!(
                        "removed the route to {route} over {interface}, which another program had added: other hosts \
                         are not reached through their own containers' network"
                    );
                }
            }
            Err(error) => tracing::warn!(%error, "can't compare the routes to other hosts"),
        }
    }
}
