//! Tracks which ports have joined which multicast groups: snoops IGMP and MLD (RFC 4541), and
//! queries this host's ports as the gateway.
//!
//! Reports are not forwarded, because a host that hears another's report may suppress its own (RFC
//! 4541 section 2.1.1). They do go to VTEPs outside the cluster, which may have no other way to
//! learn about members. Containers can't be queriers: their queries are dropped.
//!
//! Where multicast is off, only the group of IPv6 routers is queried, and only for [`Routers`].

mod mdb;
mod message;
mod query;
mod routers;

use core::time::Duration;
use std::collections::BTreeMap;

use overlay_common::counters::DropReason;
use overlay_common::layout::PortEntry;
use overlay_common::wire::{ETH_P_IPV6, Ip16, UNSPECIFIED, map_v4};
use overlay_core::model::{Multicast, Network};
use overlay_core::multicast::Group;

use super::Output;
use super::emit::Sink;
use super::message::Link;
use super::port::{FromPort, gateway4};
use crate::tables::Tables;

pub use mdb::MdbEntry;
use mdb::{LIFE, Mdb, QUERY_INTERVAL};
use message::Verb;
pub(super) use message::{Message, Said, parse};
use routers::{Routers, all_routers};

/// How long a new slow path floods multicast and sends queries, because it knows no members yet.
pub const LEARNING: Duration = Duration::from_secs(5);
/// Time until the second query to a port, in case the first one came before its container was ready.
const SECOND_QUERY: Duration = Duration::from_secs(31);
/// Limit for each kind of query per tick.
const BATCH: usize = 64;
/// Time between checks for changed ports, and so how soon after a restart the existing ones are queried.
const LOOK: Duration = Duration::from_millis(100);

/// A port that gets membership queries.
#[derive(Debug)]
struct Asked {
    vni: u32,
    next: Duration,
    before: bool,
}

/// The known group memberships of this host's ports.
#[derive(Debug, Default)]
pub(super) struct Snooper {
    members: Mdb,
    routers: Routers,
    ports: BTreeMap<u32, Asked>,
    /// Version of the tables that `ports` was made from.
    version: Option<u64>,
    looked: Duration,
    /// When there is something to do, or earlier.
    due: Option<Duration>,
}

impl Snooper {
    pub fn members(&self) -> &[MdbEntry] {
        self.members.all()
    }

    pub fn revision(&self) -> u64 {
        self.members.revision()
    }

    /// The ports of a network that have joined a group.
    pub fn of_group(&self, vni: u32, group: Group) -> impl Iterator<Item = u32> {
        let members = self.members.of_group(vni, group).iter();
        members.map(|member| member.ifindex)
    }

    /// The ports of a network that get router solicitations.
    pub fn routers(&self, tables: &Tables, vni: u32) -> impl Iterator<Item = u32> {
        let mode = tables.active_network(vni).map(Network::multicast_mode);
        let known = self.routers.of_network(vni);
        let known = known.filter(|_| mode != Some(Multicast::Flood));
        let all = known.is_none().then(|| tables.flood_ports(vni));
        let known = known.into_iter().flatten();
        let known = known.filter(move |port| is_port_of(tables, vni, *port));
        known.chain(all.into_iter().flatten())
    }

    /// Records that the frame's sender is an IPv6 router.
    pub fn add_router(&mut self, from: &FromPort<'_>) {
        self.routers.add(from.port.vni, from.ifindex);
    }

    /// Records the sender as a router if its message joins their group. Returns whether it does.
    pub fn learn_router(&mut self, from: &FromPort<'_>, message: Message<'_>) -> bool {
        let joins = |group, verb| group == all_routers() && verb == Verb::Join;
        let is_router = match message.said {
            Said::Query => false,
            Said::One(group, verb) => joins(group, verb),
            Said::Many(mut records) => records.any(|(group, verb)| joins(Some(group), verb)),
        };
        if is_router {
            self.add_router(from);
        }
        is_router
    }

    /// Handles an IGMP or MLD message from a container.
    pub fn hear(
        &mut self,
        from: &FromPort<'_>,
        message: Message<'_>,
        now: Duration,
    ) -> Result<(), DropReason> {
        if !is_own(from.port, from.ethertype, &message.src) {
            return Err(DropReason::BadMembership);
        }
        self.learn_router(from, message);
        let (vni, ifindex) = (from.port.vni, from.ifindex);
        let mut take = |group, verb| match verb {
            Verb::Join => {
                self.due = Some(self.due.map_or(now + LIFE, |due| due.min(now + LIFE)));
                self.members.join(vni, group, ifindex, now)
            }
            Verb::Leave => {
                if self.members.leave(vni, group, ifindex, now) {
                    self.due = Some(now);
                }
                Ok(())
            }
        };
        let taken = match message.said {
            Said::Query => return Err(DropReason::BadMembership),
            Said::One(None, _) => Ok(()),
            Said::One(Some(group), verb) => take(group, verb),
            Said::Many(records) => {
                let mut all = Ok(());
                // Go on if one doesn't fit: the records after it may be for leaving.
                for (group, verb) in records {
                    all = all.and(take(group, verb));
                }
                all
            }
        };
        taken.map_err(|mdb::Full| DropReason::TooManyGroups)
    }

    /// When [`Snooper::tick`] is due next. At the start, this is at once.
    pub fn due(&self) -> Option<Duration> {
        match self.version {
            Some(_) => self.due,
            None => Some(Duration::ZERO),
        }
    }

    /// Whether [`Snooper::tick`] is due, or the ports may have changed since the last one.
    pub fn is_due(&self, tables: &Tables, now: Duration) -> bool {
        let outdated = self.version != Some(tables.version()) && now >= self.looked + LOOK;
        outdated || self.due().is_some_and(|due| due <= now)
    }

    /// Sends the queries that are due, and removes members that haven't answered.
    pub fn tick(&mut self, now: Duration, sink: &mut Sink<'_, impl Output>) {
        let tables = sink.tables;
        self.looked = now;
        if self.version != Some(tables.version()) {
            self.version = Some(tables.version());
            self.fit_ports(tables, now);
        }
        let ports = &self.ports;
        self.members.expire(now, |ifindex, vni| {
            ports.get(&ifindex).is_none_or(|port| port.vni != vni)
        });
        let due = self.ports.iter_mut().filter(|(_, port)| port.next <= now);
        for (ifindex, port) in due.take(BATCH) {
            let pause = match std::mem::replace(&mut port.before, true) {
                false => SECOND_QUERY,
                true => QUERY_INTERVAL,
            };
            port.next = now + pause;
            ask(*ifindex, None, sink);
        }
        for _ in 0..BATCH {
            let Some(member) = self.members.next_to_ask(now) else {
                break;
            };
            ask(member.ifindex, Some(member.group), sink);
        }
        let ports = self.ports.values().map(|port| port.next).min();
        let learning = (now < LEARNING).then_some((now + LOOK).min(LEARNING));
        let all = [ports, self.members.due(), learning];
        self.due = all.into_iter().flatten().min();
    }

    fn fit_ports(&mut self, tables: &Tables, now: Duration) {
        let mut before = std::mem::take(&mut self.ports);
        let now_there = tables.snooped_ports().map(|(ifindex, network)| {
            let vni = network.vni.get();
            let same = before.remove(&ifindex).filter(|port| port.vni == vni);
            let port = same.unwrap_or(Asked {
                vni,
                next: now,
                before: false,
            });
            (ifindex, port)
        });
        self.ports = now_there.collect();
        self.routers
            .retain(|vni, port| is_port_of(tables, vni, port));
    }
}

fn is_port_of(tables: &Tables, vni: u32, ifindex: u32) -> bool {
    tables
        .port_entry(ifindex)
        .is_some_and(|port| port.vni == vni)
}

/// Whether a container may send messages from this address. With MLD, hosts that have no address
/// yet may use the unspecified one (RFC 3590).
fn is_own(port: &PortEntry, ethertype: u16, src: &Ip16) -> bool {
    match ethertype {
        ETH_P_IPV6 => *src == UNSPECIFIED || port.ip6.contains(src),
        _ => *src == map_v4(port.ip4),
    }
}

fn ask(ifindex: u32, group: Option<Group>, sink: &mut Sink<'_, impl Output>) {
    let tables = sink.tables;
    let Some(port) = tables.port_entry(ifindex) else {
        return;
    };
    let Some(network) = tables.active_network(port.vni) else {
        return;
    };
    let group = match network.multicast_mode() {
        Multicast::Off => all_routers(),
        Multicast::Snoop | Multicast::Flood => group,
    };
    let link = Link::from_gateway(network, ifindex, port);
    query::send(link, gateway4(network), group, sink);
}
