//! The crypt workers: threads that encrypt packets to containers on other hosts, and decrypt
//! packets from them, for encrypted networks. Each has a packet socket on the crypt link, which
//! receives from a queue of its own and exchanges GSO packets with the kernel. `overlay-esp` does
//! the encryption.
//!
//! The workers know nothing about networks and make no decisions about frames. The BPF programs
//! hand them the packets to encrypt, and check decrypted packets like all others from the underlay.

mod placement;
mod spin;
mod worker;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use overlay_bpf::Spis;
use overlay_common::counters::DropReason;
use overlay_common::punt;
use overlay_common::wire::ip16;
use overlay_esp::frame::{self, Ports};
use overlay_esp::sa::Sas;
use overlay_gso::socket::PacketSocket;
use parking_lot::{Mutex, RwLock};
use rustix::event::{EventfdFlags, eventfd};

use worker::CryptWorker;

/// What the workers and the agent share.
pub struct CryptState {
    ports: Ports,
    sas: RwLock<Arc<Sas>>,
    /// The BPF map of SPIs whose packets the programs hand to the workers.
    spis: Mutex<Spis>,
    drops: [AtomicU64; DropReason::COUNT],
}

impl CryptState {
    /// Starts without keys, so nothing can be encrypted or decrypted yet.
    pub fn new(ports: Ports, spis: Spis) -> Arc<CryptState> {
        Arc::new(CryptState {
            ports,
            sas: RwLock::default(),
            spis: Mutex::new(spis),
            drops: std::array::from_fn(|_| AtomicU64::new(0)),
        })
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

    /// A dummy packet for a VTEP, and where to send it. `None` if there is no key.
    pub fn dummy(&self, vtep: IpAddr) -> Option<(Vec<u8>, SocketAddr)> {
        let packet = frame::dummy(self.sas().outbound.get(&ip16(vtep))?).ok()?;
        Some((packet, SocketAddr::new(vtep, self.ports.esp)))
    }

    fn sas(&self) -> Arc<Sas> {
        Arc::clone(&self.sas.read())
    }

    fn count_drop(&self, reason: DropReason) {
        self.drops[reason as usize].fetch_add(1, Ordering::Relaxed);
    }
}

/// Tells the workers to stop.
struct Stop {
    asked: AtomicBool,
    /// Becomes readable when the workers are to stop, which wakes those that wait for frames.
    event: OwnedFd,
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

    /// Starts a worker for each queue of the crypt link, unless they are running already.
    /// `far_ifindex` is the end of the link that the workers use.
    ///
    /// # Errors
    /// Returns an error if a socket or a thread can't be created. No worker is left running then.
    pub fn start(&mut self, far_ifindex: u32, queues: u32) -> Result<()> {
        if self.stop.is_some() {
            return Ok(());
        }
        let joins_udp = overlay_host::kernel::has_udp_super_packets()?;
        let sockets = PacketSocket::open(far_ifindex, queues.min(punt::CRYPT_QUEUES)).context(
            "can't open a packet socket (a systemd unit of your own needs AF_PACKET in \
             RestrictAddressFamilies=)",
        )?;
        let stop = Arc::new(Stop {
            asked: AtomicBool::new(false),
            event: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        });
        // From here on, dropping `self` stops the workers that have started.
        self.stop = Some(Arc::clone(&stop));
        for (queue, socket) in sockets.into_iter().enumerate() {
            let worker = CryptWorker::new(socket, Arc::clone(&self.shared), joins_udp);
            let (name, stop) = (format!("crypt-{queue}"), Arc::clone(&stop));
            let thread = std::thread::Builder::new().name(name);
            let thread = thread.spawn(move || worker.run(&stop));
            match thread {
                Ok(thread) => self.threads.push(thread),
                Err(error) => {
                    self.end();
                    return Err(error).context("can't start a crypt worker");
                }
            }
        }
        Ok(())
    }

    /// Returns false if a worker has ended without being told to.
    pub fn are_running(&self) -> bool {
        !self.threads.iter().any(JoinHandle::is_finished)
    }

    fn end(&mut self) {
        let Some(stop) = self.stop.take() else {
            return;
        };
        stop.asked.store(true, Ordering::Release);
        if let Err(error) = rustix::io::write(&stop.event, &1_u64.to_ne_bytes()) {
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
