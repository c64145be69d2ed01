//! A vxlan device that clears the tunnel's GSO type for the programs: see `overlay-ebpf/src/stages/unwrap.rs`.
//!
//! Its socket is in a private network namespace, which only a veth leads to. So neither the host's firewall nor the
//! underlay has a part in it. Both interfaces end with that namespace.

use std::fs::File;
use std::os::fd::{AsRawFd as _, RawFd};

use overlay_common::unwrap::{IPV4, IPV6, PORT};
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan};

use crate::ethtool::{self, ValueCommand};
use crate::link::birth_mark;
use crate::offload::{self, Offload};
use crate::{Error, Netlink, Netns, Result, sysctl};

/// The veth's end in the private namespace.
const PEER: &str = "host";

/// The private namespace, and its interfaces on the host. Dropping this removes them soon after.
#[derive(Debug)]
pub struct Unwrapper {
    /// The ifindex of [`Unwrapper::LINK`].
    pub link: u32,
    /// The ifindex of [`Unwrapper::DEVICE`].
    pub device: u32,
    /// Whether the namespace accepts IPv6.
    pub has_ipv6: bool,
    _netns: File,
}

impl Unwrapper {
    /// The veth that leads to the device's socket.
    pub const LINK: &str = "ovl-unwrap";
    /// The vxlan device.
    pub const DEVICE: &str = "ovl-unwrapped";

    /// Creates the namespace, and replaces the interfaces of `owner`'s earlier one. Blocks.
    ///
    /// # Errors
    /// Fails if the kernel has no vxlan, at the limit for namespaces, or if another interface has one of the names.
    pub fn create(owner: &str) -> Result<Unwrapper> {
        let names = [Unwrapper::LINK, Unwrapper::DEVICE];
        Netlink::block_on(async |host| {
            for name in names {
                host.delete_owned(name, owner).await?;
            }
            let outside = own_netns()?;
            let inside = Netns::run_in_empty(|| {
                let has_ipv6 = Netlink::block_on(async |private| {
                    private.add_unwrapper(outside.as_raw_fd(), owner).await
                })?;
                Ok((own_netns()?, has_ipv6))
            });
            let (netns, has_ipv6) =
                inside.map_err(|error| Error::kernel("create a network namespace", error))??;
            for name in names {
                host.mark(name, owner).await?;
                sysctl::disable_ipv6(name)?;
            }
            // GRO would hold frames back, and could change their order.
            offload::set(Unwrapper::DEVICE, Offload::Gro, false)?;
            Ok(Unwrapper {
                link: host.start_link(Unwrapper::LINK).await?,
                device: host.start_link(Unwrapper::DEVICE).await?,
                has_ipv6,
                _netns: netns,
            })
        })
    }

    /// Whether both interfaces are there, and up.
    pub fn is_up() -> bool {
        let has_link = |name| matches!(ethtool::value(name, ValueCommand::GetLink, 0), Ok(1));
        has_link(Unwrapper::LINK) && has_link(Unwrapper::DEVICE)
    }
}

impl Netlink {
    /// Creates both interfaces from the private namespace. Returns whether that has IPv6.
    async fn add_unwrapper(&self, host: RawFd, owner: &str) -> Result<bool> {
        let group = birth_mark(owner);
        let link = LinkMessageBuilder::<LinkUnspec>::new()
            .name(Unwrapper::LINK)
            .setns_by_fd(host)
            .link_group(group);
        let pair = LinkVeth::new(PEER, Unwrapper::LINK)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(link.build())]));
        // With metadata, one device has a socket for each IP version.
        let device = LinkVxlan::new(Unwrapper::DEVICE, 0)
            .collect_metadata(true)
            .udp_zero_csum6_rx(true)
            .learning(false)
            .port(PORT)
            .setns_by_fd(host)
            .link_group(group);
        for (name, message) in [
            (Unwrapper::DEVICE, device.build()),
            (Unwrapper::LINK, pair.build()),
        ] {
            let added = self.handle.link().add(message).execute().await;
            added.map_err(|error| Error::netlink(format!("create {name}"), error))?;
        }
        let peer = self.start_link(PEER).await?;
        self.add_address(peer, IPV4.into(), 30).await?;
        let has_ipv6 = sysctl::prompt_ipv6(PEER, true)? && sysctl::prompt_ipv6("lo", true)?;
        if has_ipv6 {
            // On the veth, the address would only work once the kernel has noticed a carrier.
            let loopback = self.start_link("lo").await?;
            self.add_address(loopback, IPV6.into(), 128).await?;
        }
        Ok(has_ipv6)
    }
}

fn own_netns() -> Result<File> {
    File::open("/proc/thread-self/ns/net")
        .map_err(|error| Error::kernel("open the network namespace", error))
}
