//! The data path: the forwarding tables, the BPF maps that follow them, the programs' hooks, and
//! the slow path's thread.

mod dns_queue;
mod held_queries;
mod plan;
mod port_hooks;
mod proof;
mod punt_socket;
mod setup;
mod slow;
mod tables;
mod takeover;
mod test_run;
mod unanswered;
mod underlay;
mod unwrapper;
mod uplink_hook;
mod verify;
mod view;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_common::conntrack::Key;
use overlay_common::counters::DropReason;
use overlay_common::layout::Config;
use overlay_common::monitor::Report;
use overlay_common::policy::audit::AuditKey;
use overlay_common::wire::PROTO_TCP;
use overlay_core::datapath::{Hook, HookKind};
use overlay_core::model::{Endpoint, Vni};
use overlay_host::sockets::Socket;
use overlay_host::{HostEvent, PuntPair, Uplink};
use tokio::sync::watch;

use crate::bpf::{Bpf, Site, tracker};
use crate::tables::{MapContents, MapUpdate, PortOptions};

pub use dns_queue::{DnsQueue, DnsReply, DnsRequest, count};
pub use plan::Mode;
use plan::{Choice, Plan};
pub use proof::{Evidence, Proof, XdpLoss, load as load_proof};
pub use punt_socket::PuntSocket;
pub use setup::{Prepared, Settings, crypt_link, crypt_queues, load_programs, prepare};
pub use slow::{Echoes, SlowThread};
pub use tables::SharedTables;
pub use takeover::POLL_INTERVAL as TAKEOVER_POLL_INTERVAL;
use takeover::Takeover;
pub use test_run::{Encapsulation, ProgramOutcome, TableOutcome, TestRun, TestRunResult};
pub use unanswered::Asked;
pub use underlay::RENEW_INTERVAL;
pub use uplink_hook::UplinkHookRequest;
pub use verify::{Damage, Fault, FaultKind, HookCheck, Inspector, MISSING, log_repair};
pub use view::{Inner, View};
pub use watchdog::{TestResult, UplinkControl, start_trial, watch_xdp};

/// The ends of the punt link and of the crypt link.
pub const LINKS: [&str; 4] = [
    setup::PUNT_NEAR,
    setup::PUNT_FAR,
    setup::CRYPT_NEAR,
    setup::CRYPT_FAR,
];

/// A local endpoint, and the veth pair that leads to it.
#[derive(Clone, Debug)]
pub struct Port<'a> {
    /// The name of the host's end, which gets the program.
    pub name: &'a str,
    /// That end's ifindex.
    pub ifindex: u32,
    /// The name of the other end. Only a router's is in the host's namespace.
    pub peer: &'a str,
    /// Its network and addresses.
    pub endpoint: &'a Endpoint,
    /// Its rate limits and further source addresses.
    pub options: PortOptions,
}

/// The running data path. Dropping this stops the slow path, and leaves the programs attached.
pub struct Datapath {
    slow: SlowThread,
    bpf: Bpf,
    tables: SharedTables,
    /// What the BPF programs know about this host.
    config: Config,
    punt: PuntPair,
    crypt: PuntPair,
    mode: Mode,
    plan: Plan,
    /// The kind of hook in `plan`, for other tasks.
    uplink_kind: watch::Sender<HookKind>,
    /// The hook of containers' ports.
    port_choice: Choice,
    hooks: Vec<Hook>,
    /// The uplink's ifindex.
    uplink: u32,
    /// The interfaces with the uplink program. `None` if they have to be looked at.
    hooked: Option<BTreeSet<u32>>,
    /// The result of the last successful trial of XDP, and the directory where it is saved.
    proof: (Option<Proof>, PathBuf),
    takeover: Takeover,
    unwrapping: unwrapper::Unwrapping,
}

impl Datapath {
    /// Attaches the programs to the agent's own links and to the uplink. `inherited` is what the
    /// maps contain.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn engage(
        mut prepared: Prepared,
        inherited: MapContents,
        uplink: &Uplink,
    ) -> Result<Datapath> {
        let hooks = setup::engage(&mut prepared, uplink)?;
        underlay::allow_route_lookups();
        // Addresses may have got other MACs while no agent was running.
        for (address, entry) in &inherited.neighbours {
            prepared.tables.write().neighbour_seen(*address, entry.mac);
        }
        let (settings, plan) = (prepared.settings, prepared.plan);
        Ok(Datapath {
            slow: prepared.slow,
            bpf: prepared.bpf,
            tables: prepared.tables,
            config: prepared.config,
            punt: prepared.punt,
            crypt: prepared.crypt,
            mode: settings.mode,
            uplink_kind: watch::Sender::new(plan.uplink.kind),
            port_choice: Choice::for_ports(settings.mode, &plan.uplink, None),
            plan,
            hooks,
            uplink: uplink.ifindex,
            hooked: None,
            proof: (prepared.proof, settings.state_dir),
            takeover: Takeover::new(inherited),
            unwrapping: unwrapper::Unwrapping::new(settings.owner),
        })
    }

    /// The forwarding tables.
    pub fn tables(&self) -> &SharedTables {
        &self.tables
    }

    /// The slow path.
    pub fn slow(&self) -> &SlowThread {
        &self.slow
    }

    /// The programs and maps, for their counters.
    pub fn bpf(&self) -> &Bpf {
        &self.bpf
    }

    /// The hooks, as they were attached.
    pub fn hooks(&self) -> &[Hook] {
        &self.hooks
    }

    /// Writes to the BPF maps what has changed in the tables. Errors are logged. Does nothing before
    /// [`Datapath::take_over_maps`].
    pub fn flush(&mut self) {
        if let Err(error) = self.try_flush() {
            tracing::error!("{error:#}");
        }
    }

    /// Like [`Datapath::flush`], but returns the first error. Later updates are still written.
    fn try_flush(&mut self) -> Result<()> {
        if !self.takeover.has_maps() {
            return Ok(());
        }
        // The lock is released between updates, so that the slow path keeps running.
        let result = write_maps(&mut self.bpf, || self.tables.write().poll_update());
        let mut tables = self.tables.write();
        tables.set_fdb_complete(self.bpf.is_fdb_complete());
        // Only now do the maps lead to the new MACs.
        while let Some(address) = tables.poll_moved() {
            self.slow.announce(address);
        }
        result
    }

    /// Writes the entries that the slow path found missing in the BPF maps, and records the
    /// floating addresses that it has seen.
    pub fn take_updates(&mut self) {
        while let Some((address, mac)) = self.slow.next_announced() {
            self.tables.write().neighbour_seen(address, mac);
        }
        while let Some((version, update)) = self.slow.next_update() {
            // If the tables have changed since, the update may be wrong. The next miss asks again.
            if version == self.tables.read().version()
                && let Err(error) = self.bpf.apply(update)
            {
                tracing::error!("{error:#}");
            }
        }
    }

    /// Adds or changes another host's endpoint. The slow path only sees it once the maps have it: the
    /// programs filter what the slow path delivers, and need the endpoint's rules and service for that.
    ///
    /// # Errors
    /// Returns an error if the tables reject it.
    pub fn add_endpoint(&mut self, vtep: IpAddr, endpoint: &Endpoint) -> Result<()> {
        self.flush();
        let mut tables = self.tables.write();
        tables.endpoint_up(vtep, endpoint)?;
        if self.takeover.has_maps()
            && let Err(error) = write_maps(&mut self.bpf, || tables.poll_update())
        {
            tracing::error!("{error:#}");
        }
        tables.set_fdb_complete(self.bpf.is_fdb_complete());
        Ok(())
    }

    /// Adds a port to the tables, or updates it there.
    ///
    /// # Errors
    /// Returns an error if the tables reject its endpoint.
    pub fn set_port(&self, port: &Port<'_>) -> Result<()> {
        let mut tables = self.tables.write();
        Ok(tables.port_up_with(port.ifindex, port.endpoint, port.options.clone())?)
    }

    /// Makes a port carry traffic.
    ///
    /// # Errors
    /// Returns an error if the tables or the kernel refuse.
    pub fn attach_port(&mut self, port: &Port<'_>) -> Result<()> {
        // The maps come first: the program must find the port when the first frame arrives.
        self.set_port(port)?;
        self.try_flush()?;
        let hook = self.hook_port(port)?;
        self.hooks.push(hook);
        if port.endpoint.router
            && self.bpf.needs_unwrapper()
            && let Err(error) = self.bpf.set_router(port.ifindex, port.peer)
        {
            tracing::warn!(
                "packets from other hosts to {} will be segmented, which is slower: {error:#}",
                port.peer
            );
        }
        Ok(())
    }

    /// Removes ports from the tables and the maps. Their programs then drop all frames.
    pub fn disable_ports(&mut self, ifindexes: impl IntoIterator<Item = u32>) {
        for ifindex in ifindexes {
            self.tables.write().port_down(ifindex);
        }
        self.flush();
    }

    /// Removes a port's program. Delete its interface first, or the host would get its frames.
    pub fn detach_port(&mut self, port: &Port<'_>) {
        self.detach(Site::Port, port.name, port.ifindex);
        if let Err(error) = self.bpf.remove_namespace(port.ifindex) {
            tracing::error!("{error:#}");
        }
    }

    /// Tells the programs which namespace has a port's sockets: see [`Bpf::set_namespace`].
    pub fn set_namespace(&mut self, ifindex: u32, id: Option<i32>) {
        if let Err(error) = self.bpf.set_namespace(ifindex, id) {
            tracing::warn!(ifindex, "can't record a port's namespace: {error:#}");
        }
    }

    /// Stops the frames to the slow path. Unlike the socket's end, this loses none that are in it.
    pub fn unset_socket(&mut self) {
        if let Err(error) = self.bpf.unset_socket() {
            tracing::error!("{error:#}");
        }
    }

    /// Removes the uplink's program.
    pub fn detach_uplink(&mut self, uplink: &Uplink) {
        self.detach(Site::Uplink, &uplink.name, uplink.ifindex);
    }

    fn detach(&mut self, site: Site, name: &str, ifindex: u32) {
        if let Err(error) = self.bpf.detach(site, name, ifindex) {
            tracing::error!("{error:#}");
        }
        self.hooks.retain(|hook| hook.ifindex != ifindex);
    }

    /// Changes this host's VTEP address.
    ///
    /// # Errors
    /// Returns an error if the tables or the kernel refuse.
    pub fn set_vtep(&mut self, address: IpAddr) -> Result<()> {
        let vtep = self.tables.write().set_vtep(address);
        self.config.vtep = vtep.context("the uplink's new address can't be used")?;
        self.bpf.set_config(self.config)
    }

    /// The frames that the programs and the slow path have dropped, by reason. `others` adds those
    /// of another thread.
    ///
    /// # Errors
    /// Returns an error if the counters can't be read.
    pub fn drops(&self, others: impl Fn(DropReason) -> u64) -> Result<BTreeMap<String, u64>> {
        let total = |(reason, count): (DropReason, u64)| {
            let count = count + self.slow.drops(reason) + others(reason);
            (reason.name().to_owned(), count)
        };
        let fragments = self.slow.fragments_to_services();
        let fragments = ("fragment-to-service".to_owned(), fragments);
        let drops = self.bpf.drops()?.into_iter().map(total);
        Ok(drops.chain([fragments]).collect())
    }

    /// Describes the programs' last internal error, if they had one.
    pub fn internal_error(&self) -> Option<String> {
        self.bpf.last_error().transpose().map(|line| match line {
            Ok(line) => format!("they have dropped a frame in a state that should be impossible, at {line}: please report this bug"),
            Err(error) => format!("their last error can't be read: {error:#}"),
        })
    }

    /// Has the programs and the slow path report dropped frames for so long, or no more.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn report_drops(&mut self, time: Option<Duration>) -> Result<()> {
        self.slow.report_drops(time.is_some());
        self.bpf.report_drops(time)
    }

    /// Makes the container behind `port` send a segment on a TCP connection whose peer may be lost. If it is, that
    /// is answered with a reset.
    pub fn probe_connection(&self, (vni, port): (Vni, u32), socket: &Socket) {
        if let Some(mac) = self
            .tables
            .read()
            .mac_of_doubted_peer(vni, socket.peer.ip())
        {
            let flow = tracker::flow(vni.get(), PROTO_TCP, socket.local, socket.peer);
            self.slow.probe(
                Key {
                    port,
                    flow,
                    ..Key::default()
                },
                mac,
            );
        }
    }

    /// Reads up to `limit` reports of each of them.
    pub fn take_drops(&mut self, limit: usize) -> Vec<Report> {
        let fast = std::iter::from_fn(|| self.bpf.next_drop()).take(limit);
        let slow = std::iter::from_fn(|| self.slow.next_drop()).take(limit);
        fast.chain(slow).collect()
    }

    /// See [`Bpf::take_audited`].
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn take_audited(&mut self) -> Result<(Vec<AuditKey>, bool)> {
        self.bpf.take_audited()
    }

    /// See [`Bpf::take_restricted`].
    pub fn take_restricted(&mut self) -> Vec<crate::bpf::Restricted> {
        self.bpf.take_restricted()
    }

    /// Handles a change on the host.
    ///
    /// # Errors
    /// Returns an error if one of the agent's own links is gone.
    pub fn on_host(&mut self, event: &HostEvent) -> Result<()> {
        self.check_unwrapper(event);
        if let HostEvent::LinkGone { ifindex, .. } = event {
            self.on_link_gone(*ifindex);
        }
        let ends = [self.punt, self.crypt].map(|link| [link.near_ifindex, link.far_ifindex]);
        if let HostEvent::LinkGone { ifindex, name } = event
            && ends.as_flattened().contains(ifindex)
        {
            bail!("{name}, one of the agent's own interfaces, is gone");
        }
        Ok(())
    }

    /// Does the periodic work.
    ///
    /// # Errors
    /// Returns an error if the slow path has stopped.
    pub fn on_tick(&mut self, uplink: &Uplink) -> Result<()> {
        ensure!(self.slow.is_running(), "the slow path stopped unexpectedly");
        self.bpf.retry();
        // Turning off forwarding for the whole host resets this.
        underlay::allow_route_lookups();
        self.end_abandoned_trial(uplink);
        Ok(())
    }
}

/// Writes all updates that `next` yields, even after one has failed. Returns the first error.
fn write_maps(bpf: &mut Bpf, mut next: impl FnMut() -> Option<MapUpdate>) -> Result<()> {
    let mut result = Ok(());
    while let Some(update) = next() {
        result = result.and(bpf.apply(update));
    }
    result
}
