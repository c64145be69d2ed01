//! The member list, and the updates to it that are still being gossiped.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use overlay_core::model::HostId;

use super::config::transmissions;
use super::packet::{Header, Id, Member, Packet};

#[derive(Default)]
pub(super) struct Members {
    by_host: BTreeMap<HostId, Member>,
    /// At most one update for each host, with the number of times that it is still to be sent.
    backlog: Vec<(Member, u32)>,
}

impl Members {
    pub fn get(&self, host: HostId) -> Option<Member> {
        self.by_host.get(&host).copied()
    }

    /// All members, in the order of their hosts.
    pub fn iter(&self) -> impl Iterator<Item = Member> {
        self.by_host.values().copied()
    }

    /// The members that are not down, in the order of their hosts.
    pub fn active(&self) -> impl Iterator<Item = Id> {
        let active = self.iter().filter(|member| member.is_active());
        active.map(|member| member.id)
    }

    /// Stores `update` if it overrides what is known, and returns whether it did. A later life
    /// overrides everything; within a life the order is that of the SWIM paper, section 4.2.
    pub fn apply(&mut self, update: Member) -> bool {
        let rank = |member: Member| {
            let incarnation = member.is_active().then_some(member.incarnation);
            let is_down = !member.is_active();
            (member.id.life, is_down, incarnation, member.state)
        };
        let overrides = self.get(update.id.host()).map(rank) < Some(rank(update));
        if overrides {
            self.by_host.insert(update.id.host(), update);
        }
        overrides
    }

    pub fn remove(&mut self, host: HostId) {
        self.by_host.remove(&host);
    }

    /// Adds an update to the backlog, in place of an earlier one about the same host.
    pub fn enqueue(&mut self, update: Member) {
        self.backlog
            .retain(|(queued, _)| queued.id.host != update.id.host);
        self.backlog
            .push((update, transmissions(self.by_host.len())));
    }

    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Encodes a packet that is filled up from the backlog, with the least sent updates first.
    pub fn piggyback(&mut self, header: &Header) -> Bytes {
        self.backlog.sort_by_key(|(_, left)| Reverse(*left));
        let updates = self.backlog.iter().map(|(update, _)| *update);
        let (packet, count) = Packet::encode(header, updates);
        for (_, left) in &mut self.backlog[..count] {
            *left -= 1;
        }
        self.backlog.retain(|(_, left)| *left > 0);
        packet
    }
}
