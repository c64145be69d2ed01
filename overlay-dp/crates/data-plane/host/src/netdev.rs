//! XDP features of drivers, as reported by the kernel's generic netlink family `netdev` (Linux 6.3
//! and later).

use std::io;

use rtnetlink::packet_core::{
    DecodeError, DefaultNla, Emitable, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, NetlinkSerializable, Nla, NlasIterator, Parseable,
};
use rtnetlink::sys::protocols::NETLINK_GENERIC;
use rtnetlink::sys::{Socket, SocketAddr};

use crate::Error;

/// The controller, the family that resolves the names of all others (linux/genetlink.h).
const CONTROLLER: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// The family `netdev` (linux/netdev.h).
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_REDIRECT: u64 = 2;
const NETDEV_XDP_ACT_NDO_XMIT: u64 = 4;
/// Length of a generic netlink header: command, version, and two reserved bytes.
const HEADER_LEN: usize = 4;

/// What a driver can do with frames that XDP redirects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XdpFeatures {
    /// A program on the interface can redirect frames to other interfaces.
    pub redirect: bool,
    /// Programs elsewhere can redirect frames to the interface. Some drivers report this only while
    /// they have a program attached.
    pub ndo_xmit: bool,
}

/// The XDP features that an interface's driver reports; `None` if the kernel is too old.
///
/// # Errors
/// Returns an error if there is no such interface.
pub fn xdp_features(ifindex: u32) -> crate::Result<Option<XdpFeatures>> {
    let doing = || format!("read the XDP features of interface {ifindex}");
    ask(ifindex).map_err(|e| Error::kernel(doing(), e))
}

fn ask(ifindex: u32) -> io::Result<Option<XdpFeatures>> {
    let socket = Socket::new(NETLINK_GENERIC)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let name = DefaultNla::new(CTRL_ATTR_FAMILY_NAME, b"netdev\0".to_vec());
    let family = match request(&socket, CONTROLLER, CTRL_CMD_GETFAMILY, name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        family => number(&family?, CTRL_ATTR_FAMILY_ID)?,
    };
    let family = u16::try_from(family).map_err(io::Error::other)?;
    let device = DefaultNla::new(NETDEV_A_DEV_IFINDEX, ifindex.to_ne_bytes().to_vec());
    let device = request(&socket, family, NETDEV_CMD_DEV_GET, device)?;
    let features = number(&device, NETDEV_A_DEV_XDP_FEATURES)?;
    Ok(Some(XdpFeatures {
        redirect: features & NETDEV_XDP_ACT_REDIRECT != 0,
        ndo_xmit: features & NETDEV_XDP_ACT_NDO_XMIT != 0,
    }))
}

/// Sends a request, and returns the attributes of the reply.
fn request(
    socket: &Socket,
    family: u16,
    command: u8,
    attribute: DefaultNla,
) -> io::Result<Vec<DefaultNla>> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST;
    let asked = Generic {
        family,
        command,
        attributes: vec![attribute],
    };
    let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(asked));
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let (bytes, _) = socket.recv_from_full()?;
    let answer = NetlinkMessage::<Generic>::deserialize(&bytes).map_err(io::Error::other)?;
    match answer.payload {
        NetlinkPayload::InnerMessage(answer) => Ok(answer.attributes),
        NetlinkPayload::Error(error) => Err(error.to_io()),
        other => Err(io::Error::other(format!("unexpected answer: {other:?}"))),
    }
}

/// The value of an unsigned attribute of any width.
fn number(attributes: &[DefaultNla], kind: u16) -> io::Result<u64> {
    let found = attributes.iter().find(|attribute| attribute.kind() == kind);
    let found =
        found.ok_or_else(|| io::Error::other(format!("the answer lacks attribute {kind}")))?;
    let mut value = vec![0; found.value_len()];
    found.emit_value(&mut value);
    match value[..] {
        [a, b] => Ok(u16::from_ne_bytes([a, b]).into()),
        [a, b, c, d] => Ok(u32::from_ne_bytes([a, b, c, d]).into()),
        [a, b, c, d, e, f, g, h] => Ok(u64::from_ne_bytes([a, b, c, d, e, f, g, h])),
        _ => Err(io::Error::other(format!(
            "attribute {kind} is not a number"
        ))),
    }
}

/// A generic netlink message.
#[derive(Debug)]
struct Generic {
    family: u16,
    command: u8,
    attributes: Vec<DefaultNla>,
}

impl NetlinkSerializable for Generic {
    fn message_type(&self) -> u16 {
        self.family
    }

    fn buffer_len(&self) -> usize {
        HEADER_LEN + self.attributes.as_slice().buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let (header, attributes) = buffer.split_at_mut(HEADER_LEN);
        header.copy_from_slice(&[self.command, 1, 0, 0]);
        self.attributes.as_slice().emit(attributes);
    }
}

impl NetlinkDeserializable for Generic {
    type Error = DecodeError;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Generic, DecodeError> {
        let too_short = || DecodeError::from("a generic message without a header");
        let ([command, ..], attributes) = payload
            .split_first_chunk::<HEADER_LEN>()
            .ok_or_else(too_short)?;
        let attributes = NlasIterator::new(attributes);
        Ok(Generic {
            family: header.message_type,
            command: *command,
            attributes: attributes
                .map(|attribute| DefaultNla::parse(&attribute?))
                .collect::<Result<_, _>>()?,
        })
    }
}
