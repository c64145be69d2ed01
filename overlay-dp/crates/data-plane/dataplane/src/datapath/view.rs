//! Lets the verdict code read the agent's tables, and explains its decisions.

use overlay_common::layout::{
    Config, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::policy::{self, Direction, Filter, Query, RuleKey, Rules};
use overlay_common::punt::{self, Kind};
use overlay_common::verdict::{self, Frame as _, Tables as _};
use overlay_common::wire::{ETH_LEN, ETH_P_IPV6, Family, Ip16, UDP_LEN, VXLAN_LEN};

use crate::slowpath::Bytes;
use crate::tables::Tables;

/// The agent's tables, as the verdict functions need them.
pub struct View<'a>(pub &'a Tables);

/// A container's frame, which may be inside another one.
#[derive(Clone, Copy)]
pub struct Inner {
    /// The offset of its Ethernet header.
    pub at: usize,
    /// The VNI of its network.
    pub vni: u32,
    /// The local port that has sent it.
    pub from: Option<u32>,
    /// The local port that the agent has sent it to.
    pub to: Option<u32>,
}

impl View<'_> {
    /// Finds the container's frame in one that has come in on the interface `ifindex`.
    pub fn inner(&self, frame: &Bytes<'_>, ifindex: u32) -> Option<Inner> {
        if let Some(port) = self.port(ifindex) {
            return Some(Inner {
                at: 0,
                vni: port.vni,
                from: Some(ifindex),
                to: None,
            });
        }
        let eth = frame.load::<ETH_LEN>(0)?;
        let at = match punt::ethertype(&eth) {
            ETH_P_IPV6 => Family::V6.outer_len(),
            _ => Family::V4.outer_len(),
        };
        let marker = punt::decode(&eth);
        let port = |kind| marker.filter(|it| it.kind == kind).map(|it| it.ifindex);
        let (from, to) = (port(Kind::FromPort), port(Kind::ToPort));
        let udp_port = u16::from_be_bytes(frame.load(at - VXLAN_LEN - UDP_LEN + 2)?);
        let [a, b, c] = frame.load(at - 4)?;
        let vni = u32::from_be_bytes([0, a, b, c]);
        let is_vxlan = from.or(to).is_some() || udp_port == self.0.config().data_port;
        (is_vxlan && vni != 0).then_some(Inner { at, vni, from, to })
    }

    /// Why the policies of a frame's sender or destination deny it, if they do. A reply would pass
    /// nevertheless.
    pub fn denial(&self, frame: &Bytes<'_>, inner: Inner) -> Option<String> {
        self.explain(frame, inner, Tables::denial)
    }

    /// Same as [`View::denial`], for the policies in audit mode.
    pub fn audit_denial(&self, frame: &Bytes<'_>, inner: Inner) -> Option<String> {
        self.explain(frame, inner, Tables::audit_denial)
    }

    fn explain(
        &self,
        frame: &Bytes<'_>,
        inner: Inner,
        denial: fn(&Tables, u32, Direction, &Query) -> Option<String>,
    ) -> Option<String> {
        let Inner { at, vni, from, to } = inner;
        let to = to.or_else(|| self.fdb(&FdbKey::new(vni, frame.load(at)?))?.port());
        let of = |(port, direction): (Option<u32>, Direction)| {
            let query = policy::query(frame, at, self, vni, direction)?;
            denial(self.0, port?, direction, &query)
        };
        let ends = [(from, Direction::Egress), (to, Direction::Ingress)];
        ends.into_iter().find_map(of)
    }
}

impl verdict::Tables for View<'_> {
    fn config(&self) -> Option<&Config> {
        Some(self.0.config())
    }

    fn port(&self, ifindex: u32) -> Option<&PortEntry> {
        self.0.port_entry(ifindex)
    }

    fn network(&self, vni: u32) -> Option<&NetworkEntry> {
        self.0.network_entry(vni)
    }

    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.0.fdb_entry(key)
    }

    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        self.0.neighbour_entry(key.vni(), key.ip())
    }

    fn vtep(&self, ip: &Ip16) -> Option<&VtepEntry> {
        self.0.vtep_entry(ip)
    }

    fn may_route(&self, port: u32, ip: &Ip16) -> bool {
        self.0.may_route(port, ip)
    }

    fn may_use(&self, port: u32, ip: &Ip16) -> bool {
        self.0.may_use(port, ip)
    }

    fn has_spi(&self, _: u32) -> bool {
        false
    }

    fn filter(&self, port: u32) -> Option<&Filter> {
        self.0.filter_entry(port)
    }
}

impl Rules for View<'_> {
    fn rule(&self, key: &RuleKey) -> Option<u64> {
        key.covering().find_map(|key| self.0.rule_entry(&key))
    }
}
