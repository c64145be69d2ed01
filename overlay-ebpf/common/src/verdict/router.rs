//! The way out of a network, and back into it.
//!
//! The host itself is behind one port of a network, its router port. Frames that containers send to
//! the gateway's MAC, but to an address elsewhere, go there. A flow from outside may have entered
//! through another host's router. Then only that router can forward the replies. So they go back
//! there: see [`ingress`].

use super::{Eth, Frame, Tables, Verdict};
use crate::conntrack::Conntrack;
use crate::counters::DropReason;
use crate::ingress::{self, Entrance};
use crate::layout::{FdbKey, NetworkEntry, PORT_BACKEND};
use crate::outer::Meta;
use crate::punt::Reason;
use crate::wire::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_LEN, Ip16, words};

/// Whether an IPv4 address is neither in the network nor a loopback address.
#[inline(always)]
pub(crate) fn is_outside4(network: &NetworkEntry, ip: [u8; 4]) -> bool {
    let differs = u32::from_ne_bytes(ip) ^ u32::from_ne_bytes(network.net4);
    ip[0] != 127 && differs & u32::from_ne_bytes(network.mask4) != 0
}

/// Whether an IPv6 address is outside of the network, and is neither link-local nor a group
/// address.
#[inline(always)]
pub(crate) fn is_outside6(network: &NetworkEntry, ip: &Ip16) -> bool {
    let (ip4, net, mask) = (words(ip), words(&network.net6), words(&network.mask6));
    let differs = ((ip4[0] ^ net[0]) & mask[0])
        | ((ip4[1] ^ net[1]) & mask[1])
        | ((ip4[2] ^ net[2]) & mask[2])
        | ((ip4[3] ^ net[3]) & mask[3]);
    ip[0] != 0xff && !(ip[0] == 0xfe && ip[1] & 0xc0 == 0x80) && differs != 0
}

/// Whether a frame to the gateway's MAC leaves the network. Other frames are for the agent.
#[inline(always)]
fn leaves<F: Frame>(frame: &F, network: &NetworkEntry, ethertype: u16) -> bool {
    match ethertype {
        ETH_P_IP => {
            let Some(h) = frame.load::<IPV4_LEN>(ETH_LEN) else {
                return false;
            };
            is_outside4(network, [h[16], h[17], h[18], h[19]])
        }
        ETH_P_IPV6 => {
            let Some(dst) = frame.load::<16>(ETH_LEN + 24) else {
                return false;
            };
            is_outside6(network, &dst)
        }
        _ => false,
    }
}

/// Calls [`ingress::find_entrance`] for a frame from `port`, on the network `vni`.
#[inline(always)]
pub fn entrance<F: Frame, T: Tables>(
    frame: &F,
    tables: &T,
    vni: u32,
    port: u32,
) -> Option<Entrance> {
    tables.with_scratch(|scratch| {
        frame.parse(tables, scratch, 0, vni);
        ingress::find_entrance(tables.conntrack(), scratch, port)
    })?
}

/// A frame from a port to the gateway's MAC. [`from_port`](super::from_port) has already checked
/// it.
#[derive(Clone, Copy, Debug)]
pub struct Leaving {
    /// The port that it came from.
    pub port: u32,
    /// This host's router port.
    pub router: u32,
    /// What outer headers would take from the inner packet.
    pub meta: Meta,
    /// The layer-3 length on the wire.
    pub len: u32,
}

/// Decides about a frame to the gateway's MAC. It leaves the network through this host's router, or
/// through the one by which its flow came in, or it goes to the agent.
pub fn leave<'t, F: Frame, T: Tables>(frame: &F, tables: &'t T, leaving: &Leaving) -> Verdict<'t> {
    leave_then(frame, tables, leaving, |verdict| verdict).unwrap_or_else(Verdict::Drop)
}

/// Like [`leave`], but calls `act` with the verdict.
///
/// # Errors
/// Returns the reason if the frame must be dropped.
#[inline(always)]
pub fn leave_then<'t, F, T, R>(
    frame: &F,
    tables: &'t T,
    leaving: &Leaving,
    act: impl FnOnce(Verdict<'t>) -> R,
) -> Result<R, DropReason>
where
    F: Frame,
    T: Tables,
{
    let Leaving {
        port,
        router,
        meta,
        len,
    } = *leaving;
    let entry = tables.port(port).ok_or(DropReason::UnknownPort)?;
    let vni = entry.vni;
    let eth = frame.read(0, Eth::new).ok_or(DropReason::Truncated)?;
    let reason = Reason::UnknownDestination;
    let Some(network) = tables.cached_network(vni) else {
        return Ok(act(Verdict::Punt { reason, vni }));
    };
    if !leaves(frame, network, eth.ethertype) {
        return Ok(act(Verdict::Punt { reason, vni }));
    }
    let entrance = frame.entrance(tables, vni, port);
    if entrance.is_some_and(|entrance| entrance.refused) {
        return Ok(act(Verdict::Reopen { ifindex: port }));
    }
    let aliased = entrance.is_some_and(|entrance| entrance.aliased);
    if let Some(Entrance { mac, .. }) = entrance
        && let Some(place) = tables.fdb(&FdbKey::new(vni, mac))
        && place.port().is_none()
        && let Some(vtep) = tables.vtep(place.vtep())
        && vtep.ifindex != 0
    {
        if len > entry.mtu_to(vtep) {
            let reason = Reason::TooBig;
            return Ok(act(Verdict::Punt { reason, vni }));
        }
        let dst = place.vtep();
        return Ok(act(Verdict::Return {
            vtep,
            dst,
            meta,
            vni,
            mac,
            seal: entry.seals_to(vtep),
            aliased,
        }));
    }
    let may_be_answer = entry.flags & PORT_BACKEND != 0 && tables.conntrack().tracks_direct(router);
    Ok(act(Verdict::Route {
        ifindex: router,
        mac: network.router,
        answer: if may_be_answer { vni } else { 0 },
        aliased,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network() -> NetworkEntry {
        NetworkEntry {
            net4: [10, 0, 1, 0],
            mask4: [255, 255, 255, 0],
            net6: [0xfd, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0],
            mask6: [
                255, 255, 255, 255, 255, 255, 255, 255, 0, 0, 0, 0, 0, 0, 0, 0,
            ],
            ..NetworkEntry::closed(1450)
        }
    }

    #[test]
    fn what_is_outside() {
        let network = network();
        for ip in [[10, 0, 0, 255], [10, 0, 2, 0], [8, 8, 8, 8]] {
            assert!(is_outside4(&network, ip), "{ip:?}");
        }
        for ip in [[10, 0, 1, 0], [10, 0, 1, 255], [127, 0, 0, 1]] {
            assert!(!is_outside4(&network, ip), "{ip:?}");
        }
        let outside: Ip16 = [0x20, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
        let mut inside = network.net6;
        inside[15] = 9;
        let mut link_local = outside;
        (link_local[0], link_local[1]) = (0xfe, 0x80);
        let mut group = outside;
        group[0] = 0xff;
        assert!(is_outside6(&network, &outside));
        for ip in [inside, link_local, group] {
            assert!(!is_outside6(&network, &ip), "{ip:?}");
        }
        // If a network doesn't have an IP version, no address of that version counts as outside.
        let closed = NetworkEntry::closed(1450);
        assert!(!is_outside4(&closed, [8, 8, 8, 8]) && !is_outside6(&closed, &outside));
    }
}
