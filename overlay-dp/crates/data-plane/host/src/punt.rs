//! The punt pair: a veth pair on the host that carries frames between the data path and the agent.

use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::link::{birth_mark, check_ifname};
use crate::{Error, LinkInfo, Netlink, Result, sysctl};

/// The two ends of a veth pair on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PuntPair {
    /// Interface index of the `near` end.
    pub near_ifindex: u32,
    /// Interface index of the `far` end.
    pub far_ifindex: u32,
}

impl Netlink {
    /// Ensures that the host has a veth pair `near` and `far` with `owner`'s mark, both ends up,
    /// without IPv6 and with this MTU (in bytes). An existing pair of the same owner is kept, with
    /// its programs and its number of queues. Veths of the same owner that are not a pair are
    /// replaced.
    ///
    /// # Errors
    /// Returns an error if a name is invalid, or belongs to an interface that is not a veth or
    /// lacks the owner's mark. That interface stays.
    pub async fn create_punt_pair(
        &self,
        near: &str,
        far: &str,
        mtu: u32,
        queues: u32,
        owner: &str,
    ) -> Result<PuntPair> {
        check_ifname(near)?;
        check_ifname(far)?;
        let pair = match self.punt_pair(near, far, owner).await? {
            Some(pair) => {
                self.set_mtu(near, mtu).await?;
                self.set_mtu(far, mtu).await?;
                pair
            }
            None => {
                self.add_punt_pair(near, far, mtu, queues, owner).await?;
                let made = self.punt_pair(near, far, owner).await?;
                made.ok_or_else(|| Error::no_interface(near))?
            }
        };
        for name in [near, far] {
            sysctl::disable_ipv6(name)?;
            self.set_up(name).await?;
        }
        Ok(pair)
    }

    /// Finds the pair. If the ends are not a complete, marked pair, deletes what there is of them,
    /// but only after checking that none is someone else's.
    async fn punt_pair(&self, near: &str, far: &str, owner: &str) -> Result<Option<PuntPair>> {
        let links = [self.link(near).await?, self.link(far).await?];
        let ours = |link: &LinkInfo| link.kind == "veth" && link.is_owned_by(owner);
        if let Some(other) = links.iter().flatten().find(|link| !ours(link)) {
            return Err(Error::NotOurs {
                name: other.name.clone(),
                alias: other.alias.clone(),
            });
        }
        if let [Some(a), Some(b)] = &links
            && are_peers(a, b)
            && are_peers(b, a)
            && [a, b].iter().all(|link| link.is_marked_by(owner))
        {
            return Ok(Some(PuntPair {
                near_ifindex: a.index,
                far_ifindex: b.index,
            }));
        }
        for link in links.iter().flatten() {
            self.delete_index(link).await?;
        }
        Ok(None)
    }

    async fn add_punt_pair(
        &self,
        near: &str,
        far: &str,
        mtu: u32,
        queues: u32,
        owner: &str,
    ) -> Result<()> {
        let attributes = [
            LinkAttribute::Group(birth_mark(owner)),
            LinkAttribute::NumTxQueues(queues),
            LinkAttribute::NumRxQueues(queues),
        ];
        let mut peer = LinkMessageBuilder::<LinkUnspec>::new().name(far).mtu(mtu);
        let mut message = LinkVeth::new(near, far).mtu(mtu);
        for attribute in attributes {
            peer = peer.append_attribute(attribute.clone());
            message = message.append_attribute(attribute);
        }
        let message = message
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())]))
            .build();
        let doing = format!("create the veth pair {near} and {far}");
        if !self.add_link(message, doing).await? {
            return Err(Error::TakenOnHost(near.to_owned()));
        }
        for name in [near, far] {
            if let Err(error) = self.mark(name, owner).await {
                // Without the mark, the next call would take the pair for someone else's.
                if let Err(e) = self.delete_link(near).await {
                    tracing::warn!("undoing the veth pair {near} and {far}: {e}");
                }
                return Err(error);
            }
        }
        Ok(())
    }
}

fn are_peers(a: &LinkInfo, b: &LinkInfo) -> bool {
    a.kind == "veth" && a.link_netnsid.is_none() && a.peer_index == Some(b.index)
}
