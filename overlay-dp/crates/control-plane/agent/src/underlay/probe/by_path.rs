//! Probes of path addresses. They travel inside the path, and the other host's agent returns them.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_cluster::{PathEvent, PathLayer};
use overlay_common::echo::{Answer, Says};
use overlay_core::model::HostId;
use overlay_path::wire::{Channel, HEADER_LEN};
use tokio::sync::mpsc;

use crate::reachability::Reachability;
use crate::reachability::probes::{Probe, headers};

/// The prober's side of the paths.
pub struct PathProbes {
    paths: Arc<PathLayer>,
    events: mpsc::Receiver<PathEvent>,
    /// The size of all headers in front of a probe's payload, in bytes.
    headers: u32,
}

impl PathProbes {
    /// `own` is the uplink's address.
    pub fn new(paths: &Arc<PathLayer>, own: IpAddr) -> PathProbes {
        PathProbes {
            paths: Arc::clone(paths),
            events: paths.events(),
            headers: headers(own) + HEADER_LEN as u32,
        }
    }

    /// Sends a probe to the host of its path address.
    pub(super) fn send(&self, host: HostId, probe: Probe) {
        let mut payload = probe.nonce.to_be_bytes().to_vec();
        payload.resize(probe.size.saturating_sub(self.headers) as usize, 0);
        self.paths.send_one(host, Channel::Probe, &payload);
    }

    /// Waits for an event, and handles it. Cancel safe.
    pub(super) async fn receive(&mut self, peers: &Reachability) {
        match self.events.recv().await {
            Some(event) => self.handle(peers, event),
            None => std::future::pending().await,
        }
    }

    /// Handles the events that are waiting.
    pub(super) fn take_all(&mut self, peers: &Reachability) {
        for _ in 0..self.events.len() {
            if let Ok(event) = self.events.try_recv() {
                self.handle(peers, event);
            }
        }
    }

    fn handle(&self, peers: &Reachability, event: PathEvent) {
        peers.drive_probes(|schedule, now| match event {
            PathEvent::Changed(host) => schedule.path_changed(host.path_addr(), now),
            PathEvent::ProbeReply(host, payload) => {
                let Some(nonce) = payload.first_chunk().copied().map(u64::from_be_bytes) else {
                    return schedule.count_invalid();
                };
                let (says, size) = (Says::Here, payload.len() as u32 + self.headers);
                schedule.answer(host.path_addr(), Answer { nonce, says }, size, now);
            }
        });
    }
}
