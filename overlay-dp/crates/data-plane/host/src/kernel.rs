//! The running kernel's version, and what depends on it.

use std::io;

use crate::{Error, Result};

/// The first kernel whose `virtio_net_hdr` knows super-packets of UDP.
const UDP_SUPER_PACKETS: (u32, u32) = (6, 2);
/// The first kernel that is known to have `BPF_F_ADJ_ROOM_DECAP_L4_UDP`.
const DECAP_L4_UDP: (u32, u32) = (7, 3);

/// The running kernel's release, such as `"6.12.9-amd64"`.
pub fn release() -> String {
    let uname = rustix::system::uname();
    uname.release().to_string_lossy().into_owned()
}

/// The running kernel's major and minor version.
///
/// # Errors
/// Returns an error if the release doesn't start with these two numbers.
pub fn kernel_release() -> Result<(u32, u32)> {
    let release = release();
    parse(&release).ok_or_else(|| {
        Error::kernel(
            format!("understand the kernel version '{release}'"),
            io::Error::from(io::ErrorKind::InvalidData),
        )
    })
}

/// Whether packet sockets exchange super-packets of UDP with the kernel, and not only of TCP.
/// Trying it would send a packet. A kernel with a backport merely takes the slower way.
///
/// # Errors
/// Same as [`kernel_release`].
pub fn has_udp_super_packets() -> Result<bool> {
    Ok(kernel_release()? >= UDP_SUPER_PACKETS)
}

/// Whether eBPF programs can clear a packet's tunnel GSO type. A kernel with a backport merely takes a detour.
///
/// # Errors
/// Same as [`kernel_release`].
pub fn can_clear_tunnel_gso() -> Result<bool> {
    Ok(kernel_release()? >= DECAP_L4_UDP)
}

/// Whether an interface with this MTU can have IPv6. The kernel may have been booted without it, and
/// removes it below an MTU of 1280 (RFC 8200 section 5).
///
/// # Errors
/// Returns an error if the kernel's settings can't be read.
pub fn supports_ipv6(mtu: u32) -> Result<bool> {
    const SETTINGS: &str = "/proc/sys/net/ipv6/conf";
    let exists = std::fs::exists(SETTINGS);
    Ok(exists.map_err(|error| Error::kernel(format!("read {SETTINGS}"), error))? && mtu >= 1280)
}

fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_parsed() {
        assert_eq!(parse("6.18.44-fc-v595"), Some((6, 18)));
        assert_eq!(parse("6.1-rc3"), Some((6, 1)));
        assert_eq!(parse("linux"), None);
    }
}
