//! A virtual NIC that checks what the kernel hands to it. The unsafe code is for ioctls.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;

use crate::ns::Ns;

/// The length of `struct virtio_net_hdr_v1_hash_tunnel`.
const HEADER: usize = 24;
/// Its GSO types for UDP tunnels over IPv4 and IPv6.
const GSO_TUNNEL: u8 = 0x60;
/// `TUN_F_*`: checksums and TSO; and all offloads, with those for UDP tunnels from Linux 6.17 on.
const PLAIN_OFFLOADS: libc::c_ulong = 0x0f;
const ALL_OFFLOADS: libc::c_ulong = 0x1ef;

/// Two TAP devices that pass frames to each other with their offloads, until they are deleted.
pub struct TapCable {
    /// Whether the kernel's TAP devices segment tunnel packets.
    pub offloads_tunnels: bool,
    mislabelled: Arc<AtomicUsize>,
}

impl TapCable {
    /// Creates a device with the given name in each namespace.
    ///
    /// # Errors
    /// Fails if a name is taken.
    pub fn connect(ends: [(&Ns, &str); 2]) -> Result<TapCable> {
        let [first, second] = ends.map(|(ns, name)| ns.within(|| Ok(open(name)?)));
        let ((first, offloads_tunnels), (second, _)) = (first?, second?);
        let mislabelled = Arc::new(AtomicUsize::new(0));
        for (mut from, mut to) in [(first.try_clone()?, second.try_clone()?), (second, first)] {
            let mislabelled = Arc::clone(&mislabelled);
            std::thread::spawn(move || {
                let mut room = vec![0; 1 << 17];
                while let Ok(len) = from.read(&mut room) {
                    let is_ipv4 = room[HEADER + 12] == 8;
                    let protocol = room[HEADER + if is_ipv4 { 23 } else { 20 }];
                    if room[1] & GSO_TUNNEL != 0 && i32::from(protocol) != libc::IPPROTO_UDP {
                        mislabelled.fetch_add(1, Ordering::Relaxed);
                    }
                    // The other end may be down.
                    let _ = to.write(&room[..len]);
                }
            });
        }
        Ok(TapCable {
            offloads_tunnels,
            mislabelled,
        })
    }

    /// How many packets had a tunnel's GSO type without being UDP.
    pub fn mislabelled(&self) -> usize {
        self.mislabelled.load(Ordering::Relaxed)
    }
}

/// Returns a new device, and whether it has the offloads for tunnels.
fn open(name: &str) -> io::Result<(File, bool)> {
    let file = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")?;
    let (fd, header) = (file.as_raw_fd(), HEADER as libc::c_int);
    // SAFETY: zeros are a valid `ifreq`. Each ioctl gets the argument that linux/if_tun.h asks for, which outlives it.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request
            .ifr_name
            .iter_mut()
            .zip(name.bytes())
            .for_each(|(to, from)| *to = from as libc::c_char);
        request.ifr_ifru.ifru_flags =
            (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
        if libc::ioctl(fd, libc::TUNSETIFF, &raw mut request) < 0
            || libc::ioctl(fd, libc::TUNSETVNETHDRSZ, &raw const header) < 0
            || libc::ioctl(fd, libc::TUNSETOFFLOAD, PLAIN_OFFLOADS) < 0
        {
            return Err(io::Error::last_os_error());
        }
        Ok((
            file,
            libc::ioctl(fd, libc::TUNSETOFFLOAD, ALL_OFFLOADS) == 0,
        ))
    }
}
