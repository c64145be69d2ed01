//! Interfaces: lookup, deletion and simple changes.

use futures_util::TryStreamExt;
use overlay_core::fnv::fnv1a_32;
use overlay_core::model::MacAddr;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{
    LinkAttribute, LinkFlags, LinkInfo as InfoAttribute, LinkLayerType, LinkMessage, LinkXdp,
    XdpAttached,
};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use crate::dump::dump;
use crate::error::{ignore_errnos, unless_errnos};
use crate::{Error, Netlink, Netns, Result};

/// Interfaces deleted with one request. Anyone else who wants to change an interface has to wait
/// for it.
const DELETED_AT_ONCE: usize = 16;

/// An interface's properties at the time of the query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkInfo {
    /// Interface index, unique in its namespace.
    pub index: u32,
    /// Interface name, at most 15 bytes.
    pub name: String,
    /// MAC address; `None` if this is not an Ethernet interface.
    pub mac: Option<MacAddr>,
    /// What precedes the IP header.
    pub framing: Framing,
    /// In bytes, without the Ethernet header.
    pub mtu: u32,
    /// Administratively up (`IFF_UP`).
    pub up: bool,
    /// Has a carrier (`IFF_LOWER_UP`).
    pub carrier: bool,
    /// Such as `"veth"` or `"bridge"`; empty for a physical interface.
    pub kind: String,
    /// Free text set by an administrator or an agent (`IFLA_IFALIAS`). Our own interfaces have
    /// their agent's mark here.
    pub alias: Option<String>,
    /// Interface group (`IFLA_GROUP`), 0 by default.
    pub group: u32,
    /// For a veth, its peer's index in the peer's namespace. For a VLAN, the lower interface's index.
    pub peer_index: Option<u32>,
    /// ID of the peer's namespace, if that is another one.
    pub link_netnsid: Option<i32>,
    /// The index of the bridge or bond that it is a port of.
    pub master: Option<u32>,
    /// The attached XDP program, if any.
    pub xdp: Option<XdpAttachment>,
}

/// What precedes the IP header of an interface's packets, as tc programs see them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Framing {
    /// An Ethernet header.
    Ethernet,
    /// Nothing, on a line to a provider: PPP, or a modem in raw IP mode.
    Line,
    /// Nothing, in a tunnel such as TUN, WireGuard or IPIP.
    Tunnel,
    /// Anything else, which the programs can't handle.
    #[default]
    Other,
}

impl Framing {
    fn of(link: LinkLayerType) -> Framing {
        use LinkLayerType as Type;
        match link {
            Type::Ether => Framing::Ethernet,
            Type::Ppp | Type::Rawip => Framing::Line,
            Type::None | Type::Tunnel | Type::Tunnel6 | Type::Sit => Framing::Tunnel,
            _ => Framing::Other,
        }
    }
}

/// An XDP program on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XdpAttachment {
    /// The kernel's ID for the program; 0 if there are several.
    pub prog_id: u32,
    /// Where it runs.
    pub mode: XdpMode,
}

/// Where an XDP program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XdpMode {
    /// In the driver.
    Native,
    /// In the network stack, after the socket buffer is allocated.
    Generic,
    /// On the network card.
    Hardware,
    /// Several at once.
    Multiple,
}

impl LinkInfo {
    /// `None` if the message doesn't describe an interface.
    pub(crate) fn from_message(message: &LinkMessage) -> Option<LinkInfo> {
        // Bridges report their ports in messages of the same type.
        if message.header.interface_family == AddressFamily::Bridge {
            return None;
        }
        let flags = message.header.flags;
        let mut link = LinkInfo {
            index: message.header.index,
            framing: Framing::of(message.header.link_layer_type),
            up: flags.contains(LinkFlags::Up),
            carrier: flags.contains(LinkFlags::LowerUp),
            ..LinkInfo::default()
        };
        let ethernet = link.framing == Framing::Ethernet;
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias.clone()),
                LinkAttribute::Group(group) => link.group = *group,
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::Address(bytes) if ethernet => link.mac = mac(bytes),
                LinkAttribute::Link(index) => link.peer_index = Some(*index),
                LinkAttribute::LinkNetNsId(id) => link.link_netnsid = Some(*id),
                LinkAttribute::Controller(index) => link.master = Some(*index),
                LinkAttribute::Xdp(xdp) => link.xdp = xdp_attachment(xdp),
                LinkAttribute::LinkInfo(infos) => {
                    let kind = find_attribute!(infos, InfoAttribute::Kind(kind) => kind);
                    link.kind = kind.map(ToString::to_string).unwrap_or_default();
                }
                _ => {}
            }
        }
        (!link.name.is_empty()).then_some(link)
    }

    /// Whether it is a tunnel whose packets may be protected, so that they must not take another
    /// route. OpenVPN and ZeroTier also have such interfaces with Ethernet.
    pub fn is_vpn(&self) -> bool {
        self.framing == Framing::Tunnel || self.kind == "tun"
    }

    /// Whether the interface has the mark of the agent `owner`.
    pub fn is_owned_by(&self, owner: &str) -> bool {
        match &self.alias {
            Some(alias) => alias == owner,
            None => self.group == birth_mark(owner),
        }
    }

    /// Whether the alias is `owner`'s mark. The [`birth_mark`] alone is not enough.
    pub(crate) fn is_marked_by(&self, owner: &str) -> bool {
        self.alias.as_deref() == Some(owner)
    }
}

/// The group that our interfaces are created with. The kernel ignores an alias in the request that
/// creates an interface, so if the agent is killed before [`Netlink::mark`], only the group shows
/// that the interface is ours. Nobody picks a group number this large by hand.
pub(crate) fn birth_mark(owner: &str) -> u32 {
    fnv1a_32(owner.bytes()) >> 1 | 0x4000_0000
}

pub(crate) fn mac(bytes: &[u8]) -> Option<MacAddr> {
    bytes.try_into().ok().map(MacAddr)
}

fn xdp_attachment(attributes: &[LinkXdp]) -> Option<XdpAttachment> {
    let mode = match find_attribute!(attributes, LinkXdp::Attached(attached) => attached)? {
        XdpAttached::Driver => XdpMode::Native,
        XdpAttached::SocketBuffer => XdpMode::Generic,
        XdpAttached::Hardware => XdpMode::Hardware,
        XdpAttached::Multiple => XdpMode::Multiple,
        _ => return None,
    };
    let prog_id = find_attribute!(attributes, LinkXdp::ProgId(id) => *id).unwrap_or(0);
    Some(XdpAttachment { prog_id, mode })
}

/// Applies the kernel's rules for names, and refuses `%`, which the kernel would take for a template.
pub(crate) fn check_ifname(name: &str) -> Result<()> {
    let ok = (1..=15).contains(&name.len())
        && !matches!(name, "." | "..")
        // Command-line tools would take it for an option.
        && !name.starts_with('-')
        && name
            .bytes()
            .all(|b| b.is_ascii_graphic() && !b"/:%".contains(&b));
    if ok {
        Ok(())
    } else {
        Err(Error::InterfaceName(name.to_owned()))
    }
}

impl Netlink {
    /// Looks up an interface by name.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried. A missing interface is `None`.
    pub async fn link(&self, name: &str) -> Result<Option<LinkInfo>> {
        // This is `match_name`, which would drop an interface that is found by an alternative name.
        let mut request = self.handle.link().dump().match_ifindex(0);
        let any_name = LinkAttribute::AltIfName(name.to_owned());
        request.message_mut().attributes.push(any_name);
        one_link(request, format!("look up interface {name}")).await
    }

    /// Looks up an interface by index.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried. A missing interface is `None`.
    pub async fn link_by_index(&self, index: u32) -> Result<Option<LinkInfo>> {
        let request = self.handle.link().dump().match_ifindex(index);
        one_link(request, format!("look up interface {index}")).await
    }

    /// Lists all interfaces.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn links(&self) -> Result<Vec<LinkInfo>> {
        let messages = self.link_messages().await?;
        Ok(messages.iter().filter_map(LinkInfo::from_message).collect())
    }

    pub(crate) async fn link_messages(&self) -> Result<Vec<LinkMessage>> {
        let messages = dump(|| self.handle.link().dump().execute()).await;
        messages.map_err(|e| Error::netlink("list the interfaces", e))
    }

    /// Lists the interfaces with `owner`'s mark, whatever their names, among the kinds that we
    /// create: veth, vxlan and bridge.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn links_owned_by(&self, owner: &str) -> Result<Vec<LinkInfo>> {
        let mut links = self.links().await?;
        links.retain(|link| {
            matches!(link.kind.as_str(), "veth" | "vxlan" | "bridge") && link.is_owned_by(owner)
        });
        Ok(links)
    }

    /// Deletes an interface with `owner`'s mark; a veth's peer goes with it. Returns false if there
    /// was none, or if it has another mark or none, and so was left alone.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn delete_owned(&self, name: &str, owner: &str) -> Result<bool> {
        match self.link(name).await? {
            // By index: the name may belong to someone else's interface by now.
            Some(link) if link.is_owned_by(owner) => self.delete_index(&link).await,
            _ => Ok(false),
        }
    }

    /// Deletes an interface; a veth's peer goes with it. Returns false if there was none.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn delete_link(&self, name: &str) -> Result<bool> {
        let message = LinkUnspec::new_with_name(name).build();
        let deleted = self.handle.link().del(message).execute().await;
        let doing = format!("delete interface {name}");
        Ok(unless_errnos(deleted, &[libc::ENODEV], doing)?.is_some())
    }

    /// Deletes interfaces by index; the peers of veths go with them. Missing ones are no error. The
    /// kernel waits for all its CPUs several times for each delete request, so this puts interfaces
    /// in a group and deletes the group. It is the one that `owner`'s new interfaces are in until
    /// they are marked, so none may be created meanwhile.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses; some interfaces may be deleted already.
    pub async fn delete_links(&self, indexes: &[u32], owner: &str) -> Result<()> {
        let group = birth_mark(owner);
        for part in indexes.chunks(DELETED_AT_ONCE) {
            for index in part {
                let message = LinkUnspec::new_with_ifindex(*index)
                    .link_group(group)
                    .build();
                let set = self.handle.link().change(message).execute().await;
                ignore_errnos(set, &[libc::ENODEV], format!("set the group of {index}"))?;
            }
            let message = LinkMessageBuilder::<LinkUnspec>::new()
                .link_group(group)
                .build();
            let deleted = self.handle.link().del(message).execute().await;
            ignore_errnos(deleted, &[libc::ENODEV], "delete a group of interfaces")?;
        }
        Ok(())
    }

    pub(crate) async fn delete_index(&self, link: &LinkInfo) -> Result<bool> {
        let deleted = self.handle.link().del_ifindex(link.index).execute().await;
        let doing = format!("delete interface {}", link.name);
        Ok(unless_errnos(deleted, &[libc::ENODEV], doing)?.is_some())
    }

    /// Sets an interface's MTU, in bytes.
    ///
    /// # Errors
    /// Returns an error if there is no such interface, or if its driver refuses.
    pub async fn set_mtu(&self, name: &str, mtu: u32) -> Result<()> {
        self.change(
            LinkUnspec::new_with_name(name).mtu(mtu),
            format!("set the MTU of {name} to {mtu}"),
        )
        .await
    }

    /// Looks up an interface in a container.
    ///
    /// # Errors
    /// Returns an error if the container is gone. A missing interface is `None`.
    pub async fn container_link(&self, netns: &Netns, ifname: &str) -> Result<Option<LinkInfo>> {
        Netlink::inside(netns, |inside| async move { inside.link(ifname).await }).await
    }

    /// Finds the interface in a container whose peer is the host's interface `index`.
    ///
    /// # Errors
    /// Returns an error if the container is gone. A missing interface is `None`.
    pub async fn container_peer(&self, netns: &Netns, index: u32) -> Result<Option<LinkInfo>> {
        let links = Netlink::inside(netns, |inside| async move { inside.links().await }).await?;
        // Without a namespace ID, the peer is in the container too, and its index is not one of the host's.
        let is_it = |link: &LinkInfo| link.link_netnsid.is_some() && link.peer_index == Some(index);
        Ok(links.into_iter().find(is_it))
    }

    /// Sets the MTU, in bytes, of an interface in a container.
    ///
    /// # Errors
    /// Returns an error if the container or its interface is gone.
    pub async fn set_container_mtu(&self, netns: &Netns, ifname: &str, mtu: u32) -> Result<()> {
        let set = |inside: Netlink| async move { inside.set_mtu(ifname, mtu).await };
        Netlink::inside(netns, set).await
    }

    /// Sets the size, in bytes, up to which GRO merges packets on an interface in a container.
    ///
    /// # Errors
    /// Returns an error if the container or its interface is gone.
    pub async fn set_container_gro_size(
        &self,
        netns: &Netns,
        ifname: &str,
        size: u32,
    ) -> Result<()> {
        let message =
            LinkUnspec::new_with_name(ifname).append_attribute(LinkAttribute::GroMaxSize(size));
        let doing = format!("set gro_max_size of {ifname}");
        let set = |inside: Netlink| async move { inside.change(message, doing).await };
        Netlink::inside(netns, set).await
    }

    /// Creates an interface. Returns false if a name is taken.
    pub(crate) async fn add_link(&self, message: LinkMessage, doing: String) -> Result<bool> {
        let added = self.handle.link().add(message).execute().await;
        Ok(unless_errnos(added, &[libc::EEXIST], doing)?.is_some())
    }

    pub(crate) async fn change(
        &self,
        message: LinkMessageBuilder<LinkUnspec>,
        doing: String,
    ) -> Result<()> {
        self.handle
            .link()
            .change(message.build())
            .execute()
            .await
            .map_err(|e| Error::netlink(doing, e))
    }

    /// Marks a new interface with `owner` as its alias, and clears the group that was its [`birth_mark`].
    pub(crate) async fn mark(&self, name: &str, owner: &str) -> Result<()> {
        self.change(
            LinkUnspec::new_with_name(name).alias(owner).link_group(0),
            format!("set the alias of {name} to '{owner}'"),
        )
        .await
    }

    /// Brings an interface up.
    ///
    /// # Errors
    /// Returns an error if there is no such interface.
    pub async fn set_up(&self, name: &str) -> Result<()> {
        self.change(
            LinkUnspec::new_with_name(name).up(),
            format!("bring interface {name} up"),
        )
        .await
    }
}

async fn one_link(request: rtnetlink::LinkGetRequest, doing: String) -> Result<Option<LinkInfo>> {
    let found = Box::pin(request.execute()).try_next().await;
    let message = unless_errnos(found, &[libc::ENODEV], doing)?.flatten();
    Ok(message.as_ref().and_then(LinkInfo::from_message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names() {
        for good in ["eth0", "a", "ovp-1234567890a", "eth0.100"] {
            assert!(check_ifname(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            ".",
            "..",
            "a/b",
            "a b",
            "a:0",
            "eth%d",
            "sixteen-letters-",
            "ü",
        ] {
            assert!(check_ifname(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_initial_group_is_the_same_in_all_releases() {
        assert_eq!(birth_mark("overlay-dp"), 0x522a_a887);
    }
}
