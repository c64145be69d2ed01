//! A network namespace whose only link leads to this process. It lends the kernel's TCP to packets
//! that never enter the host's own stack, and ends with the last socket in it.

use std::io;
use std::net::Ipv4Addr;

use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, NeighbourMessageBuilder};

use crate::{Error, Netlink, Netns, Result};

/// The interface of the namespace's stack.
const STACK: &str = "stack";
/// Its peer, which has no address.
const TAP: &str = "tap";
/// The next hop of all that the stack sends. No interface has these addresses, so only a packet
/// socket gets those frames.
const NEXT_HOP: (Ipv4Addr, [u8; 6]) = (Ipv4Addr::new(192, 0, 2, 2), [2, 0, 0, 0, 0, 2]);

/// The addresses of a private stack.
#[derive(Debug)]
pub struct PrivateStack;

impl PrivateStack {
    /// The stack's IP address. Its peers may have any address outside 192.0.2.0/30.
    pub const IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    /// The destination of frames to the stack.
    pub const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

    /// Creates a namespace, and runs `open` in it. That gets the ifindex on which a packet socket
    /// exchanges frames with the stack: no GSO packets, and their checksums may be missing. Blocks.
    ///
    /// # Errors
    /// Fails without CAP_SYS_ADMIN, at the limit for namespaces, or if `open` does.
    pub fn create<T: Send>(open: impl FnOnce(u32) -> io::Result<T> + Send) -> io::Result<T> {
        Netns::run_in_empty(|| {
            let tap = Netlink::block_on(async |stack| stack.link_private_stack().await);
            open(tap.map_err(io::Error::other)?)
        })?
    }
}

impl Netlink {
    async fn link_private_stack(&self) -> Result<u32> {
        let failed = |error| Error::netlink("set up a private network namespace", error);
        let peer = LinkMessageBuilder::<LinkUnspec>::new().name(TAP);
        let pair = LinkVeth::new(STACK, TAP)
            .address(PrivateStack::MAC.to_vec())
            .append_attribute(LinkAttribute::GsoMaxSegs(1))
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())]));
        let added = self.handle.link().add(pair.build()).execute();
        added.await.map_err(failed)?;
        let stack = self.start_link(STACK).await?;
        let tap = self.start_link(TAP).await?;
        let (ip, mac) = NEXT_HOP;
        self.add_address(stack, PrivateStack::IP.into(), 30).await?;
        let neighbour = NeighbourMessageBuilder::new().ifindex(stack);
        let neighbour = neighbour.destination(ip.into()).link_layer_address(&mac);
        let added = self.handle.neighbour().add(neighbour.build()).execute();
        added.await.map_err(failed)?;
        self.add_default_route(stack, ip.into()).await?;
        Ok(tap)
    }

    /// Sets a link up, and returns its ifindex.
    pub(crate) async fn start_link(&self, name: &str) -> Result<u32> {
        self.set_up(name).await?;
        let link = self.link(name).await?;
        Ok(link.ok_or_else(|| Error::no_interface(name))?.index)
    }
}
