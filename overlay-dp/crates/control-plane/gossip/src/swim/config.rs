//! SWIM's timing. Some host pings a dead one within about a fifth of a second, and suspects it after
//! [`DIRECT_TIMEOUT`] and [`INDIRECT_TIMEOUT`]. The suspect gets [`SUSPECT_NOTICES`] notices before
//! it counts as down. Distant hosts get more time for each response. `benches/gossip.rs` measures
//! the result.

use std::time::Duration;

/// Bytes. Fits in a QUIC datagram in packets of 1200 bytes, which every path carries.
pub(super) const MAX_PACKET: usize = 1100;
/// Time between two pings of random members.
pub(super) const PING_INTERVAL: Duration = Duration::from_millis(150);
/// How long a host has to ack a ping before it is probed indirectly. Its round trip is added.
pub(super) const DIRECT_TIMEOUT: Duration = Duration::from_millis(75);
/// How long until the host is suspected. Two round trips are added: to the relays, and from there to
/// the host.
pub(super) const INDIRECT_TIMEOUT: Duration = Duration::from_millis(75);
/// How many members relay an indirect probe, get a round of gossip, or are contacted because they
/// are down.
pub(super) const FANOUT: usize = 4;
/// How often a suspect is notified.
pub(super) const SUSPECT_NOTICES: u32 = 5;
/// Time between two notices.
pub(super) const NOTICE_INTERVAL: Duration = Duration::from_millis(90);
/// Share of the round trip that is added to that. All notices together take two round trips longer
/// then, so the responses to most of them arrive in time.
pub(super) const NOTICE_RTT_SHARE: f64 = 0.4;
/// How long others' suspicion of a host has no effect after it has refuted one.
pub(super) const REFUTED_HOLD: Duration = Duration::from_secs(1);
/// Hosts with a shorter round trip are close.
pub(super) const NEARBY_RTT: Duration = Duration::from_millis(50);
/// Time between two rounds of gossip, while there are updates to spread.
pub(super) const GOSSIP_INTERVAL: Duration = Duration::from_millis(50);
/// How often hosts that are down are contacted.
pub(super) const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a host that is down stays a member.
pub(super) const DOWN_RETENTION: Duration = Duration::from_secs(3600);
/// A host that is told that it counts as down takes up a new life, but not more often than this.
pub(super) const REJOIN_INTERVAL: Duration = Duration::from_secs(1);
/// A timer that fires later than this says more about this host than about the others.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(200);
/// For each so many hosts in the cluster, a manager is pinged one turn less often by those that don't
/// watch it. So it answers some dozens of pings in a second at most.
pub(super) const HOSTS_PER_THROTTLE_STEP: usize = 100;

/// How often an update is sent. It reaches everybody after each host has sent it about
/// log2(`members`) times. Lost packets and bad luck take a few more.
pub(super) fn transmissions(members: usize) -> u32 {
    6 + usize::BITS - members.leading_zeros()
}
