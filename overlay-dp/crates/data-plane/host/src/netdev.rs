//! XDP features of drivers, as reported by the kernel's generic netlink family `netdev` (Linux 6.3
//! and later).

use std::io;

use libc::NETLINK_GENERIC;
use rtnetlink::packet_core::{DefaultNla, NLM_F_ACK, Nla as _};

use crate::Error;
use crate::raw_netlink::{attribute, exchange};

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
    let name = DefaultNla::new(CTRL_ATTR_FAMILY_NAME, b"netdev\0".to_vec());
    let family = match request(CONTROLLER, CTRL_CMD_GETFAMILY, name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        family => number(&family?, CTRL_ATTR_FAMILY_ID)?,
    };
    let family = u16::try_from(family).map_err(io::Error::other)?;
    let device = DefaultNla::new(NETDEV_A_DEV_IFINDEX, ifindex.to_ne_bytes().to_vec());
    let device = request(family, NETDEV_CMD_DEV_GET, device)?;
    let features = number(&device, NETDEV_A_DEV_XDP_FEATURES)?;
    Ok(Some(XdpFeatures {
        redirect: features & NETDEV_XDP_ACT_REDIRECT != 0,
        ndo_xmit: features & NETDEV_XDP_ACT_NDO_XMIT != 0,
    }))
}

/// Sends a request, and returns the attributes of the reply.
fn request(family: u16, command: u8, argument: DefaultNla) -> io::Result<Vec<u8>> {
    let mut payload = vec![command, 1, 0, 0];
    argument.emit(&mut payload).map_err(io::Error::other)?;
    let mut attributes = Vec::new();
    exchange(NETLINK_GENERIC, family, NLM_F_ACK, &payload, |reply| {
        attributes = reply.get(HEADER_LEN..).unwrap_or_default().to_vec();
        Ok(())
    })?;
    Ok(attributes)
}

/// The value of an unsigned attribute of any width.
fn number(attributes: &[u8], kind: u16) -> io::Result<u64> {
    let missing = || io::Error::other(format!("the answer lacks attribute {kind}"));
    match *attribute(attributes, kind).ok_or_else(missing)? {
        [a, b] => Ok(u16::from_ne_bytes([a, b]).into()),
        [a, b, c, d] => Ok(u32::from_ne_bytes([a, b, c, d]).into()),
        [a, b, c, d, e, f, g, h] => Ok(u64::from_ne_bytes([a, b, c, d, e, f, g, h])),
        _ => Err(io::Error::other(format!(
            "attribute {kind} is not a number"
        ))),
    }
}
