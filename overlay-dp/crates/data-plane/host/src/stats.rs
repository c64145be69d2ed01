//! The kernel's traffic counters of interfaces.

use std::collections::HashMap;

use futures_util::TryStreamExt;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage, Stats64};

use crate::error::unless_errnos;
use crate::link::LinkInfo;
use crate::{Netlink, Result};

/// An interface's counters. A super-packet counts as one packet. Whether the bytes include Ethernet
/// headers depends on the driver: a veth counts them for received frames, and for sent frames
/// unless its peer runs XDP.
pub type LinkStats = Stats64;

impl Netlink {
    /// The counters of the peers of those veths that `wanted` accepts, by the index of the near end.
    ///
    /// Reads the peers because frames delivered by `bpf_redirect_peer` bypass the near ends. It
    /// asks for them by index and namespace ID, so it need not enter their namespaces or know their
    /// names. Interfaces that have disappeared meanwhile are left out.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn peer_traffic(
        &self,
        wanted: impl Fn(&LinkInfo) -> bool,
    ) -> Result<HashMap<u32, LinkStats>> {
        let mut counters = HashMap::new();
        let mut links = self.links().await?;
        links.retain(|link| link.kind == "veth" && wanted(link));
        for near in links {
            if let Some(peer) = near.peer_index
                && let Some(traffic) = self.traffic_of(peer, near.link_netnsid).await?
            {
                counters.insert(near.index, traffic);
            }
        }
        Ok(counters)
    }

    /// The counters of one interface, in this namespace or in the one with ID `netnsid`.
    async fn traffic_of(&self, index: u32, netnsid: Option<i32>) -> Result<Option<LinkStats>> {
        let mut request = self.handle.link().dump().match_ifindex(index);
        if let Some(id) = netnsid {
            let attributes = &mut request.message_mut().attributes;
            attributes.push(LinkAttribute::IfNetNsId(id));
        }
        let answer: std::result::Result<Vec<LinkMessage>, _> =
            request.execute().try_collect().await;
        // The interface or its namespace is gone.
        let gone = [libc::ENODEV, libc::EINVAL, libc::ENXIO];
        let messages = unless_errnos(answer, &gone, "read an interface's counters")?;
        Ok(messages.unwrap_or_default().first().and_then(counters))
    }
}

fn counters(message: &LinkMessage) -> Option<LinkStats> {
    find_attribute!(message.attributes, LinkAttribute::Stats64(stats) => *stats)
}
