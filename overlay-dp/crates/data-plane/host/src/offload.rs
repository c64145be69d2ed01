//! Offloads of an interface in the calling thread's namespace. For one in a container, call these
//! functions inside [`Netns::run`](crate::Netns::run).

use std::io;

use crate::ethtool::{self, Driver, ValueCommand};
use crate::{Error, Result};

/// An offload that can be turned on and off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offload {
    /// The sending interface computes checksums. When off, packets leave with complete checksums,
    /// as XDP redirects need. Turning this off also turns off segmentation offload.
    TxChecksum,
    /// The sending interface segments TCP super-packets. On a veth that has this off, GRO merges
    /// what its peer receives.
    TcpSegmentation,
    /// Received packets are merged before the stack sees them. On a veth, this also lets XDP
    /// redirect frames to its peer.
    Gro,
    /// VLAN tags of sent frames are kept beside the packet, not in it.
    TxVlan,
}

/// `ETH_FLAG_TXVLAN` of linux/ethtool.h.
const FLAG_TX_VLAN: u32 = 1 << 7;

impl Offload {
    /// What `ethtool -k` calls it.
    pub fn name(self) -> &'static str {
        match self {
            Offload::TxChecksum => "tx-checksumming",
            Offload::TcpSegmentation => "tcp-segmentation-offload",
            Offload::Gro => "generic-receive-offload",
            Offload::TxVlan => "tx-vlan-offload",
        }
    }

    fn read(self, ifname: &str) -> io::Result<bool> {
        let (command, mask) = match self {
            Offload::TxChecksum => (ValueCommand::GetTxChecksum, u32::MAX),
            Offload::TcpSegmentation => (ValueCommand::GetTso, u32::MAX),
            Offload::Gro => (ValueCommand::GetGro, u32::MAX),
            Offload::TxVlan => (ValueCommand::GetFlags, FLAG_TX_VLAN),
        };
        Ok(ethtool::value(ifname, command, 0)? & mask != 0)
    }

    fn write(self, ifname: &str, on: bool) -> io::Result<()> {
        let (command, data) = match self {
            Offload::TxChecksum => (ValueCommand::SetTxChecksum, on.into()),
            Offload::TcpSegmentation => (ValueCommand::SetTso, on.into()),
            Offload::Gro => (ValueCommand::SetGro, on.into()),
            Offload::TxVlan => (ValueCommand::SetFlags, flags(ifname, FLAG_TX_VLAN, on)?),
        };
        ethtool::value(ifname, command, data)?;
        Ok(())
    }
}

/// The current flags with `flag` changed: the kernel sets them all at once.
fn flags(ifname: &str, flag: u32, on: bool) -> io::Result<u32> {
    let now = ethtool::value(ifname, ValueCommand::GetFlags, 0)?;
    Ok(if on { now | flag } else { now & !flag })
}

/// Whether an offload is on.
///
/// # Errors
/// Returns an error if there is no such interface.
pub fn get(ifname: &str, offload: Offload) -> Result<bool> {
    offload
        .read(ifname)
        .map_err(|e| Error::kernel(format!("read {} of {ifname}", offload.name()), e))
}

/// Turns an offload on or off, and checks the result, because drivers may ignore the request.
///
/// # Errors
/// Returns [`Error::Offload`] if the driver refuses or ignores it, and another error if there is no
/// such interface.
pub fn set(ifname: &str, offload: Offload, on: bool) -> Result<()> {
    if get(ifname, offload)? == on {
        return Ok(());
    }
    let refused = || Error::Offload {
        name: ifname.to_owned(),
        what: offload.name(),
        on,
    };
    let written = offload.write(ifname, on);
    written.map_err(|error| match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) => refused(),
        _ => Error::kernel(format!("set {} of {ifname}", offload.name()), error),
    })?;
    if get(ifname, offload)? == on {
        Ok(())
    } else {
        Err(refused())
    }
}

/// Makes the kernel segment GSO packets that have a UDP tunnel's type before the interface sends them.
///
/// # Errors
/// Returns an error if there is no such interface.
pub fn turn_off_tunnel_segmentation(ifname: &str) -> Result<()> {
    ethtool::turn_off(ifname, "tx-udp_tnl-")
        .map_err(|e| Error::kernel(format!("turn off tx-udp_tnl-segmentation of {ifname}"), e))
}

/// Queries an interface's driver. All fields are empty if it reports none.
///
/// # Errors
/// Returns an error if there is no such interface.
pub fn driver(ifname: &str) -> Result<Driver> {
    match ethtool::driver(ifname) {
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Driver::default()),
        other => other.map_err(|e| Error::kernel(format!("read the driver of {ifname}"), e)),
    }
}
