//! Invalid acknowledgements that the agent sends to a container, in the name of a peer that may be gone.
//!
//! The container answers (RFC 9293 section 3.10.7.4), and so reveals the sequence number that a reset needs.

use core::time::Duration;
use std::collections::{HashSet, VecDeque};

use overlay_common::conntrack::tcp::ACK;
use overlay_common::conntrack::{FlowKey, Key};
use overlay_common::wire::{Family, Mac, unmap_v4};

use super::Output;
use super::announce::{BATCH, BATCH_INTERVAL};
use super::emit::{FOR_TASK, Sink};
use super::message::{self, IpPair};
use super::reset;

/// How long a probe waits, so that the programs' maps no longer have the peer when the answer comes.
const DELAY: Duration = Duration::from_millis(200);

/// The peer's MAC, a port, and the flow that this port sends.
type Job = (Mac, u32, FlowKey);

#[derive(Debug, Default)]
pub(super) struct Probes {
    /// Each with the time at which it is due.
    queue: VecDeque<(Duration, Job)>,
    queued: HashSet<Job>,
    next_batch: Duration,
}

impl Probes {
    pub fn add(&mut self, Key { port, flow, .. }: Key, peer: Mac, now: Duration) {
        if self.queued.insert((peer, port, flow)) {
            self.queue.push_back((now + DELAY, (peer, port, flow)));
        }
    }

    /// When [`Probes::tick`] is due next.
    pub fn due(&self) -> Option<Duration> {
        self.queue.front().map(|(due, _)| self.next_batch.max(*due))
    }

    /// Sends the next batch.
    pub fn tick(&mut self, now: Duration, sink: &mut Sink<'_, impl Output>) {
        if self.due().is_none_or(|due| due > now) {
            return;
        }
        self.next_batch = now + BATCH_INTERVAL;
        for _ in 0..BATCH {
            let Some((_, job)) = self.queue.pop_front_if(|(due, _)| *due <= now) else {
                return;
            };
            self.queued.remove(&job);
            send(job, sink);
        }
    }
}

fn send((peer, ifindex, flow): Job, sink: &mut Sink<'_, impl Output>) {
    let Some(port) = sink.tables.port_entry(ifindex) else {
        return;
    };
    let ends = match Family::of(&flow.dst) {
        Family::V4 => IpPair::V4(unmap_v4(&flow.dst), unmap_v4(&flow.src)),
        Family::V6 => IpPair::V6(flow.dst, flow.src),
    };
    let (head, body) = reset::answer(flow.ports, ACK, (0, 0));
    sink.write_marked(
        FOR_TASK,
        ifindex,
        port.vni,
        ends.frame_len(&body),
        |frame| {
            message::write(frame, (port.mac, peer), ends, head, &body);
        },
    );
}
