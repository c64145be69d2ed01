use std::collections::VecDeque;
use std::vec::Vec;

use super::*;
use crate::punt;

const GSO: u32 = 65_000;

impl Entry {
    fn admit(&mut self, now: u16, len: u32) -> Option<Class> {
        self.flow.admit(self.served, now, len)
    }

    fn serve_all(&mut self) {
        self.served = self.flow.position;
    }
}

#[test]
fn a_flow_is_sparse_while_it_sends_little() {
    let mut entry = Entry::default();
    for now in (65_000..=u16::MAX).chain(0..500) {
        for _ in 0..20 {
            assert_eq!(entry.admit(now, 1500), Some(Class::Sparse));
            entry.serve_all();
        }
    }
    for _ in 0..10 {
        assert_eq!(entry.admit(500, GSO), Some(Class::Bulk));
        entry.serve_all();
    }
    assert_eq!(entry.admit(501, 100), Some(Class::Bulk));
    entry.serve_all();
    assert_eq!(entry.admit(504, 100), Some(Class::Sparse));
}

#[test]
fn a_frame_never_overtakes_one_of_its_flow() {
    let mut entry = Entry::default();
    assert_eq!(entry.admit(1, 100), Some(Class::Sparse));
    assert_eq!(entry.admit(1, 100), Some(Class::Sparse));
    assert_eq!(entry.admit(1, GSO), Some(Class::BulkAfterSparse));
    assert_eq!(entry.admit(1000, 100), Some(Class::Bulk));
    entry.serve_all();
    assert_eq!(entry.admit(1000, 100), Some(Class::Sparse));
}

#[test]
fn the_sparse_queue_holds_few_frames_of_a_flow() {
    let mut entry = Entry::default();
    let sparse = (0..1000).filter(|now| entry.admit(*now, 100) == Some(Class::Sparse));
    assert_eq!(sparse.count(), 32);
}

#[test]
fn a_gso_packet_of_tiny_segments_is_not_sparse() {
    let class = |gso_size| Entry::default().admit(1, segmented_len(5000, gso_size));
    assert_eq!([0, 1400].map(class), [Some(Class::Sparse); 2]);
    assert_eq!(class(1), Some(Class::Bulk));
}

#[test]
fn a_burst_is_absorbed_up_to_the_limit() {
    let mut entry = Entry::default();
    let admitted = (0..100).filter(|_| entry.admit(7, GSO).is_some());
    assert_eq!(admitted.count(), 33);
}

#[test]
fn a_steady_flow_loses_nothing_while_its_worker_waits() {
    let mut entry = Entry::default();
    for now in 0..50 {
        assert!((0..50).all(|_| entry.admit(now, 100).is_some()), "{now}");
    }
    // The worker needs some ticks to catch up.
    for now in 50..60 {
        entry.served += 1000;
        assert!(entry.admit(now, 100).is_some(), "{now}");
    }
}

#[test]
fn a_flow_recovers_when_its_backlog_was_lost() {
    let mut entry = Entry::default();
    while entry.admit(7, GSO).is_some() {}
    assert_eq!(entry.admit(10, GSO), None);
    assert_eq!(entry.admit(11, GSO), Some(Class::Bulk));
    entry.serve_all();
    assert_eq!(entry.admit(11, GSO), Some(Class::Bulk));
}

/// Two flows that ignore losses offer 2 and 16 frames in the time that the worker needs for one.
#[test]
fn floods_get_a_short_queue_and_equal_shares() {
    const STEPS_PER_TICK: u32 = 50;
    let mut entries = [Entry::default(); 2];
    let (mut queue, mut served, mut longest) = (VecDeque::new(), [0_u32; 2], 0);
    for step in 0..200 * STEPS_PER_TICK {
        let now = (step / STEPS_PER_TICK) as u16;
        for (index, offered) in [2, 16].into_iter().enumerate() {
            for _ in 0..offered {
                if entries[index].admit(now, GSO).is_some() {
                    queue.push_back((index, entries[index].flow.position));
                }
            }
        }
        let (index, position) = queue.pop_front().unwrap();
        entries[index].served = position;
        if now >= 100 {
            served[index] += 1;
            longest = longest.max(queue.len());
        }
    }
    assert!(longest <= 6, "{longest} frames wait");
    assert!(served[0].abs_diff(served[1]) < 10, "{served:?}");
}

#[test]
fn tickets_are_read_as_written_and_select_their_queue() {
    let mut marker = punt::encode(Kind::ToOpen, None, 3, 0x0800);
    assert_eq!(Ticket::read(&marker), None);
    let mut queues = Vec::new();
    for class in [Class::Sparse, Class::Bulk, Class::BulkAfterSparse] {
        let ticket = Ticket {
            flow: flow_index(Kind::ToOpen, u16::MAX, 5),
            class,
            position: 0x1234,
            cpu: 0x5678,
        };
        marker[Ticket::AT..][..6].copy_from_slice(&ticket.to_bytes());
        assert_eq!(Ticket::read(&marker), Some(ticket));
        assert_eq!(punt::decode(&marker).unwrap().kind, Kind::ToOpen);
        queues.push(marker[usize::from(Ticket::QUEUE.0)] & Ticket::QUEUE.1);
    }
    assert_eq!(queues, [11, 10, 10]);
}
