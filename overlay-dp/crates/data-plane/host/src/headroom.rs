//! Headroom for outer headers in the frames that containers send.
//!
//! UDP reserves as much headroom as the interface asks for. A veth asks for none, so the kernel
//! would have to copy each datagram into a larger buffer to encapsulate it. Only a bridge can make
//! a veth ask for more: as much as the neediest of its ports, such as a vxlan device. So this
//! bridge holds the idle device of [`outer_gro`] and the host end of each container's veth. It is
//! never up, and so drops whatever the programs on those ports let pass.

use rtnetlink::{LinkBridge, LinkUnspec};

use crate::link::birth_mark;
use crate::{Error, Netlink, Result, outer_gro};

const NAME: &str = "ovl-room";

impl Netlink {
    /// Ensures that the bridge exists and contains the device of [`Netlink::create_outer_gro`] for
    /// this UDP port.
    ///
    /// # Errors
    /// Returns an error if the kernel has no bridge support, or if an interface of this name is not `owner`'s.
    pub async fn create_headroom(&self, port: u16, owner: &str) -> Result<()> {
        if self.link(NAME).await?.is_none() {
            let message = LinkBridge::new(NAME).link_group(birth_mark(owner)).build();
            let made = self.handle.link().add(message).execute().await;
            made.map_err(|e| Error::netlink(format!("create {NAME}"), e))?;
            self.mark(NAME, owner).await?;
        }
        match self.link(NAME).await? {
            Some(bridge) if bridge.is_owned_by(owner) => {
                self.join(bridge.index, &outer_gro::name(port)).await
            }
            other => Err(Error::NotOurs {
                name: NAME.to_owned(),
                alias: other.and_then(|bridge| bridge.alias),
            }),
        }
    }

    /// Makes a container's end leave headroom in what it sends, by adding the host end `ifname` to
    /// the bridge, if there is one. Failure is only logged: a bridge takes at most 1023 ports, and
    /// without headroom everything still works, with slightly slower UDP.
    pub async fn give_headroom(&self, ifname: &str, owner: &str) {
        let given = async {
            match self.link(NAME).await? {
                Some(bridge) if bridge.is_owned_by(owner) => self.join(bridge.index, ifname).await,
                _ => Ok(()),
            }
        };
        if let Err(error) = given.await {
            tracing::debug!(port = ifname, %error, "no headroom");
        }
    }

    async fn join(&self, bridge: u32, ifname: &str) -> Result<()> {
        let message = LinkUnspec::new_with_name(ifname).controller(bridge);
        self.change(message, format!("add {ifname} to {NAME}"))
            .await
    }
}
