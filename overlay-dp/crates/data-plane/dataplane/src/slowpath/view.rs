//! Lets the verdict code read the slow path's frames and tables.

use overlay_common::layout::{
    Config, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::policy::{Filter, RuleKey, Rules};
use overlay_common::verdict::neighbour::{parse_arp, parse_nd};
use overlay_common::verdict::{self, Frame};
use overlay_common::wire::{
    ARP_REQUEST, ETH_LEN, ETH_P_ARP, ETH_P_IPV6, ICMPV6_NA, ICMPV6_NS, Ip16, PROTO_ICMPV6, be16,
    map_v4,
};

use crate::tables::Tables;

/// A frame in memory.
pub struct Bytes<'a> {
    bytes: &'a [u8],
    gso_size: u32,
}

impl<'a> Bytes<'a> {
    /// A complete frame, whose length is checked.
    pub fn whole(bytes: &'a [u8]) -> Bytes<'a> {
        Bytes { bytes, gso_size: 0 }
    }

    /// A frame that may be one segment of a longer one, but with the longer one's outer headers.
    /// Their lengths are not checked, just as the fast path doesn't check them for a super-packet.
    pub fn segment(bytes: &'a [u8]) -> Bytes<'a> {
        Bytes { bytes, gso_size: 1 }
    }
}

impl Frame for Bytes<'_> {
    fn read<const N: usize, R>(
        &self,
        offset: usize,
        take: impl FnOnce(&[u8; N]) -> R,
    ) -> Option<R> {
        self.bytes.get(offset..)?.first_chunk().map(take)
    }

    fn total_len(&self) -> u32 {
        u32::try_from(self.bytes.len()).unwrap_or(u32::MAX)
    }

    fn gso_size(&self) -> u32 {
        self.gso_size
    }
}

/// The tables, as seen by the verdict code for one frame.
pub(super) struct View<'a> {
    tables: &'a Tables,
    /// The address that the frame asks for, by ARP or neighbour solicitation.
    pub asked: Option<NeighbourKey>,
    /// The tables' entry for that address.
    pub answer: Option<&'a NeighbourEntry>,
}

impl<'a> View<'a> {
    /// For a frame on the network `vni`.
    pub fn new(tables: &'a Tables, vni: u32, inner: &[u8]) -> View<'a> {
        let asked = Discovery::of(&Bytes::whole(inner)).and_then(|said| said.asked);
        View {
            tables,
            asked: asked.map(|ip| NeighbourKey::new(vni, ip)),
            answer: asked.and_then(|ip| tables.neighbour_entry(vni, ip)),
        }
    }
}

impl verdict::Tables for View<'_> {
    fn config(&self) -> Option<&Config> {
        Some(self.tables.config())
    }

    fn port(&self, ifindex: u32) -> Option<&PortEntry> {
        self.tables.port_entry(ifindex)
    }

    fn network(&self, vni: u32) -> Option<&NetworkEntry> {
        self.tables.network_entry(vni)
    }

    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.tables.fdb_entry(key)
    }

    /// The verdict code only looks up the address that the frame asks for.
    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        self.answer.filter(|_| self.asked.as_ref() == Some(key))
    }

    fn vtep(&self, ip: &Ip16) -> Option<&VtepEntry> {
        self.tables.vtep_entry(ip)
    }

    fn may_use(&self, port: u32, ip: &Ip16) -> bool {
        self.tables.may_use(port, ip)
    }

    fn may_route(&self, port: u32, ip: &Ip16) -> bool {
        self.tables.may_route(port, ip)
    }

    /// Encrypted frames never come to the slow path.
    fn has_spi(&self, _: u32) -> bool {
        false
    }

    /// The programs apply a sender's filter before they punt a frame, and a destination's when the
    /// agent sends the frame there. Only they have conntrack.
    fn filter(&self, _: u32) -> Option<&Filter> {
        Some(&Filter::OPEN)
    }
}

impl Rules for View<'_> {
    fn rule(&self, _: &RuleKey) -> Option<u64> {
        None
    }
}

/// What ARP or neighbour discovery says about an address.
#[derive(Default)]
pub(super) struct Discovery {
    /// The address that an ARP request or a neighbour solicitation asks for.
    pub asked: Option<Ip16>,
    /// The address that gratuitous ARP or a neighbour advertisement announces.
    pub announced: Option<Ip16>,
}

impl Discovery {
    pub fn of(frame: &Bytes<'_>) -> Option<Discovery> {
        let [hi, lo] = frame.load(12)?;
        match be16(hi, lo) {
            ETH_P_ARP => {
                let arp = parse_arp(frame).ok()?;
                let target = map_v4(arp.target_ip);
                Some(Discovery {
                    asked: (arp.op == ARP_REQUEST).then_some(target),
                    announced: (arp.sender_ip == arp.target_ip).then_some(target),
                })
            }
            ETH_P_IPV6 => {
                let [next_header] = frame.load(ETH_LEN + 6)?;
                let nd = parse_nd(frame).filter(|_| next_header == PROTO_ICMPV6)?;
                Some(Discovery {
                    asked: (nd.icmp_type == ICMPV6_NS).then_some(nd.target),
                    announced: (nd.icmp_type == ICMPV6_NA).then_some(nd.target),
                })
            }
            _ => None,
        }
    }
}
