//! Follows IPv4 connections to a published port through other programs' chains, in both directions.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Result;
use overlay_host::uplink::is_for_containers;
use overlay_netfilter::nftables::{
    AddressGroup, Family, Hook, Interface, Packet, Prediction, Published, Status, address_classes,
};

use super::obstacles::{named, reversed};
use super::rulesets::{Rulesets, is_ours};

/// The addresses that no client has.
const NO_UNICAST: [std::ops::RangeInclusive<u32>; 3] = [
    0..=0x00ff_ffff,
    0x7f00_0000..=0x7fff_ffff,
    0xe000_0000..=u32::MAX,
];

/// Where the host forwards a published port to.
pub struct Path {
    /// The IP protocol number.
    pub protocol: u8,
    /// The host's port.
    pub port: u16,
    /// The interface behind which the server is.
    pub output: Interface,
    /// The server, as forward chains see it.
    pub server: SocketAddr,
    /// The source of its replies before routing.
    pub routed_as: IpAddr,
}

/// Clients that all rules treat alike.
pub struct Clients {
    /// The interface on which they come in.
    pub input: Interface,
    /// The host's address that they connect to.
    pub address: IpAddr,
    /// Their own addresses.
    pub ranges: AddressGroup,
}

/// A chain that drops a connection, or may do so.
#[derive(Clone, Debug, PartialEq)]
pub struct Drop {
    /// The chain and its rule.
    pub prediction: Prediction,
    /// Whether it only drops the replies.
    pub is_reply: bool,
}

impl Clients {
    /// All kinds of clients that the rules on these paths tell apart. None if no rule can drop any.
    pub fn all<'a>(
        rulesets: &mut Rulesets,
        paths: impl IntoIterator<Item = &'a Path>,
    ) -> Result<Vec<Clients>> {
        let of_anybody = Vec::from_iter(paths.into_iter().map(|path| (path, None)));
        if drops(rulesets, &of_anybody)?.iter().all(Option::is_none) {
            return Ok(Vec::new());
        }
        // Containers don't come from outside, and Docker has rules for their addresses.
        let (mut entrances, mut excluded) = (Vec::new(), Vec::from(NO_UNICAST));
        for entry in nix::ifaddrs::getifaddrs()? {
            let [Some(address), Some(mask)] =
                [entry.address, entry.netmask].map(|address| Some(address?.as_sockaddr_in()?.ip()))
            else {
                continue;
            };
            // An address may have a label, as in eth0:1.
            let name = entry.interface_name.split(':').next().unwrap_or_default();
            if is_for_containers(name) || rulesets.dockers_bridge.as_deref() == Some(name) {
                excluded.push((address & mask).to_bits()..=(address | !mask).to_bits());
            } else if name != "lo" {
                entrances.extend(named(name).map(|input| (input, IpAddr::from(address))));
            }
        }
        let mut classes =
            address_classes(&[rulesets.address_groups()?, vec![excluded.clone()]].concat());
        classes.retain(|class| {
            !excluded
                .iter()
                .any(|range| range.contains(class[0].start()))
        });
        let all = entrances.iter().flat_map(|(input, address)| {
            classes.iter().map(|ranges| Clients {
                input: input.clone(),
                address: *address,
                ranges: ranges.clone(),
            })
        });
        Ok(all.collect())
    }
}

impl Path {
    /// What drops the connections of each of these kinds of clients.
    pub fn drops(&self, rulesets: &mut Rulesets, clients: &[Clients]) -> Result<Vec<Option<Drop>>> {
        drops(
            rulesets,
            &Vec::from_iter(clients.iter().map(|clients| (self, Some(clients)))),
        )
    }

    fn first_packet(&self, clients: Option<&Clients>) -> Packet {
        let client = clients
            .and_then(|clients| Some(Ipv4Addr::from_bits(*clients.ranges.first()?.start()).into()));
        Packet {
            family: Family::Ipv4,
            protocol: self.protocol,
            input: clients.map(|clients| clients.input.clone()),
            output: Some(self.output.clone()),
            source: client,
            destination: Some(self.server.ip()),
            port: Some(self.server.port()),
            status: Status::Dnat,
            published: Some(Published {
                client,
                address: clients.map(|clients| clients.address),
                port: self.port,
                target: self.server.port(),
                is_reply: false,
            }),
        }
    }
}

/// For each connection, the first chain that certainly drops one of its packets, or else one that may.
fn drops(
    rulesets: &mut Rulesets,
    connections: &[(&Path, Option<&Clients>)],
) -> Result<Vec<Option<Drop>>> {
    let (mut forwarded, mut unrouted) = (Vec::new(), Vec::new());
    for (path, clients) in connections {
        let first = path.first_packet(*clients);
        let (reply, later) = (
            reversed(&first, Status::Established),
            Packet {
                status: Status::Established,
                ..first.clone()
            },
        );
        unrouted.push(Packet {
            source: Some(path.routed_as),
            output: None,
            ..reply.clone()
        });
        forwarded.extend([first, later, reply]);
    }
    let (forwarded, unrouted) = (
        rulesets.predict(Hook::Forward, &forwarded)?,
        rulesets.predict(Hook::Prerouting, &unrouted)?,
    );
    let found = forwarded.chunks(3).zip(unrouted).zip(connections).map(
        |((forwarded, mut unrouted), (path, clients))| {
            let received = Packet {
                destination: clients.map(|clients| clients.address),
                output: None,
                status: Status::New,
                ..path.first_packet(*clients)
            };
            let is_dockers = rulesets.dockers_bridge.as_ref() == Some(&path.output.name);
            let skipped = Vec::from_iter(
                is_dockers
                    .then(|| rulesets.skips_dockers_nat(&received))
                    .flatten(),
            );
            // Checks of the reverse path are common there, and can't be evaluated.
            unrouted.retain(|prediction| prediction.is_certain || clients.is_none());
            let packets = forwarded
                .iter()
                .chain([&unrouted, &skipped])
                .zip([false, false, true, true, false]);
            let all = packets.flat_map(|(all, is_reply)| {
                all.iter().map(move |prediction| Drop {
                    prediction: prediction.clone(),
                    is_reply,
                })
            });
            all.filter(|drop| !is_ours(&drop.prediction.base.table))
                .min_by_key(|drop| !drop.prediction.is_certain)
        },
    );
    Ok(found.collect())
}
