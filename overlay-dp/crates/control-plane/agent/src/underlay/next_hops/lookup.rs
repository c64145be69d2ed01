//! One lookup of the kernel's routes, links and neighbours, for any number of VTEPs. What several
//! of them have in common is only queried once.

use std::collections::HashMap;
use std::net::IpAddr;

use overlay_common::wire::{Family, ip16};
use overlay_core::fnv::fnv1a_64;
use overlay_core::model::is_path_addr;
use overlay_host::{Error, Framing, LinkInfo, Neighbour, Netlink, Result, UnderlayPath, Uplink};

use crate::ifnames::ROUTER_PREFIX;
use crate::reachability::{Hop, NO_MAC};

/// Paths cross the internet, which has no jumbo frames.
const MAX_PATH_MTU: u32 = 1500;

/// How a VTEP is reached.
pub struct Found {
    /// All possible next hops, with their interfaces.
    pub via: Vec<(IpAddr, u32)>,
    /// The interfaces over which its tunnels may run, sorted.
    pub interfaces: Vec<u32>,
    /// The next hop to use.
    pub hop: Hop,
}

/// What the kernel has answered so far.
pub struct RouteLookup<'a> {
    host: &'a Netlink,
    links: HashMap<u32, Option<LinkInfo>>,
    neighbours: HashMap<(IpAddr, u32), Neighbour>,
}

impl<'a> RouteLookup<'a> {
    pub fn new(host: &'a Netlink) -> RouteLookup<'a> {
        RouteLookup {
            host,
            links: HashMap::new(),
            neighbours: HashMap::new(),
        }
    }

    /// Finds out how `vtep` is reached. `before` is the next hop that has been used so far.
    pub async fn way(
        &mut self,
        vtep: IpAddr,
        uplink: &Uplink,
        before: Option<Hop>,
    ) -> Result<Found> {
        if is_path_addr(vtep) {
            return Ok(by_path(vtep, uplink));
        }
        let (mut paths, mut problem) = (Vec::new(), Error::NoRoute(vtep));
        // Replies may take another way and arrive on the uplink, but not from behind a VPN.
        let mut accepts_on_uplink = true;
        for path in self.host.paths(vtep, uplink.addr).await? {
            let Some(link) = self.link(path.ifindex).await? else {
                continue;
            };
            let interface = link.name.clone();
            if link.framing == Framing::Other || link.name.starts_with(ROUTER_PREFIX) {
                problem = Error::NoTunnels { vtep, interface };
            } else if uplink.is_vpn && link.index != uplink.ifindex {
                let vpn = uplink.name.clone();
                problem = Error::OutsideVpn {
                    vtep,
                    interface,
                    vpn,
                };
            } else {
                accepts_on_uplink &= !link.is_vpn();
                paths.push(path);
            }
        }
        rank(vtep, &mut paths);
        let via = paths.iter().map(key).collect();
        let mut interfaces: Vec<u32> = paths.iter().map(|path| path.ifindex).collect();
        interfaces.extend(accepts_on_uplink.then_some(uplink.ifindex));
        interfaces.sort_unstable();
        interfaces.dedup();
        if paths.iter().any(|path| !path.is_dead) {
            paths.retain(|path| !path.is_dead);
        }
        let hop = self.choose(vtep, &paths, before, problem).await?;
        Ok(Found {
            via,
            interfaces,
            hop,
        })
    }

    /// The first path whose neighbour is known, or else the first that is up.
    async fn choose(
        &mut self,
        vtep: IpAddr,
        paths: &[UnderlayPath],
        before: Option<Hop>,
        mut problem: Error,
    ) -> Result<Hop> {
        let mut best = None;
        for path in paths {
            let Some(link) = self.link(path.ifindex).await? else {
                continue;
            };
            if !link.up {
                problem = Error::Down(link.name.clone());
                continue;
            }
            let link_mtu = link.mtu;
            let mut hop = Hop {
                gateway: path.gateway_or_dst,
                ifindex: path.ifindex,
                src_mac: link.mac.map_or(NO_MAC, |mac| mac.0),
                dst_mac: None,
                mtu: path.mtu.map_or(link_mtu, |mtu| mtu.min(link_mtu)),
                overhead: overhead(vtep),
            };
            if link.mac.is_none() {
                hop.dst_mac = Some(NO_MAC);
                return Ok(hop);
            }
            match self.neighbour(key(path)).await? {
                Neighbour::Usable(mac) => {
                    hop.dst_mac = Some(mac.0);
                    return Ok(hop);
                }
                // While the kernel resolves the neighbour, keep using its last MAC address, so that
                // a flushed entry doesn't interrupt traffic.
                Neighbour::Unknown => {
                    let same = before.filter(|b| (b.gateway, b.ifindex) == key(path));
                    hop.dst_mac = same.and_then(|before| before.dst_mac);
                    if hop.dst_mac.is_some() {
                        return Ok(hop);
                    }
                }
                Neighbour::Failed => {}
            }
            best.get_or_insert(hop);
        }
        best.ok_or(problem)
    }

    /// Whether the kernel knows the neighbour, so that no retry is needed.
    pub fn is_settled(&self, hop: Hop) -> bool {
        let known = self.neighbours.get(&(hop.gateway, hop.ifindex));
        hop.src_mac == NO_MAC || matches!(known, Some(Neighbour::Usable(_)))
    }

    async fn link(&mut self, ifindex: u32) -> Result<Option<&LinkInfo>> {
        if !self.links.contains_key(&ifindex) {
            let link = self.host.link_by_index(ifindex).await?;
            self.links.insert(ifindex, link);
        }
        Ok(self.links.get(&ifindex).and_then(Option::as_ref))
    }

    /// The kernel's entry for a neighbour. If it isn't usable, the kernel is made to resolve it.
    async fn neighbour(&mut self, (ip, ifindex): (IpAddr, u32)) -> Result<Neighbour> {
        if let Some(known) = self.neighbours.get(&(ip, ifindex)) {
            return Ok(*known);
        }
        let found = self.host.neighbour_of(ip, ifindex).await?;
        if !matches!(found, Neighbour::Usable(_)) {
            self.host.keep_fresh(ip, ifindex).await?;
        }
        self.neighbours.insert((ip, ifindex), found);
        Ok(found)
    }
}

/// The kernel routes what goes to a path address, when the agent sends it.
fn by_path(vtep: IpAddr, uplink: &Uplink) -> Found {
    let hop = Hop {
        gateway: vtep,
        ifindex: uplink.ifindex,
        src_mac: NO_MAC,
        dst_mac: Some(NO_MAC),
        mtu: uplink.mtu.min(MAX_PATH_MTU),
        overhead: overhead(uplink.addr) + overlay_path::wire::HEADER_LEN as u32,
    };
    Found {
        via: Vec::new(),
        interfaces: vec![uplink.ifindex],
        hop,
    }
}

fn overhead(ip: IpAddr) -> u32 {
    Family::of(&ip16(ip)).overhead()
}

fn key(path: &UnderlayPath) -> (IpAddr, u32) {
    (path.gateway_or_dst, path.ifindex)
}

/// Sorts the paths so that the one to use comes first (rendezvous hashing). If a path goes away,
/// only the VTEPs that used it move, and every lookup gives the same order.
fn rank(vtep: IpAddr, paths: &mut [UnderlayPath]) {
    paths.sort_by_cached_key(|path| std::cmp::Reverse(score(vtep, path)));
}

/// The highest of as many hashes as the path has weight.
fn score(vtep: IpAddr, path: &UnderlayPath) -> u64 {
    let mut bytes = [0; 36];
    bytes[..16].copy_from_slice(&ip16(vtep));
    bytes[16..32].copy_from_slice(&ip16(path.gateway_or_dst));
    bytes[32..].copy_from_slice(&path.ifindex.to_be_bytes());
    let tickets = 0..path.weight.max(1);
    let hash = |ticket: u16| {
        let [a, b] = ticket.to_be_bytes();
        finish(fnv1a_64(bytes.into_iter().chain([a, b])))
    };
    tickets.map(hash).max().unwrap_or_default()
}

/// The last bytes hardly affect FNV's upper bits. This mixes them, like the end of MurmurHash3.
fn finish(mut hash: u64) -> u64 {
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn path(n: u8, weight: u16) -> UnderlayPath {
        UnderlayPath {
            ifindex: 2,
            gateway_or_dst: IpAddr::V4(Ipv4Addr::new(192, 0, 2, n)),
            weight,
            mtu: None,
            is_dead: false,
        }
    }

    fn chosen(paths: &[UnderlayPath]) -> Vec<IpAddr> {
        let one = |n: u32| {
            let mut paths = paths.to_vec();
            rank(IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + n)), &mut paths);
            paths[0].gateway_or_dst
        };
        (0..1000).map(one).collect()
    }

    #[test]
    fn only_what_used_a_path_moves_when_it_goes() {
        let all = [path(1, 1), path(2, 1), path(3, 1), path(4, 1)];
        let before = chosen(&all);
        let shuffled = [path(4, 1), path(2, 1), path(1, 1), path(3, 1)];
        assert_eq!(before, chosen(&shuffled), "the order must not matter");
        let after = chosen(&all[..3]);
        for (before, after) in before.iter().zip(after) {
            assert!(*before == after || *before == all[3].gateway_or_dst);
        }
        for path in all {
            let share = before
                .iter()
                .filter(|ip| **ip == path.gateway_or_dst)
                .count();
            assert!((200..300).contains(&share), "{share}");
        }
    }

    #[test]
    fn weights_are_shares() {
        let all = [path(1, 3), path(2, 1)];
        let share = chosen(&all)
            .iter()
            .filter(|ip| **ip == all[0].gateway_or_dst)
            .count();
        assert!((700..800).contains(&share), "{share}");
    }
}
