//! Encrypted networks on this host: the keys negotiated with other hosts, and the crypt workers.
//! These run from the first container on such a network on.

mod crypt;
mod faults;
mod keys;
pub mod switch;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use overlay_cluster::{Cluster, Event};
use overlay_common::counters::DropReason;
use overlay_core::model::HostId;
use overlay_dataplane::bpf::Spis;
use overlay_esp::frame::Ports;
use overlay_esp::keys::{KeyRequest, KeyResponse};
use overlay_host::{Netlink, PuntPair};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crypt::{CryptState, CryptThreads};
pub use keys::KeyBook;

use crate::options::Options;
use crate::peer::{self, AgentRequest};
use crate::reachability::Reachability;
use crate::timer::wait_until;
use overlay_dataplane::SharedTables;

/// How long a host may take to be connected before a request to it fails.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Everything that encrypted networks need on this host.
pub struct Encryption {
    /// The crypt link, a veth pair between the BPF programs and the workers.
    link: PuntPair,
    workers: CryptThreads,
    /// How many workers to start.
    worker_count: u32,
    shared: Arc<CryptState>,
    keys: Arc<KeyBook>,
    /// Why the workers couldn't be started, if so. Encrypted networks carry no traffic then.
    problem: Option<String>,
    /// The version of the tables at the last check of whether keys are needed.
    tables_seen: Option<u64>,
    /// Whether a network has ever needed the workers. They keep running then.
    was_needed: bool,
    hold: Option<Hold>,
}

/// Keys that probes need, whether or not a network does.
struct Hold {
    hosts: BTreeSet<HostId>,
    until: Instant,
}

impl Encryption {
    /// Starts without keys and workers.
    ///
    /// # Errors
    /// Returns an error if the BPF map of SPIs can't be used.
    pub fn new(
        link: PuntPair,
        options: &Options,
        cluster: &Cluster,
        peers: &Arc<Reachability>,
    ) -> Result<Encryption> {
        let ports = Ports {
            data: options.data_port,
            esp: options.esp_port,
        };
        let spis = Spis::open(&options.instance.pin_dir())?;
        let shared = CryptState::new(ports, spis, Arc::clone(cluster.paths()), peers.path_mtus());
        let keys = KeyBook::new(Arc::clone(&shared), Arc::clone(peers), options.key_lifetime);
        let members = cluster.members();
        keys.set_idle(&members);
        for member in members.iter().filter(|member| !member.me) {
            keys.set_peer(member.host.id, member.host.vtep);
        }
        let (retirements, book) = (cluster.retirements(), Arc::clone(&keys));
        tokio::spawn(rekey_on_ca_retirement(retirements, book));
        let (local, cluster) = (cluster.clone(), cluster.clone());
        tokio::spawn(Arc::clone(&keys).run(
            move || local.local_addr(),
            move |host, keys| negotiate(cluster.clone(), host, keys),
        ));
        Ok(Encryption {
            link,
            workers: CryptThreads::none(Arc::clone(&shared)),
            worker_count: options
                .crypt_workers
                .map_or_else(overlay_dataplane::crypt_queues, u32::from),
            shared,
            keys,
            problem: None,
            tables_seen: None,
            was_needed: false,
            hold: None,
        })
    }

    /// Takes over from an agent whose programs still run, before there are others. If that agent had
    /// keys, new ones are negotiated at once.
    ///
    /// # Errors
    /// Returns an error if the crypt link or the BPF map of SPIs can't be used.
    pub async fn resume(
        host: &Netlink,
        options: &Options,
        cluster: &Cluster,
        peers: &Arc<Reachability>,
    ) -> Result<Encryption> {
        let link = overlay_dataplane::crypt_link(host, &options.instance.owner()).await?;
        let had_keys = Spis::are_left(&options.instance.pin_dir());
        let mut encryption = Encryption::new(link, options, cluster, peers)?;
        // If the pin is gone, loading the programs creates the map, and it is opened then.
        let _ = encryption.open_flows(options);
        encryption.set_needed(had_keys);
        Ok(encryption)
    }

    /// Connects the workers with the fair queuing of the programs, once these are loaded.
    ///
    /// # Errors
    /// Returns an error if the BPF map of flows can't be used.
    pub fn open_flows(&self, options: &Options) -> Result<()> {
        self.shared.open_flows(&options.instance.pin_dir())
    }

    /// The keys.
    pub fn keys(&self) -> &Arc<KeyBook> {
        &self.keys
    }

    /// The number of packets that the workers have dropped for a reason.
    pub fn drops(&self, reason: DropReason) -> u64 {
        self.shared.drops(reason)
    }

    /// Handles an event of the cluster.
    pub fn on_cluster(&self, event: &Event, cluster: &Cluster) {
        match event {
            Event::MemberUp(host) => self.keys.set_peer(host.id, host.vtep),
            // This ends encrypted traffic with it.
            Event::MemberLeft(host) => self.keys.remove_peer(*host),
            Event::HostsChanged => self.update_idle_hosts(cluster),
            _ => {}
        }
    }

    /// Follows changes of the CPU quota, and checks that the workers still run.
    ///
    /// # Errors
    /// Returns an error if one has ended.
    pub fn on_tick(&self) -> Result<()> {
        self.shared.check_cpu_quota();
        let are_running = self.workers.are_running();
        ensure!(are_running, "a crypt worker stopped unexpectedly");
        Ok(())
    }

    /// Negotiates keys for as long as this host has a container on an encrypted network, and starts
    /// the workers for the first one. If that fails, the next call tries again.
    pub fn reconcile(&mut self, tables: &SharedTables) {
        let (version, needed) = {
            let tables = tables.read();
            if self.tables_seen == Some(tables.version()) && self.problem.is_none() {
                return;
            }
            (tables.version(), tables.needs_keys())
        };
        self.tables_seen = Some(version);
        self.set_needed(needed);
    }

    /// Negotiates keys with a host and runs the workers until a deadline, so that ESP can be probed.
    ///
    /// # Errors
    /// Returns an error if the workers can't be started.
    pub fn hold(&mut self, host: HostId, until: Instant, cluster: &Cluster) -> Result<()> {
        let mut hosts = self.hold.take().map(|hold| hold.hosts).unwrap_or_default();
        let is_new = hosts.insert(host);
        self.hold = Some(Hold { hosts, until });
        if is_new {
            self.update_idle_hosts(cluster);
            self.activate();
        }
        if let Some(problem) = &self.problem {
            bail!(
                "encrypted networks don't work on {}: {problem}",
                cluster.me().name
            );
        }
        Ok(())
    }

    /// Waits until [`Encryption::end_hold`] is due. Cancel safe.
    pub async fn wait(&self) {
        wait_until(self.hold.as_ref().map(|hold| hold.until)).await;
    }

    /// Undoes [`Encryption::hold`]. [`Encryption::reconcile`] must follow.
    pub fn end_hold(&mut self, cluster: &Cluster) {
        (self.hold, self.tables_seen) = (None, None);
        self.update_idle_hosts(cluster);
        if !self.was_needed {
            self.workers.end();
            self.problem = None;
        }
    }

    fn update_idle_hosts(&self, cluster: &Cluster) {
        let mut members = cluster.members();
        if let Some(hold) = &self.hold {
            members.retain(|member| !hold.hosts.contains(&member.host.id));
        }
        self.keys.set_idle(&members);
    }

    fn set_needed(&mut self, needed: bool) {
        self.was_needed |= needed;
        if needed || self.hold.is_some() {
            self.activate();
        } else {
            self.keys.set_active(false);
        }
    }

    fn activate(&mut self) {
        // Other hosts are asked while the workers start.
        self.keys.set_active(true);
        let problem = self
            .workers
            .start(self.link.far_ifindex, self.worker_count)
            .err();
        let problem = problem.map(|error| format!("{error:#}"));
        if let Some(problem) = &problem
            && self.problem.as_ref() != Some(problem)
        {
            tracing::error!("encrypted networks don't work: {problem}");
        }
        self.problem = problem;
    }
}

/// Replaces all keys whenever a CA is retired. Anyone holding its private key may have posed as a
/// host to get them.
async fn rekey_on_ca_retirement(mut retirements: watch::Receiver<u64>, keys: Arc<KeyBook>) {
    while retirements.changed().await.is_ok() {
        keys.rotate();
    }
}

async fn negotiate(cluster: Cluster, host: HostId, keys: KeyRequest) -> Result<KeyResponse> {
    // An agent that has just started is about to be connected. To fail now would cost a longer
    // pause.
    let _ = timeout(CONNECT_TIMEOUT, cluster.connected(host)).await;
    let request = serde_json::to_vec(&AgentRequest::Keys(keys))?;
    // A secret that is given twice could make the other host repeat an IV.
    peer::decode(&cluster.request_once(host, &request, peer::TIMEOUT).await?)
}
