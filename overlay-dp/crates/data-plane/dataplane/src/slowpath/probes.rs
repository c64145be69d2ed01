//! Segments that the agent sends by itself, to move a TCP connection on while its client is silent.

use core::time::Duration;
use std::collections::{HashSet, VecDeque};

use overlay_common::conntrack::tcp::{ACK, RST};
use overlay_common::conntrack::{FlowKey, Key};
use overlay_common::punt::Kind;
use overlay_common::wire::{Family, Mac, unmap_v4};

use super::Output;
use super::announce::{BATCH, BATCH_INTERVAL};
use super::emit::{FOR_TASK, Sink};
use super::message::{self, IpPair};
use super::reset;

/// How long a held connection waits for its next attempt.
const DELAY: Duration = Duration::from_millis(200);

/// What is sent for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Prompt {
    /// A refusal for the programs, which turn it into the [held](overlay_common::redispatch::hold) SYN.
    Retry,
    /// An invalid acknowledgement from the peer with this MAC. The container answers it (RFC 9293 section
    /// 3.10.7.4), and so reveals the sequence number that a reset needs if the peer is gone.
    Probe(Mac),
}

/// A prompt for the flow that a port sends.
type Job = (Prompt, u32, FlowKey);

#[derive(Debug, Default)]
pub(super) struct Prompts {
    /// Each with the time at which it is due.
    queue: VecDeque<(Duration, Job)>,
    queued: HashSet<Job>,
    next_batch: Duration,
}

impl Prompts {
    pub fn add(&mut self, prompt: Prompt, Key { port, flow, .. }: Key, now: Duration) {
        if self.queued.insert((prompt, port, flow)) {
            self.queue.push_back((now + DELAY, (prompt, port, flow)));
        }
    }

    /// When [`Prompts::tick`] is due next.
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

fn send((prompt, ifindex, flow): Job, sink: &mut Sink<'_, impl Output>) {
    let Some(port) = sink.tables.port_entry(ifindex) else {
        return;
    };
    let (kind, flags, src) = match prompt {
        Prompt::Retry => ((Kind::ToRedispatch, None), RST, port.mac),
        Prompt::Probe(mac) => (FOR_TASK, ACK, mac),
    };
    let ends = match Family::of(&flow.dst) {
        Family::V4 => IpPair::V4(unmap_v4(&flow.dst), unmap_v4(&flow.src)),
        Family::V6 => IpPair::V6(flow.dst, flow.src),
    };
    let (head, body) = reset::answer(flow.ports, flags, (0, 0));
    sink.write_marked(kind, ifindex, port.vni, ends.frame_len(&body), |frame| {
        message::write(frame, (port.mac, src), ends, head, &body);
    });
}
