//! Lists and deletes conntrack entries.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use netlink_packet_core::{DefaultNla, Nla as _};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, ConntrackMessageType, IPTuple, ProtoInfo, ProtoInfoTCP,
    ProtoTuple, Tuple,
};
use netlink_packet_netfilter::{NetfilterMessageInner, NetfilterProtoFamily};

use crate::socket::{Socket, if_found, nested, parse};

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
// Which fields of the tuple a filter compares: `CTA_FILTER_F_*` in the kernel's nf_internals.h.
const BY_SOURCE: u32 = 1;
const BY_PROTOCOL: u32 = 1 << 3;
const BY_DESTINATION_PORT: u32 = 1 << 5;
/// `TCP_CONNTRACK_TIME_WAIT` and `TCP_CONNTRACK_CLOSE`.
const TCP_CLOSED: [u8; 2] = [7, 8];

/// The entries that the kernel passes on, by their original direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    /// All entries of both families.
    All,
    /// All IPv6 entries. Older kernels invert the comparison of IPv6 addresses, so there is no
    /// filter for one.
    Ipv6,
    /// Entries from an address.
    From(Ipv4Addr),
    /// Entries of both families to a port.
    ToPort {
        /// The IP protocol number.
        protocol: u8,
        /// The destination port.
        port: u16,
    },
}

/// A conntrack entry. The ports are 0 for protocols without any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The IP protocol number.
    pub protocol: u8,
    /// The client.
    pub from: SocketAddr,
    /// The address that the client sends to.
    pub to: SocketAddr,
    /// The address that replies, which differs from `to` after DNAT.
    pub by: SocketAddr,
    /// The address that replies go to, which differs from `from` after SNAT.
    pub reply_to: SocketAddr,
}

/// Deletes the entries that match `filter` and for which `is_stale` holds. Returns their number.
/// Memory use does not depend on the number of entries.
///
/// # Errors
/// Fails if the kernel refuses. Some entries may have been deleted by then.
pub fn delete(filter: Filter, is_stale: impl Fn(&Flow) -> bool) -> io::Result<usize> {
    let (mut writer, mut deleted) = (Socket::open()?, 0);
    dump(filter, |family, mut entry| {
        if flow(&entry).is_some_and(|flow| is_stale(&flow)) {
            entry.retain(is_key);
            let done = writer.request(family, ConntrackMessage::Delete(entry), |_| Ok(()));
            deleted += usize::from(if_found(done)?.is_some());
        }
        Ok(())
    })?;
    Ok(deleted)
}

/// Calls `visit` with each entry that matches `filter`.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn for_each(filter: Filter, mut visit: impl FnMut(Flow)) -> io::Result<()> {
    for_each_with_state(filter, |flow, _| visit(flow))
}

/// Same as [`for_each`], with whether each entry is open. A closed TCP connection stays for up to two minutes.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn for_each_with_state(filter: Filter, mut visit: impl FnMut(Flow, bool)) -> io::Result<()> {
    dump(filter, |_, entry| {
        if let Some(flow) = flow(&entry) {
            visit(flow, !entry.iter().any(is_closed));
        }
        Ok(())
    })
}

fn is_closed(attribute: &ConntrackAttribute) -> bool {
    let is_final =
        |it: &ProtoInfoTCP| matches!(it, ProtoInfoTCP::State(it) if TCP_CLOSED.contains(it));
    let of_tcp = |it: &ProtoInfo| matches!(it, ProtoInfo::TCP(parts) if parts.iter().any(is_final));
    matches!(attribute, ConntrackAttribute::CtaProtoInfo(all) if all.iter().any(of_tcp))
}

fn dump(
    filter: Filter,
    mut visit: impl FnMut(NetfilterProtoFamily, Vec<ConntrackAttribute>) -> io::Result<()>,
) -> io::Result<()> {
    use NetfilterProtoFamily::{IPv4, IPv6};
    let (families, attributes) = match filter {
        Filter::All => (&[IPv4, IPv6][..], Vec::new()),
        Filter::Ipv6 => (&[IPv6][..], Vec::new()),
        Filter::From(ip) => {
            let source = Tuple::Ip(vec![IPTuple::SourceAddress(ip.into())]);
            (&[IPv4][..], comparing(source, BY_SOURCE))
        }
        Filter::ToPort { protocol, port } => {
            let port = Tuple::Proto(vec![
                ProtoTuple::Protocol(protocol.into()),
                ProtoTuple::DestinationPort(port),
            ]);
            let fields = BY_PROTOCOL | BY_DESTINATION_PORT;
            (&[IPv4, IPv6][..], comparing(port, fields))
        }
    };
    let mut reader = Socket::open()?;
    for &family in families {
        let request = ConntrackMessage::Other {
            message_type: ConntrackMessageType::Get.into(),
            attributes: attributes.clone(),
        };
        reader.dump(family, request, |message| match parse(message)?.inner {
            NetfilterMessageInner::Conntrack(ConntrackMessage::New(entry)) => visit(family, entry),
            _ => Ok(()),
        })?;
    }
    Ok(())
}

/// The attributes of a filter. They are untyped, because the netlink crate has no type for
/// `CTA_FILTER`, and drops the flag that the kernel requires of it.
fn comparing(tuple: Tuple, fields: u32) -> Vec<DefaultNla> {
    let flags = DefaultNla::new(CTA_FILTER_ORIG_FLAGS, fields.to_ne_bytes().to_vec());
    vec![nested(CTA_TUPLE_ORIG, &tuple), nested(CTA_FILTER, &flags)]
}

/// Whether an attribute identifies an entry, so that a later one from the same port isn't deleted in its place.
/// The id is a hash of the original tuple and of the entry's memory, which a successor often gets. So the
/// lookup is by the reply tuple, which differs if the successor leads elsewhere.
fn is_key(attribute: &ConntrackAttribute) -> bool {
    matches!(attribute, ConntrackAttribute::CtaTupleReply(_))
        || [CTA_ID, CTA_ZONE].contains(&attribute.kind())
}

fn flow(attributes: &[ConntrackAttribute]) -> Option<Flow> {
    let (mut original, mut reply) = (None, None);
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuple) => original = ends(tuple),
            ConntrackAttribute::CtaTupleReply(tuple) => reply = ends(tuple),
            _ => {}
        }
    }
    let ((protocol, from, to), (_, by, reply_to)) = original.zip(reply)?;
    Some(Flow {
        protocol,
        from,
        to,
        by,
        reply_to,
    })
}

/// The protocol, source and destination of a tuple.
fn ends(tuple: &[Tuple]) -> Option<(u8, SocketAddr, SocketAddr)> {
    let (mut ips, mut ports, mut protocol) = ([None::<IpAddr>; 2], [0; 2], None);
    for part in tuple {
        match part {
            Tuple::Ip(parts) => parts.iter().for_each(|part| match part {
                IPTuple::SourceAddress(ip) => ips[0] = Some(*ip),
                IPTuple::DestinationAddress(ip) => ips[1] = Some(*ip),
                _ => {}
            }),
            Tuple::Proto(parts) => parts.iter().for_each(|part| match part {
                ProtoTuple::Protocol(number) => protocol = Some(u8::from(*number)),
                ProtoTuple::SourcePort(port) => ports[0] = *port,
                ProtoTuple::DestinationPort(port) => ports[1] = *port,
                _ => {}
            }),
            _ => {}
        }
    }
    let end = |n: usize| Some(SocketAddr::new(ips[n]?, ports[n]));
    Some((protocol?, end(0)?, end(1)?))
}
