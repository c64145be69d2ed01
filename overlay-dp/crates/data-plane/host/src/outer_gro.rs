//! An idle vxlan device, needed for its socket on the tunnel port.
//!
//! The kernel merges TCP segments inside tunnel packets (GRO) only if one of its own tunnel devices
//! has announced what the packets contain. Our programs take all of them before the device could,
//! but thanks to it they get one super-packet for many segments. The device also occupies the port,
//! so that packets which aren't ours don't end up at another tunnel or program.
//!
//! Packets that arrive on an interface without our programs, or for another address of the host, do
//! reach the device. It has no VNI (`vnifilter`) and drops them. Otherwise, anyone who can reach
//! the port could put frames into the host's own stack.
//!
//! Only for the host's IPsec does the device carry packets: see [`Netlink::open_outer_gro`].

use futures_util::TryStreamExt;
use rtnetlink::LinkVxlan;
use rtnetlink::packet_route::link::{
    InfoData, InfoVxlan, LinkAttribute, LinkInfo as InfoAttribute, LinkMessage,
};

use crate::error::unless_errnos;
use crate::link::birth_mark;
use crate::{Error, LinkInfo, Netlink, Result, sysctl};

/// Prefix of the device's name; the port follows.
const PREFIX: &str = "ovl-gro-";

/// The name of the device for this UDP port.
pub fn name(port: u16) -> String {
    format!("{PREFIX}{port}")
}

impl Netlink {
    /// Finds a vxlan device that is up here on a UDP port. A device that was created here and then
    /// moved to another namespace still occupies its port here, but is not found.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn vxlan_on(&self, port: u16) -> Result<Option<String>> {
        let links = self.link_messages().await?;
        let on_port = links.iter().filter(|link| vxlan_port(link) == Some(port));
        let mut on_port = on_port.filter_map(LinkInfo::from_message);
        Ok(on_port.find(|link| link.up).map(|link| link.name))
    }

    /// Ensures that there is such a device on a UDP port, and none of the same owner on other ports.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses: [`Error::errno`] is `EADDRINUSE` if the port is
    /// taken, and `EOPNOTSUPP` if the kernel has no vxlan support.
    pub async fn create_outer_gro(&self, port: u16, owner: &str) -> Result<()> {
        let name = name(port);
        for link in self.links_owned_by(owner).await? {
            if link.name.starts_with(PREFIX) && !(link.name == name && link.up) {
                self.delete_owned(&link.name, owner).await?;
            }
        }
        if let Some(link) = self.link(&name).await? {
            return match link.is_marked_by(owner) {
                true => Ok(()),
                false => Err(Error::NotOurs {
                    name,
                    alias: link.alias,
                }),
            };
        }
        self.add_outer_gro(port, owner, false).await
    }

    /// Replaces the device with one that accepts every VNI, or with an idle one, unless it is of that
    /// kind. Returns an open device, which is down if it is new: attach a program that takes all of
    /// its frames before you bring it up.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn open_outer_gro(
        &self,
        port: u16,
        owner: &str,
        is_open: bool,
    ) -> Result<Option<LinkInfo>> {
        let name = name(port);
        let request = self.handle.link().dump().match_name(name.clone());
        let found = Box::pin(request.execute()).try_next().await;
        let link = unless_errnos(found, &[libc::ENODEV], format!("look for {name}"))?.flatten();
        let info = link.as_ref().and_then(vxlan_info);
        let was_open = info.is_some_and(|info| !info.contains(&InfoVxlan::VniFilter(true)));
        if was_open != is_open {
            self.delete_owned(&name, owner).await?;
            self.add_outer_gro(port, owner, is_open).await?;
            self.give_headroom(&name, owner).await;
        }
        Ok(self
            .link(&name)
            .await?
            .filter(|link| is_open && link.is_owned_by(owner)))
    }

    async fn add_outer_gro(&self, port: u16, owner: &str, is_open: bool) -> Result<()> {
        let name = name(port);
        let message = LinkVxlan::new(&name, 0)
            .collect_metadata(true)
            .vnifilter(!is_open)
            .udp_zero_csum6_rx(is_open)
            .learning(false)
            .port(port)
            .link_group(birth_mark(owner))
            .build();
        if !self.add_link(message, format!("create {name}")).await? {
            return Err(Error::TakenOnHost(name));
        }
        let finish = async {
            self.mark(&name, owner).await?;
            sysctl::disable_ipv6(&name)?;
            if !is_open {
                // This opens its socket.
                self.set_up(&name).await?;
            }
            Ok(())
        };
        let done = finish.await;
        if done.is_err()
            && let Err(e) = self.delete_link(&name).await
        {
            tracing::warn!("undoing {name}: {e}");
        }
        done
    }
}

fn vxlan_info(link: &LinkMessage) -> Option<&Vec<InfoVxlan>> {
    let infos = find_attribute!(link.attributes, LinkAttribute::LinkInfo(infos) => infos)?;
    find_attribute!(infos, InfoAttribute::Data(InfoData::Vxlan(vxlan)) => vxlan)
}

fn vxlan_port(link: &LinkMessage) -> Option<u16> {
    find_attribute!(vxlan_info(link)?, InfoVxlan::Port(port) => *port)
}
