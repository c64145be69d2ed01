//! The members of stacks, for policies that have a stack as their peer.
//!
//! The programs know services, but no stacks. So a stack stands for its services, whose tasks then come and go
//! without a change of any rule. Only a container without a service, or one whose service's name is also used
//! outside its stack, is listed by its addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_core::model::{Stack, Vni, ip_addr};
use overlay_core::policy::Selector;
use overlay_core::rules::Peer;

use super::Tables;
use super::record::Record;

/// The containers that have one service's identity, by their stacks. Each address has the number of its claims.
type Members = BTreeMap<Stack, BTreeMap<IpAddr, u32>>;

/// By network and by the [identity](overlay_core::policy::identity) of the service, which is 0 without one.
#[derive(Debug, Default)]
pub(super) struct Stacks(BTreeMap<(Vni, u32), Members>);

impl Stacks {
    /// The peers that stand for exactly the containers whose stack `is_wanted`.
    pub fn peers(&self, vni: Vni, is_wanted: impl Fn(&Stack) -> bool) -> Vec<Peer> {
        let mut peers = Vec::new();
        for (&(_, identity), members) in self.0.range((vni, 0)..=(vni, u32::MAX)) {
            if identity != 0 && members.keys().all(&is_wanted) {
                peers.push(Peer::Service(identity));
            } else {
                let wanted = members.iter().filter(|(stack, _)| is_wanted(stack));
                let ips = wanted.flat_map(|(_, ips)| ips.keys());
                peers.extend(ips.map(|ip| Peer::from(*ip)));
            }
        }
        peers
    }

    /// Adds or removes an endpoint. Returns the stacks whose peers may have changed.
    pub fn set(&mut self, vni: Vni, record: &Record, is_present: bool) -> Vec<Stack> {
        if record.identity == 0 && record.stack == Stack::None {
            return Vec::new();
        }
        let members = self.0.entry((vni, record.identity)).or_default();
        let mut stacks = Vec::from_iter(members.keys().cloned());
        let ips = members.entry(record.stack.clone()).or_default();
        for ip in record.ips.iter().map(|(ip, _)| ip_addr(ip)) {
            let before = ips.remove(&ip).unwrap_or(0);
            let claims = before.saturating_add_signed(if is_present { 1 } else { -1 });
            ips.extend((claims > 0).then_some((ip, claims)));
        }
        members.retain(|_, ips| !ips.is_empty());
        if record.identity != 0 && stacks.len() == 1 && members.keys().eq(&stacks) {
            return Vec::new();
        }
        if members.is_empty() {
            self.0.remove(&(vni, record.identity));
        }
        stacks.push(record.stack.clone());
        stacks
    }
}

impl Tables {
    /// Whether a policy has a stack as its peer, while the stack of one of the network's containers is unknown.
    pub fn has_peers_of_unknown_stack(&self, vni: Vni) -> bool {
        let is_stack = |peer: &Selector| matches!(peer, Selector::Stack(_));
        let is_unknown = |stack: &Stack| *stack == Stack::Unknown;
        !self.ports_depending_on(vni, is_stack).is_empty()
            && !self.names.stacks.peers(vni, is_unknown).is_empty()
    }
}
