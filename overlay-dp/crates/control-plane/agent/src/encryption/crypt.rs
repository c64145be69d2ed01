//! The crypt workers: threads that encrypt packets to containers on other hosts, and decrypt
//! packets from them, for encrypted networks. Each has two packet sockets on the crypt link, its
//! [queues](overlay_common::fair_queue), which exchange GSO packets with the kernel. `overlay-esp`
//! does the encryption.
//!
//! The workers know nothing about networks and make no decisions about frames. The BPF programs
//! hand them the packets to encrypt, and check decrypted packets like all others from the underlay.

mod mss;
mod path;
mod placement;
mod queue;
mod spin;
mod urgency;
mod worker;

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use overlay_cluster::PathLayer;
use overlay_common::counters::DropReason;
use overlay_common::fair_queue::Ticket;
use overlay_common::wire::ip16;
use overlay_core::model::HostId;
use overlay_dataplane::bpf::{CryptFlows, Spis};
use overlay_esp::frame::{self, Ports};
use overlay_esp::sa::Sas;
use overlay_gso::offload::OFFLOAD_LEN;
use overlay_gso::socket::PacketSocket;
use overlay_path::wire::Channel;
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use queue::Queue;
use urgency::Urgency;
use worker::{CryptWorker, Stop};

use crate::reachability::PathMtus;

/// What the workers and the agent share.
pub struct CryptState {
    ports: Ports,
    /// Carries ESP for path addresses.
    paths: Arc<PathLayer>,
    path_mtus: Arc<PathMtus>,
    /// Sends dummy packets on the crypt link, once the workers run.
    sender: OnceLock<Arc<PacketSocket>>,
    sas: RwLock<Arc<Sas>>,
    /// The BPF map of SPIs whose packets the programs hand to the workers.
    spis: Mutex<Spis>,
    /// Missing while the programs of a release without fair queuing run.
    flows: OnceLock<CryptFlows>,
    may_spin: AtomicBool,
    urgency: Urgency,
    drops: [AtomicU64; DropReason::COUNT],
}

impl CryptState {
    /// Starts without keys, so nothing can be encrypted or decrypted yet.
    pub fn new(
        ports: Ports,
        spis: Spis,
        paths: Arc<PathLayer>,
        path_mtus: Arc<PathMtus>,
    ) -> Arc<CryptState> {
        Arc::new(CryptState {
            ports,
            paths,
            path_mtus,
            sender: OnceLock::new(),
            sas: RwLock::default(),
            spis: Mutex::new(spis),
            flows: OnceLock::new(),
            may_spin: AtomicBool::new(false),
            urgency: Urgency::new(),
            drops: std::array::from_fn(|_| AtomicU64::new(0)),
        })
    }

    /// Makes the workers report their progress in the map below `pin_dir`, unless they do already.
    ///
    /// # Errors
    /// Returns an error if the map is missing or can't be used.
    pub fn open_flows(&self, pin_dir: &Path) -> Result<()> {
        if self.flows.get().is_none() {
            let flows = CryptFlows::open(pin_dir)?;
            self.flows.get_or_init(|| flows);
        }
        Ok(())
    }

    /// Lets workers spin only without a CPU quota: they would use it up, and the kernel would then
    /// stop the whole agent until the next period.
    pub fn check_cpu_quota(&self) {
        self.may_spin
            .store(spin::has_spare_cpus(), Ordering::Relaxed);
    }

    /// Replaces the security associations in use.
    ///
    /// # Errors
    /// Returns an error if the BPF map can't be written. Packets with new SPIs aren't received then.
    pub fn set_sas(&self, sas: Sas) -> Result<()> {
        let spis = sas.inbound.keys().copied().collect();
        *self.sas.write() = Arc::new(sas);
        self.spis.lock().set(spis)
    }

    /// How many frames were dropped for this reason.
    pub fn drops(&self, reason: DropReason) -> u64 {
        self.drops[reason as usize].load(Ordering::Relaxed)
    }

    /// Sends a dummy packet from the address `own` to a VTEP. It leaves as the workers' packets do,
    /// because those of a UDP socket would meet the host's firewall and IPsec policies.
    ///
    /// # Errors
    /// Returns an error if there is no key or no worker, or if the kernel refuses.
    pub fn send_dummy(&self, own: IpAddr, vtep: IpAddr) -> Result<()> {
        let sas = self.sas();
        let sa = sas.outbound.get(&ip16(vtep));
        let dummy = sa.and_then(|sa| frame::dummy(sa).ok());
        let dummy = dummy.context("there is no key")?;
        if let Some(host) = HostId::of_path_addr(vtep) {
            self.paths.send_one(host, Channel::Esp, &dummy);
            return Ok(());
        }
        let frame = frame::dummy_frame(&dummy, self.ports, (own, vtep));
        let frame = frame.context("its address is of another family")?;
        let socket = self.sender.get().context("no crypt worker runs")?;
        Ok(socket.send(&[&[0; OFFLOAD_LEN][..], &frame].concat())?)
    }

    fn sas(&self) -> Arc<Sas> {
        Arc::clone(&self.sas.read())
    }

    fn may_spin(&self) -> bool {
        self.may_spin.load(Ordering::Relaxed)
    }

    fn count_drops(&self, reason: DropReason, count: u64) {
        self.drops[reason as usize].fetch_add(count, Ordering::Relaxed);
    }
}

/// The running workers. Dropping them stops them.
pub struct CryptThreads {
    shared: Arc<CryptState>,
    stop: Option<Arc<Stop>>,
    threads: Vec<JoinHandle<()>>,
}

impl CryptThreads {
    /// Starts without workers. A host without encrypted networks needs none.
    pub fn none(shared: Arc<CryptState>) -> CryptThreads {
        CryptThreads {
            shared,
            stop: None,
            threads: Vec::new(),
        }
    }

    /// Starts `count` workers, unless they are running already. `far_ifindex` is the end of the
    /// crypt link that they use.
    ///
    /// # Errors
    /// Returns an error if a socket or a thread can't be created. No worker is left running then.
    pub fn start(&mut self, far_ifindex: u32, count: u32) -> Result<()> {
        if self.stop.is_some() {
            return Ok(());
        }
        self.shared.check_cpu_quota();
        self.spawn_all(far_ifindex, count)
            .inspect_err(|_| self.end())
    }

    fn spawn_all(&mut self, far_ifindex: u32, count: u32) -> Result<()> {
        let joins_udp = overlay_host::kernel::has_udp_super_packets()?;
        let sockets = PacketSocket::open_group(far_ifindex, 2 * count, Ticket::QUEUE).context(
            "can't open a packet socket (a systemd unit of your own needs AF_PACKET in \
             RestrictAddressFamilies=)",
        )?;
        let stop = Arc::clone(self.stop.insert(Arc::new(Stop::new()?)));
        let mut sockets = sockets.into_iter();
        let pairs = std::iter::from_fn(|| sockets.next().zip(sockets.next()));
        for (index, (bulk, sparse)) in pairs.enumerate() {
            let worker = Arc::new(CryptWorker::new(
                sparse,
                Arc::clone(&self.shared),
                joins_udp,
            ));
            let other = Arc::clone(&worker);
            let run_sparse = move |stop: &Stop| other.run_sparse(stop);
            self.spawn(format!("crypt-sparse-{index}"), &stop, run_sparse)?;
            let run_bulk = move |stop: &Stop| worker.run_bulk(bulk, stop);
            self.spawn(format!("crypt-{index}"), &stop, run_bulk)?;
        }
        // What comes by a path is decrypted by the thread that has received it.
        let socket = Arc::new(PacketSocket::open_for_sending(far_ifindex)?);
        self.shared.sender.get_or_init(|| Arc::clone(&socket));
        let queue = Queue::new(socket, Arc::clone(&self.shared), joins_udp);
        self.shared.paths.set_esp_receiver(Some(Box::new(queue)));
        Ok(())
    }

    fn spawn(
        &mut self,
        name: String,
        stop: &Arc<Stop>,
        run: impl FnOnce(&Stop) -> Result<(), Errno> + Send + 'static,
    ) -> Result<()> {
        let stop = Arc::clone(stop);
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            if let Err(error) = run(&stop) {
                tracing::error!(%error, "a crypt worker ends: it can't wait for frames");
            }
        });
        self.threads
            .push(thread.context("can't start a crypt worker")?);
        Ok(())
    }

    /// Returns false if a worker has ended without being told to.
    pub fn are_running(&self) -> bool {
        !self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Stops the workers, if they run.
    pub fn end(&mut self) {
        let Some(stop) = self.stop.take() else {
            return;
        };
        self.shared.paths.set_esp_receiver(None);
        if let Err(error) = stop.ask() {
            tracing::error!(%error, "can't stop the crypt workers");
            return;
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a crypt worker panicked");
            }
        }
    }
}

impl Drop for CryptThreads {
    fn drop(&mut self) {
        self.end();
    }
}
