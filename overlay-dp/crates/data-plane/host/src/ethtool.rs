//! The `SIOCETHTOOL` ioctl.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// `ETHTOOL_GDRVINFO` of linux/ethtool.h.
const GDRVINFO: u32 = 0x3;

/// `struct ethtool_value` of linux/ethtool.h.
#[repr(C)]
struct Value {
    cmd: u32,
    data: u32,
}

/// `struct ethtool_drvinfo` of linux/ethtool.h.
#[derive(Default)]
#[repr(C)]
struct DriverInfo {
    cmd: u32,
    driver: [u8; 32],
    version: [u8; 32],
    fw_version: [u8; 32],
    bus_info: [u8; 32],
    erom_version: [u8; 32],
    reserved: [u8; 12],
    counts: [u32; 5],
}

/// `ETHTOOL_GSTRINGS`, `ETHTOOL_SFEATURES` and `ETH_SS_FEATURES` of linux/ethtool.h.
const GSTRINGS: u32 = 0x1b;
const SFEATURES: u32 = 0x3b;
const SS_FEATURES: u32 = 4;
/// Room for blocks of 32 features. Linux has two.
const MAX_BLOCKS: usize = 8;

/// `struct ethtool_gstrings` of linux/ethtool.h.
#[repr(C)]
struct FeatureNames {
    cmd: u32,
    set: u32,
    len: u32,
    names: [[u8; 32]; 32 * MAX_BLOCKS],
}

/// `struct ethtool_sfeatures` of linux/ethtool.h. Each block is a mask and the new values.
#[repr(C)]
struct FeatureChange {
    cmd: u32,
    size: u32,
    blocks: [[u32; 2]; MAX_BLOCKS],
}

/// `ETHTOOL_GCHANNELS` and `ETHTOOL_SCHANNELS` of linux/ethtool.h.
const GCHANNELS: u32 = 0x3c;
const SCHANNELS: u32 = 0x3d;

/// `struct ethtool_channels` of linux/ethtool.h.
#[derive(Default)]
#[repr(C)]
pub(crate) struct Channels {
    cmd: u32,
    pub max_rx: u32,
    pub max_tx: u32,
    max_others: [u32; 2],
    pub rx: u32,
    pub tx: u32,
    others: [u32; 2],
}

const _: () = assert!(size_of::<Channels>() == 36);
const _: () = assert!(size_of::<Value>() == 8);
const _: () = assert!(size_of::<DriverInfo>() == 196);

/// A request structure for the commands that this module uses. The kernel fills it in completely.
///
/// # Safety
/// Must be `repr(C)`, at least as large as the kernel's structure for those commands, and valid
/// for every bit pattern.
unsafe trait Request {}

// SAFETY: `repr(C)` with two u32, the layout of `struct ethtool_value` (asserted to be 8 bytes);
// every bit pattern is a valid u32.
unsafe impl Request for Value {}
// SAFETY: `repr(C)` with the fields of `struct ethtool_drvinfo` in order, byte arrays and u32
// only, so without padding (asserted to be 196 bytes) and valid for every bit pattern.
unsafe impl Request for DriverInfo {}
// SAFETY: `repr(C)` with numbers only. `turn_off` checks that the kernel's features fit.
unsafe impl Request for FeatureNames {}
// SAFETY: as for `FeatureNames`.
unsafe impl Request for FeatureChange {}
// SAFETY: `repr(C)` with the nine u32 of `struct ethtool_channels`.
unsafe impl Request for Channels {}

/// Changes the numbers of an interface's queues, and returns them.
pub(crate) fn change_channels(
    ifname: &str,
    change: impl FnOnce(&mut Channels),
) -> io::Result<Channels> {
    let mut channels = Channels {
        cmd: GCHANNELS,
        ..Channels::default()
    };
    call(ifname, &mut channels)?;
    channels.cmd = SCHANNELS;
    change(&mut channels);
    call(ifname, &mut channels).map(|()| channels)
}

/// Turns off the features whose names begin with `prefix`.
pub(crate) fn turn_off(ifname: &str, prefix: &str) -> io::Result<()> {
    let size = value(ifname, ValueCommand::CountFeatureBlocks, 0)?;
    if size as usize > MAX_BLOCKS {
        return Err(io::Error::from_raw_os_error(libc::E2BIG));
    }
    let mut all = FeatureNames {
        cmd: GSTRINGS,
        set: SS_FEATURES,
        len: 0,
        names: [[0; 32]; _],
    };
    call(ifname, &mut all)?;
    let mut change = FeatureChange {
        cmd: SFEATURES,
        size,
        blocks: [[0; 2]; _],
    };
    for (bit, name) in all.names.iter().enumerate() {
        change.blocks[bit / 32][0] |= u32::from(name.starts_with(prefix.as_bytes())) << (bit % 32);
    }
    call(ifname, &mut change)
}

/// Runs a command whose argument and result are a single u32, and returns the result.
///
/// The enum keeps callers from passing a command with a larger structure.
pub(crate) fn value(ifname: &str, command: ValueCommand, data: u32) -> io::Result<u32> {
    let mut value = Value {
        cmd: command as u32,
        data,
    };
    call(ifname, &mut value)?;
    Ok(value.data)
}

/// Commands of linux/ethtool.h that use `struct ethtool_value`.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum ValueCommand {
    GetLink = 0xa,
    GetTxChecksum = 0x16,
    SetTxChecksum = 0x17,
    GetTso = 0x1e,
    SetTso = 0x1f,
    GetFlags = 0x25,
    SetFlags = 0x26,
    GetGro = 0x2b,
    SetGro = 0x2c,
    /// `ETHTOOL_GFEATURES`. With the argument 0, the kernel writes no blocks, and only returns their number.
    CountFeatureBlocks = 0x3a,
}

/// An interface's driver. Fields that the driver doesn't report are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Driver {
    /// Driver name, such as `"veth"` or `"ixgbe"`.
    pub name: String,
    /// Driver version. For most drivers that come with the kernel, it is the kernel's.
    pub version: String,
    /// Firmware version of the network card.
    pub firmware: String,
    /// Bus address of the network card, such as `"0000:00:03.0"`.
    pub bus: String,
}

/// Queries an interface's driver.
pub(crate) fn driver(ifname: &str) -> io::Result<Driver> {
    let mut info = DriverInfo {
        cmd: GDRVINFO,
        ..DriverInfo::default()
    };
    call(ifname, &mut info)?;
    Ok(Driver {
        name: text(&info.driver),
        version: text(&info.version),
        firmware: text(&info.fw_version),
        bus: text(&info.bus_info),
    })
}

/// The text before the first NUL.
fn text(field: &[u8; 32]) -> String {
    let text = field.split(|&b| b == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text).into_owned()
}

fn call<R: Request>(ifname: &str, request: &mut R) -> io::Result<()> {
    let mut name = [0 as libc::c_char; libc::IFNAMSIZ];
    if ifname.len() >= name.len() || ifname.contains('\0') {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    for (to, from) in name.iter_mut().zip(ifname.bytes()) {
        *to = from as libc::c_char;
    }
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    let mut ifreq = libc::ifreq {
        ifr_name: name,
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_data: std::ptr::from_mut(request).cast(),
        },
    };
    // SAFETY: SIOCETHTOOL takes a pointer to an ifreq, which `ifreq` is, alive on this stack frame
    // for the whole call; its name is NUL-terminated, being shorter than the zeroed array. The
    // kernel reads the command from `ifru_data` and reads and writes the structure that belongs to
    // it, which is no larger than `R` by the contract of `Request`; `request` is exclusively
    // borrowed for the call, and every value that the kernel may write is a valid `R`.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &mut ifreq) };
    if done < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
