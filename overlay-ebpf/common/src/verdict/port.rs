//! Frames from containers.

use super::neighbour::{self, Arp};
use super::router::Leaving;
use super::{Eth, Frame, Tables, Verdict, admitted, flow_hash, refuse_loopback, wire_len};
use crate::counters::DropReason;
use crate::layout::{
    FdbKey, NeighbourKey, PORT_BACKEND, PORT_POLICED, PORT_REDIRECTS, PORT_ROUTER, PortEntry,
};
use crate::outer::{Meta, mix};
use crate::punt::Reason;
use crate::wire::{
    ARP_REQUEST, ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, ICMPV6_NS, IPV4_LEN, IPV6_LEN, Ip16,
    PROTO_ICMPV6, UNSPECIFIED, half, ip_eq, mac_eq, map_v4, word, words,
};

/// Decides about a frame that came in on the port with this ifindex.
pub fn from_port<'t, F: Frame, T: Tables>(frame: &F, tables: &'t T, ifindex: u32) -> Verdict<'t> {
    admitted(
        frame,
        tables,
        from_port_then(frame, tables, ifindex, |verdict| verdict),
    )
}

/// Like [`from_port`], but calls `act` with the verdict, to which [policies](Verdict::policed)
/// have not been applied.
///
/// # Errors
/// Returns the reason if the frame must be dropped.
#[inline(always)]
pub fn from_port_then<'t, F, T, R>(
    frame: &F,
    tables: &'t T,
    ifindex: u32,
    act: impl FnOnce(Verdict<'t>) -> R,
) -> Result<R, DropReason>
where
    F: Frame,
    T: Tables,
{
    let entry = tables.port(ifindex).ok_or(DropReason::UnknownPort)?;
    let eth = frame.read(0, Eth::new).ok_or(DropReason::Truncated)?;
    if eth.is_tagged() || frame.has_vlan_aside() {
        return Err(DropReason::InnerVlan);
    }
    if !eth.src.is(&entry.mac) {
        return Err(DropReason::SpoofedMac);
    }
    let port = Port {
        frame,
        tables,
        entry,
        ifindex,
        eth: &eth,
    };
    match eth.ethertype {
        ETH_P_IP => port.ipv4(act),
        ETH_P_IPV6 => port.ipv6(act),
        ETH_P_ARP => port.arp(act),
        _ => port.forward(Meta::default(), port.l3_len(), act),
    }
}

/// The fields of an inner IPv4 header that matter here.
struct Ipv4 {
    version_ihl: u8,
    tos: u8,
    /// Flags and fragment offset, in host order.
    fragment: u16,
    protocol: u8,
    /// Both addresses are in memory order.
    src: u32,
    dst: u32,
}

impl Ipv4 {
    #[inline(always)]
    fn new(h: &[u8; IPV4_LEN]) -> Ipv4 {
        Ipv4 {
            version_ihl: h[0],
            tos: h[1],
            fragment: u16::from_be(half(h, 6)),
            protocol: h[9],
            src: word(h, 12),
            dst: word(h, 16),
        }
    }
}

/// A frame, and the port that it came in on.
struct Port<'f, 't, F, T> {
    frame: &'f F,
    tables: &'t T,
    entry: &'t PortEntry,
    ifindex: u32,
    eth: &'f Eth,
}

impl<'t, F: Frame, T: Tables> Port<'_, 't, F, T> {
    #[inline(always)]
    fn ipv4<R>(&self, act: impl FnOnce(Verdict<'t>) -> R) -> Result<R, DropReason> {
        let ip = self.frame.read(ETH_LEN, Ipv4::new);
        let ip = ip.ok_or(DropReason::Truncated)?;
        if ip.version_ihl >> 4 != 4 || ip.version_ihl & 0x0f < 5 {
            return Err(DropReason::InnerHeader);
        }
        if ip.src != u32::from_ne_bytes(self.entry.ip4) {
            self.check_foreign_source(&map_v4(ip.src.to_ne_bytes()))?;
        }
        // Fragments have no ports, except for the first one, and options move them. Hash only the
        // addresses.
        let l4 = if ip.fragment & 0x3fff != 0 || ip.version_ihl != 0x45 {
            None
        } else {
            Some(ETH_LEN + IPV4_LEN)
        };
        let meta = Meta {
            tos: ip.tos,
            hash: flow_hash(self.frame, mix(ip.src, ip.dst), ip.protocol, l4),
        };
        let len = wire_len(self.frame, IPV4_LEN, ip.protocol);
        self.forward(meta, len, act)
    }

    #[inline(always)]
    fn ipv6<R>(&self, act: impl FnOnce(Verdict<'t>) -> R) -> Result<R, DropReason> {
        // Piece by piece, as each is needed, because all 40 bytes at once are too many for the BPF
        // stack.
        let h: [u8; 8] = self.frame.load(ETH_LEN).ok_or(DropReason::Truncated)?;
        let src: Ip16 = self.frame.load(ETH_LEN + 8).ok_or(DropReason::Truncated)?;
        if h[0] >> 4 != 6 {
            return Err(DropReason::InnerHeader);
        }
        let own = owns_ip6(self.entry, &src);
        // Only address configuration sends from `::`, and only to groups.
        let unconfigured = ip_eq(&src, &UNSPECIFIED) && self.eth.dst.is_group();
        if !own && !unconfigured {
            self.check_foreign_source(&src)?;
        }
        if h[6] == PROTO_ICMPV6
            && let Some(icmp_type) = neighbour::nd_type(self.frame)
            && let Some(target) = neighbour::nd_target(self.frame)
        {
            if icmp_type == ICMPV6_NS {
                let key = NeighbourKey::new(self.entry.vni, target);
                if own
                    && let Some(known) = self.tables.neighbour(&key)
                    // A host that asks for its own address checks that nobody else has it.
                    && !mac_eq(&known.mac, &self.entry.mac)
                    && neighbour::nd_answerable(self.frame)
                {
                    return Ok(act(Verdict::NdReply { mac: known.mac }));
                }
                if self.eth.dst.is_group() {
                    return Ok(act(self.punt(Reason::UnknownNeighbour)));
                }
            } else if !owns_ip6(self.entry, &target) && !self.may_use(&target) {
                return Err(DropReason::SpoofedNeighbour);
            }
        }
        if is_extension(h[6]) {
            refuse_hidden_discovery(self.frame)?;
        }
        let dst: Ip16 = self.frame.load(ETH_LEN + 24).ok_or(DropReason::Truncated)?;
        let addresses = mix(hash_ip6(&src), hash_ip6(&dst));
        let meta = Meta {
            tos: (h[0] << 4) | (h[1] >> 4),
            hash: flow_hash(self.frame, addresses, h[6], Some(ETH_LEN + IPV6_LEN)),
        };
        self.forward(meta, wire_len(self.frame, IPV6_LEN, h[6]), act)
    }

    #[inline(always)]
    fn arp<R>(&self, act: impl FnOnce(Verdict<'t>) -> R) -> Result<R, DropReason> {
        let bytes = self.frame.load(ETH_LEN).ok_or(DropReason::Truncated)?;
        let arp = Arp::new(&bytes);
        if !arp.is_ethernet_ipv4 {
            return Err(DropReason::InnerHeader);
        }
        let probe = u32::from_ne_bytes(arp.sender_ip) == 0 && arp.op == ARP_REQUEST;
        let own = u32::from_ne_bytes(arp.sender_ip) == u32::from_ne_bytes(self.entry.ip4);
        // A router without an address asks from one of its host's.
        let unnumbered = self.is_router() && arp.op == ARP_REQUEST && !own;
        if !mac_eq(&arp.sender_mac, &self.entry.mac)
            || !(own || probe || unnumbered || self.may_use(&map_v4(arp.sender_ip)))
        {
            return Err(DropReason::SpoofedNeighbour);
        }
        if arp.op == ARP_REQUEST {
            let key = NeighbourKey::new(self.entry.vni, map_v4(arp.target_ip));
            // A host that asks for its own address announces it, or checks that nobody else has
            // it.
            if let Some(known) = self.tables.neighbour(&key)
                && !mac_eq(&known.mac, &self.entry.mac)
            {
                return Ok(act(Verdict::ArpReply { mac: known.mac }));
            }
            // A container may have the host's address too, so others must not learn it from this frame.
            if self.eth.dst.is_group() || unnumbered {
                return Ok(act(self.punt(Reason::UnknownNeighbour)));
            }
        }
        self.forward(Meta::default(), self.l3_len(), act)
    }

    /// Looks up where the destination MAC is. `len` is the layer-3 length on the wire.
    #[inline(always)]
    fn forward<R>(
        &self,
        meta: Meta,
        len: u32,
        act: impl FnOnce(Verdict<'t>) -> R,
    ) -> Result<R, DropReason> {
        let vni = self.entry.vni;
        let place = self.tables.fdb(&FdbKey::of(vni, self.eth.dst));
        // A frame to a VIP comes here again, as one to a backend.
        let balanced = place.is_some_and(|place| place.is_service());
        if self.entry.rate != 0
            && !balanced
            && !self.tables.charge(
                self.ifindex,
                (self.entry.rate, self.entry.burst_ns),
                self.frame.total_len(),
            )
        {
            return Err(DropReason::RateLimit);
        }
        if len > self.entry.mtu {
            return Ok(act(self.punt(Reason::TooBig)));
        }
        if self.entry.flags & (PORT_POLICED | PORT_REDIRECTS) != 0 && !balanced {
            if self.entry.is_policed() {
                self.frame.filter_egress(self.tables, vni, self.ifindex)?;
            }
            if self.entry.flags & PORT_REDIRECTS != 0 {
                self.frame.note_redirected(vni)?;
            }
        }
        let Some(entry) = place else {
            let reason = if self.eth.dst.is_group() {
                Reason::Flood
            } else {
                Reason::UnknownDestination
            };
            return Ok(act(self.punt(reason)));
        };
        if let Some(ifindex) = entry.port() {
            if ifindex == self.ifindex {
                // The gateway stands for the services that have published ports, but no VIP.
                return match entry.is_gateway() {
                    true => Ok(act(Verdict::Balance { vni })),
                    false => Err(DropReason::Hairpin),
                };
            }
            if entry.is_gateway() {
                return Ok(act(Verdict::Leave(Leaving {
                    port: self.ifindex,
                    router: ifindex,
                    meta,
                    len,
                })));
            }
            if entry.is_router() {
                refuse_loopback(self.frame, 0)?;
                return Ok(act(Verdict::Route {
                    ifindex,
                    mac: self.eth.dst.mac(),
                    answer: self.answer(),
                    aliased: false,
                }));
            }
            let policed = if entry.is_policed() { vni } else { 0 };
            let task = if entry.is_backend() { vni } else { 0 };
            if self.is_router() {
                return Ok(act(Verdict::Enter {
                    ifindex,
                    task,
                    vni,
                    policed,
                }));
            }
            let answer = self.answer();
            return Ok(act(Verdict::Switch {
                ifindex,
                task,
                answer,
                policed,
            }));
        }
        if entry.is_service() {
            return Ok(act(Verdict::Balance { vni }));
        }
        let dst = entry.vtep();
        let Some(vtep) = self.tables.vtep(dst) else {
            return Ok(act(self.punt(Reason::Unresolved)));
        };
        if vtep.ifindex == 0 {
            return Ok(act(self.punt(Reason::Unresolved)));
        }
        if len > self.entry.mtu_to(vtep) {
            return Ok(act(self.punt(Reason::TooBig)));
        }
        Ok(act(Verdict::Encap {
            vtep,
            dst,
            meta,
            vni,
            seal: self.entry.seals_to(vtep),
            task: if entry.is_backend() { vni } else { 0 },
        }))
    }

    /// The VNI if this frame may be a reply to one that was sent to a VIP, or that the host has
    /// redirected, else 0.
    #[inline(always)]
    fn answer(&self) -> u32 {
        if self.entry.flags & PORT_BACKEND != 0 {
            self.entry.vni
        } else {
            0
        }
    }

    /// Checks that the port may send from an address that isn't its own.
    #[inline(always)]
    fn check_foreign_source(&self, ip: &Ip16) -> Result<(), DropReason> {
        match self.is_router() {
            true if self.frame.is_admitted() => Ok(()),
            true => Err(DropReason::NotAdmitted),
            false if self.may_use(ip) => Ok(()),
            false if self.tables.may_route(self.ifindex, ip) && !self.is_for_host() => Ok(()),
            false => Err(DropReason::SpoofedIp),
        }
    }

    /// Whether a host may get the frame. It would believe a source from its own LAN, or send the
    /// packet on with that source.
    #[inline(always)]
    fn is_for_host(&self) -> bool {
        let place = self.tables.fdb(&FdbKey::of(self.entry.vni, self.eth.dst));
        self.eth.dst.is_group() || place.is_some_and(|it| it.is_gateway() || it.is_router())
    }

    /// Whether the port may use an address that isn't its own, but a floating one.
    #[inline(always)]
    fn may_use(&self, ip: &Ip16) -> bool {
        self.tables.may_use(self.ifindex, ip)
    }

    /// Whether this is the host's router port. The host sends and forwards frames from any
    /// address.
    #[inline(always)]
    fn is_router(&self) -> bool {
        self.entry.flags & PORT_ROUTER != 0
    }

    #[inline(always)]
    fn punt(&self, reason: Reason) -> Verdict<'t> {
        let vni = self.entry.vni;
        Verdict::Punt { reason, vni }
    }

    /// The layer-3 length of a frame that isn't a super-packet.
    #[inline(always)]
    fn l3_len(&self) -> u32 {
        self.frame.total_len().saturating_sub(ETH_LEN as u32)
    }
}

/// Whether this is an IPv6 extension header that may come before any message: hop-by-hop options,
/// routing, or destination options. (Hosts ignore neighbour discovery in fragments: RFC 6980.)
#[inline(always)]
const fn is_extension(next_header: u8) -> bool {
    matches!(next_header, 0 | 43 | 60)
}

/// Refuses neighbour discovery after an extension header, because its claims wouldn't be checked
/// there. Nobody needs this. Multicast listener reports, however, do come after an extension
/// header.
#[inline(always)]
fn refuse_hidden_discovery<F: Frame>(frame: &F) -> Result<(), DropReason> {
    let Some(bytes) = frame.load::<9>(ETH_LEN + IPV6_LEN) else {
        return Ok(()); // no room for a message
    };
    let [next, len, .., icmp_type] = bytes;
    match next {
        PROTO_ICMPV6 if len == 0 && matches!(icmp_type, 133..=137) => {
            Err(DropReason::SpoofedNeighbour)
        }
        PROTO_ICMPV6 if len != 0 => Err(DropReason::InnerHeader),
        next if is_extension(next) => Err(DropReason::InnerHeader),
        _ => Ok(()),
    }
}

#[inline(always)]
fn owns_ip6(port: &PortEntry, ip: &Ip16) -> bool {
    !ip_eq(ip, &UNSPECIFIED) && (ip_eq(ip, &port.ip6[0]) || ip_eq(ip, &port.ip6[1]))
}

/// Hashes an IPv6 address.
#[inline(always)]
fn hash_ip6(ip: &Ip16) -> u32 {
    let [a, b, c, d] = words(ip);
    mix(mix(mix(mix(0, a), b), c), d)
}
