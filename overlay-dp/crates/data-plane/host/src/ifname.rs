//! Interface names by index. This is far cheaper than a netlink dump of all links.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

use crate::{Error, Result};

/// Looks up names in the namespace of the thread that has created it, each only once.
#[derive(Debug)]
pub struct InterfaceNames {
    socket: OwnedFd,
    known: HashMap<u32, Option<String>>,
}

impl InterfaceNames {
    /// Opens the socket for the lookups.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn new() -> Result<InterfaceNames> {
        let (family, flags) = (AddressFamily::UNIX, SocketFlags::CLOEXEC);
        let socket = socket_with(family, SocketType::DGRAM, flags, None);
        Ok(InterfaceNames {
            socket: socket.map_err(|e| Error::kernel("open a socket", e))?,
            known: HashMap::new(),
        })
    }

    /// The name of the interface with an index, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn get(&mut self, index: u32) -> Result<Option<&str>> {
        let name = match self.known.entry(index) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(look_up(&self.socket, index)?),
        };
        Ok(name.as_deref())
    }

    /// Same as [`InterfaceNames::get`], but asks the kernel each time and remembers nothing.
    pub(crate) fn current(&self, index: u32) -> Result<Option<String>> {
        look_up(&self.socket, index)
    }
}

fn look_up(socket: &OwnedFd, index: u32) -> Result<Option<String>> {
    match netdevice::index_to_name(socket, index) {
        Ok(name) => Ok(Some(name)),
        Err(Errno::NODEV) => Ok(None),
        Err(error) => Err(Error::kernel("look up an interface's name", error)),
    }
}

/// The name of the interface with an index, unless it is gone or the kernel can't be asked.
pub fn name_of(ifindex: u32) -> Option<String> {
    ask_name(ifindex).ok()?
}

/// Whether the kernel says that no interface has both this index and this name. A process that is
/// out of file descriptors must not take all of its interfaces for gone.
pub fn is_gone(ifindex: u32, name: &str) -> bool {
    ask_name(ifindex).is_ok_and(|found| found.as_deref() != Some(name))
}

fn ask_name(ifindex: u32) -> Result<Option<String>> {
    InterfaceNames::new()?.current(ifindex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_gone_if_its_index_is_unused_or_another_ones() {
        assert!(!is_gone(1, "lo"));
        assert!(is_gone(1, "ovp-1") && is_gone(i32::MAX as u32, "lo"));
    }
}
