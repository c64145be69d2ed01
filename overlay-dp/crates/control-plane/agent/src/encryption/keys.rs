//! Keys for encrypted networks: negotiated with other hosts' agents, and given to the crypt
//! workers.
//!
//! `overlay-esp` decides what to say to which host. The messages are sent here, over the
//! connections that hosts have anyway, on which both have shown their certificates. Keys are only
//! kept in memory. None of this blocks the agent's loop.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use overlay_cluster::Member;
use overlay_common::wire::ip16;
use overlay_core::model::HostId;
use overlay_esp::keys::{KeyRequest, KeyResponse, Keys, PeerKeys, Timing};
use overlay_esp::secret::Secret;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::crypt::CryptState;
use crate::reachability::Reachability;
use crate::timer::wait_until;

/// Maximum number of hosts that are asked at the same time.
const AT_ONCE: usize = 16;

/// The keys that have been negotiated, and the crypt workers that use them.
pub struct KeyBook {
    keys: Mutex<Keys>,
    /// Wakes the task that negotiates keys.
    notify: Notify,
    crypt: Arc<CryptState>,
    /// Gets the verdicts of the ESP probes.
    pub(super) peers: Arc<Reachability>,
    begin: Instant,
}

impl KeyBook {
    /// Starts without any keys. They are replaced at the age of `lifetime`.
    pub fn new(
        crypt: Arc<CryptState>,
        peers: Arc<Reachability>,
        lifetime: Duration,
    ) -> Arc<KeyBook> {
        Arc::new(KeyBook {
            keys: Mutex::new(Keys::new(Timing::new(lifetime))),
            notify: Notify::new(),
            crypt,
            peers,
            begin: Instant::now(),
        })
    }

    /// Sets whether this host has a container in an encrypted network.
    pub fn set_active(&self, active: bool) {
        self.change(|keys| {
            if keys.is_active() != active {
                keys.set_active(active);
                self.report_verdicts(keys, keys.hosts());
            }
        });
    }

    /// Adds a host, or notes that it is back. `vtep` is its address.
    pub fn set_peer(&self, host: HostId, vtep: IpAddr) {
        self.change(|keys| {
            keys.set_peer(host, ip16(vtep));
            self.report_verdicts(keys, [host]);
        });
    }

    /// Stops asking the members that aren't neighbours: they share no encrypted network with this
    /// host, and each question would need a connection.
    pub fn set_idle(&self, members: &[Member]) {
        let idle = members.iter().filter(|member| !member.neighbour);
        self.change(|keys| {
            keys.set_idle(idle.map(|member| member.host.id).collect());
            self.report_verdicts(keys, keys.hosts());
        });
    }

    /// Forgets a host that is no longer in the cluster.
    pub fn remove_peer(&self, host: HostId) {
        self.change(|keys| keys.remove_peer(host));
    }

    /// Replaces all keys.
    pub fn rotate(&self) {
        self.change(Keys::rotate);
    }

    /// The keys in use, as shown to users.
    pub fn rows(&self) -> Vec<PeerKeys> {
        self.keys.lock().rows(self.begin.elapsed()).collect()
    }

    /// Sends an encrypted dummy packet from the address `own` to a VTEP, whose key counts it.
    ///
    /// # Errors
    /// Returns an error if there is no key, or the kernel refuses.
    pub fn probe(&self, own: IpAddr, vtep: IpAddr) -> Result<()> {
        self.crypt.send_dummy(own, vtep)
    }

    /// Answers another host's agent.
    ///
    /// # Errors
    /// Returns an error if that host isn't known here yet.
    pub fn asked(&self, from: HostId, talk: &KeyRequest) -> Result<KeyResponse> {
        let now = self.begin.elapsed();
        let answer = self.change(|keys| {
            let answer = keys.asked(from, talk, now, &mut draw);
            self.report_verdicts(keys, [from]);
            answer
        });
        answer.ok_or_else(|| anyhow!("the requesting host is not known here yet"))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Keys) -> T) -> T {
        let mut keys = self.keys.lock();
        let result = change(&mut keys);
        self.publish(&mut keys);
        drop(keys);
        self.notify.notify_one();
        result
    }

    /// Passes on what the ESP probes have shown about these hosts. The keys' lock orders the reports.
    fn report_verdicts(&self, keys: &Keys, hosts: impl IntoIterator<Item = HostId>) {
        for host in hosts {
            self.peers.set_esp(host, keys.reachability(host));
        }
    }

    /// Gives changed keys to the workers before any other host may use them. If that fails, the
    /// next message about keys tries again.
    fn publish(&self, keys: &mut Keys) {
        if let Err(error) = keys.publish(|sas| self.crypt.set_sas(sas)) {
            tracing::error!("can't receive all encrypted traffic: {error:#}");
        }
    }

    /// Negotiates keys for as long as the agent runs. `own` returns this host's local address, and
    /// `ask` sends a message to a host.
    pub async fn run<F>(
        self: Arc<Self>,
        own: impl Fn() -> IpAddr,
        ask: impl Fn(HostId, KeyRequest) -> F,
    ) where
        F: Future<Output = Result<KeyResponse>> + Send + 'static,
    {
        let mut asking = JoinSet::new();
        loop {
            let (due, wake_at) = self.due(AT_ONCE - asking.len());
            for (host, talk) in due {
                self.probe_ahead(own(), host);
                let answer = ask(host, talk);
                asking.spawn(async move { (host, answer.await) });
            }
            let full = asking.len() >= AT_ONCE;
            let wake_at = wake_at.filter(|_| !full).map(|at| self.begin + at);
            tokio::select! {
                () = self.notify.notified() => {}
                () = wait_until(wake_at) => {}
                Some(done) = asking.join_next() => {
                    if let Ok((host, answer)) = done {
                        self.heard(host, answer);
                    }
                }
            }
        }
    }

    fn due(&self, most: usize) -> (Vec<(HostId, KeyRequest)>, Option<Duration>) {
        let mut keys = self.keys.lock();
        let now = self.begin.elapsed();
        let mut due = Vec::new();
        while due.len() < most
            && let Some(next) = keys.poll(now, &mut draw)
        {
            due.push(next);
        }
        self.publish(&mut keys);
        (due, keys.wake_at())
    }

    /// Sends the probe that precedes a request. If that fails, it counts as lost.
    fn probe_ahead(&self, own: IpAddr, host: HostId) {
        let vtep = self.keys.lock().probe(host, self.begin.elapsed());
        if let Some(vtep) = vtep
            && let Err(error) = self.probe(own, Ipv6Addr::from(vtep).to_canonical())
        {
            tracing::debug!(%host, "can't send an ESP probe: {error:#}");
        }
    }

    fn heard(&self, host: HostId, answer: Result<KeyResponse>) {
        let now = self.begin.elapsed();
        let mut keys = self.keys.lock();
        match answer {
            Ok(answer) => keys.answered(host, &answer, now),
            Err(error) => {
                tracing::debug!(%host, "can't negotiate keys: {error:#}");
                keys.failed(host, now);
            }
        }
        self.report_verdicts(&keys, [host]);
        self.publish(&mut keys);
    }
}

/// Draws a secret from the kernel's random number generator.
fn draw() -> Option<Secret> {
    let secret = Secret::draw();
    if secret.is_err() {
        tracing::error!("no random numbers from the kernel: can't generate keys");
    }
    secret.ok()
}
