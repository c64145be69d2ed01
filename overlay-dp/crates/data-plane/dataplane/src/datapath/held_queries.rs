//! Passes DNS queries from one agent's slow path to that of the next, through the queue in which the
//! programs [hold](overlay_common::held) those that arrive in between.

use std::time::Duration;

use overlay_common::counters::DropReason;
use overlay_common::held::{DnsFrame, HeldFrame, classify};
use overlay_common::punt::{self, Kind};

use crate::bpf::HeldFrames;
use crate::slowpath::Bytes;

/// Clients have repeated older queries, or have given up.
const MAX_AGE: Duration = Duration::from_secs(10);

/// The slow path's use of the queue.
pub(super) struct HeldQueries {
    queue: HeldFrames,
    phase: Phase,
}

#[derive(PartialEq)]
enum Phase {
    Inheriting,
    Serving,
    Holding,
}

impl HeldQueries {
    pub fn new(queue: HeldFrames) -> HeldQueries {
        let phase = Phase::Inheriting;
        HeldQueries { queue, phase }
    }

    /// The next frame that has arrived before this agent, or why it is dropped.
    pub fn next_inherited(&mut self) -> Option<Result<HeldFrame, DropReason>> {
        if self.phase != Phase::Inheriting {
            return None;
        }
        let Some((held, age)) = self.queue.pop() else {
            self.phase = Phase::Serving;
            return None;
        };
        Some((age < MAX_AGE).then_some(held).ok_or(DropReason::NoAgent))
    }

    /// Begins to hold new queries, because the agent ends. Open TCP connections go on.
    pub fn begin(&mut self) {
        self.phase = Phase::Holding;
    }

    /// Returns true if a punted frame is left to the next agent.
    pub fn hold(&mut self, frame: &[u8]) -> bool {
        self.phase == Phase::Holding && is_new_query(frame) && self.queue.push(frame)
    }
}

fn is_new_query(frame: &[u8]) -> bool {
    let marker = frame.first_chunk().and_then(punt::decode);
    marker.is_some_and(|marker| marker.kind == Kind::FromPort)
        && classify(&Bytes::whole(frame)) == Some(DnsFrame::First)
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use overlay_common::wire::{ETH_P_IP, OUTER_V4_LEN};

    use super::*;

    /// A punted frame to a port: UDP, or TCP with or without SYN.
    fn frame(kind: Kind, is_v6: bool, port: u16, syn: Option<bool>) -> Vec<u8> {
        let mut frame = punt::encode(kind, None, 7, ETH_P_IP).to_vec();
        frame.resize(OUTER_V4_LEN, 0);
        let eth = PacketBuilder::ethernet2([2; 6], [4; 6]);
        let ip = match is_v6 {
            true => eth.ipv6([1; 16], [2; 16], 64),
            false => eth.ipv4([1; 4], [2; 4], 64),
        };
        let written = match syn {
            None => ip.udp(53, port).write(&mut frame, &[]),
            Some(true) => ip.tcp(53, port, 1, 1).syn().write(&mut frame, &[]),
            Some(false) => ip.tcp(53, port, 1, 1).ack(1).write(&mut frame, &[]),
        };
        written.unwrap();
        frame
    }

    #[test]
    fn only_the_first_frame_of_a_containers_query_is_left_to_the_next_agent() {
        for is_v6 in [false, true] {
            let is_new = |kind, port, syn| is_new_query(&frame(kind, is_v6, port, syn));
            assert!(is_new(Kind::FromPort, 53, None));
            assert!(is_new(Kind::FromPort, 53, Some(true)));
            assert!(!is_new(Kind::FromPort, 53, Some(false)));
            assert!(!is_new(Kind::FromPort, 54, None));
            assert!(!is_new(Kind::FromUplink, 53, None));
            let later = frame(Kind::FromPort, is_v6, 53, Some(false));
            assert_eq!(classify(&Bytes::whole(&later)), Some(DnsFrame::Later));
        }
    }
}
