//! Reads ipsets over netlink, because the agent's image has no `ipset` program. The numbers are those
//! in linux/netfilter/ipset/ip_set.h.

use std::cmp::Reverse;
use std::io;
use std::rc::Rc;

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::{NetfilterMessageInner, NetfilterProtoFamily};

use super::sets::{Data, Element, Set};
use crate::attributes::Attributes;
use crate::firewall::rule::{Field, Side};
use crate::socket::{Socket, invalid};

const CMD_LIST: u8 = 7;
const PROTOCOL_VERSION: u8 = 6;
const ATTR_PROTOCOL: u16 = 1;
const ATTR_SETNAME: u16 = 2;
const ATTR_TYPENAME: u16 = 3;
const ATTR_DATA: u16 = 7;
const ATTR_ADT: u16 = 8;
/// The attributes of an element's first and second address, each with that of its prefix length.
const ATTR_ADDRESSES: [(u16, u16); 2] = [(1, 3), (20, 21)];
const ATTR_PORT: u16 = 4;
const ATTR_PROTO: u16 = 7;
const ATTR_CADT_FLAGS: u16 = 8;
const ATTR_BITMASK: u16 = 12;
const ATTR_NETMASK: u16 = 20;
const FLAG_NOMATCH: u32 = 4;

#[derive(Clone)]
pub struct Ipset {
    /// `None` if the set's type is not modelled.
    dimensions: Option<Vec<Dimension>>,
    pub set: Rc<Set>,
}

#[derive(Clone, Copy)]
enum Dimension {
    Address,
    Port,
    ProtocolAndPort,
}

impl Ipset {
    pub fn read(socket: &mut Socket, name: &str) -> io::Result<Ipset> {
        let request = NetfilterMessageInner::Other {
            subsys: (libc::NFNL_SUBSYS_IPSET as u8).into(),
            message_type: CMD_LIST,
            attributes: vec![
                DefaultNla::new(ATTR_PROTOCOL, vec![PROTOCOL_VERSION]),
                DefaultNla::new(ATTR_SETNAME, format!("{name}\0").into()),
            ],
        };
        let (mut dimensions, mut netmask, mut entries) = (None, None, Vec::new());
        socket.dump(NetfilterProtoFamily::IPv4, request, |reply| {
            let message = Attributes::of(reply);
            if let Some((kind, header)) = message.text(ATTR_TYPENAME).zip(message.get(ATTR_DATA)) {
                dimensions = dimensions_of(&kind).filter(|_| header.get(ATTR_BITMASK).is_none());
                netmask = header.byte(ATTR_NETMASK);
            }
            let Some(dimensions) = &dimensions else {
                return Ok(());
            };
            for entry in message.list(ATTR_ADT) {
                let parts = parts_of(entry, dimensions, netmask)
                    .ok_or_else(|| invalid(format!("ipset {name} has an incomplete entry")))?;
                let is_member = entry.number(ATTR_CADT_FLAGS).unwrap_or(0) & FLAG_NOMATCH == 0;
                entries.push((parts, is_member));
            }
            Ok(())
        })?;
        // The most specific entry decides.
        entries.sort_by_cached_key(|(parts, _)| {
            Reverse(Vec::from_iter(parts.iter().map(|part| part.prefix)))
        });
        let fields = entries
            .iter()
            .take(1)
            .flat_map(|(parts, _)| parts)
            .map(|part| part.bytes.len());
        let elements = entries.iter().map(|(parts, is_member)| Element {
            first: parts.iter().flat_map(|part| part.bytes.clone()).collect(),
            last: parts.iter().flat_map(Part::last).collect(),
            data: is_member.then_some(Data::Member),
        });
        let set = Set {
            fields: fields.collect(),
            elements: elements.collect(),
            is_list: true,
            is_opaque: false,
        };
        Ok(Ipset {
            dimensions,
            set: set.into(),
        })
    }

    /// The fields that a rule with these sides looks up, or `None` if they are not known.
    pub fn key(&self, sides: &[Side]) -> Option<Vec<Field>> {
        let dimensions = self
            .dimensions
            .as_ref()
            .filter(|all| all.len() <= sides.len())?;
        let fields = dimensions
            .iter()
            .zip(sides)
            .flat_map(|(dimension, side)| match dimension {
                Dimension::Address => vec![Field::Address(*side)],
                Dimension::Port => vec![Field::Port(*side)],
                Dimension::ProtocolAndPort => vec![Field::Protocol, Field::Port(*side)],
            });
        Some(fields.collect())
    }
}

/// One dimension of an entry.
struct Part {
    bytes: Vec<u8>,
    /// The number of bits that must match.
    prefix: u8,
}

impl Part {
    fn last(&self) -> impl Iterator<Item = u8> {
        let free =
            |index: u32| u8::MAX.unbounded_shr(u32::from(self.prefix).saturating_sub(8 * index));
        (0..)
            .zip(&self.bytes)
            .map(move |(index, byte)| byte | free(index))
    }
}

/// The dimensions of a type such as `hash:net,port`.
fn dimensions_of(kind: &str) -> Option<Vec<Dimension>> {
    let (method, names) = kind.split_once(':')?;
    let dimensions = names.split(',').map(|name| match name {
        "ip" | "net" => Some(Dimension::Address),
        "port" if method == "bitmap" => Some(Dimension::Port),
        "port" => Some(Dimension::ProtocolAndPort),
        _ => None,
    });
    dimensions.collect()
}

fn parts_of(
    entry: Attributes<'_>,
    dimensions: &[Dimension],
    netmask: Option<u8>,
) -> Option<Vec<Part>> {
    let mut addresses = ATTR_ADDRESSES.into_iter();
    let parts = dimensions.iter().map(|dimension| {
        let (bytes, prefix) = match dimension {
            Dimension::Address => {
                let (address, prefix) = addresses.next()?;
                let bytes = entry.list(address).next()?.0.to_vec();
                (bytes, entry.byte(prefix).or(netmask))
            }
            Dimension::Port => (entry.get(ATTR_PORT)?.0.to_vec(), None),
            Dimension::ProtocolAndPort => (
                [entry.get(ATTR_PROTO)?.0, entry.get(ATTR_PORT)?.0].concat(),
                None,
            ),
        };
        Some(Part {
            bytes,
            prefix: prefix.unwrap_or(u8::MAX),
        })
    });
    parts.collect()
}
