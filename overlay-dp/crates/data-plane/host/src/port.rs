//! Ports: veth pairs with one end, the port, on the host and the other in a container.

use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd;

use ipnetwork::IpNetwork;
use overlay_core::model::MacAddr;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::packet_route::route::{RouteAttribute, RouteProtocol, RouteScope};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::error::{ignore_errnos, unless_errnos};
use crate::link::{birth_mark, check_ifname};
use crate::policy_routing::of_family;
use crate::routes::{default_route_via, route_to};
use crate::{Error, LinkInfo, Netlink, Netns, Result, sysctl};

/// A port to create.
#[derive(Clone, Debug)]
pub struct PortSpec<'a> {
    /// Interface name of the host end.
    pub host_ifname: &'a str,
    /// The mark, set as the host end's alias, by which [`Netlink::links_owned_by`] finds it. 1 to
    /// 255 bytes.
    pub owner: &'a str,
    /// Interface name of the container end.
    pub container_ifname: &'a str,
    /// The container's network namespace.
    pub netns: &'a Netns,
    /// Allows `netns` to be the host's own namespace: for the host's own port, or if someone else
    /// moves the interface into a container. In that case it has no `addrs`, and no IPv6 until then.
    pub in_host: bool,
    /// Whether to call [`Netlink::give_headroom`] for the port.
    pub headroom: bool,
    /// MAC address of the container end.
    pub mac: MacAddr,
    /// The host end's MTU, in bytes.
    pub host_mtu: u32,
    /// The container end's MTU, in bytes.
    pub container_mtu: u32,
    /// The container's addresses with their prefix lengths.
    pub addrs: &'a [(IpAddr, u8)],
    /// The container's default gateways, at most one per address family. A default route that
    /// already exists is kept instead.
    pub gateways: &'a [IpAddr],
}

/// A port that has been created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VethPort {
    /// The host end's index, in the host's namespace.
    pub host_ifindex: u32,
    /// The container end's index, in the container's namespace.
    pub container_ifindex: u32,
    /// The container end's link-local address; `None` when the container has IPv6 disabled,
    /// or an MTU too small for IPv6.
    pub link_local: Option<Ipv6Addr>,
    /// Whether there are gateways, and all of them are now the container's default routes.
    pub default_route: bool,
}

impl Netlink {
    /// Creates a port with both ends up, and gives the container's end its addresses and routes.
    ///
    /// Not cancel safe: dropping the future early may leave the host end behind. Remove it with
    /// [`Netlink::delete_owned`].
    ///
    /// # Errors
    /// Returns an error if a name is invalid or taken, an address or gateway is invalid, or the
    /// container is gone. In that case nothing of the port is left.
    pub async fn create_port(&self, spec: &PortSpec<'_>) -> Result<VethPort> {
        check_ifname(spec.host_ifname)?;
        check_ifname(spec.container_ifname)?;
        check_gateways(spec)?;
        if !spec.in_host && spec.netns.is_same(&Netns::current()?) {
            return Err(Error::HostNamespace(spec.netns.reference().to_string()));
        }
        Netlink::inside(spec.netns, |inside| async move {
            self.create_pair(&inside, spec).await?;
            let done = self.configure(&inside, spec).await;
            if done.is_err()
                && let Err(e) = self.delete_link(spec.host_ifname).await
            {
                tracing::warn!("undoing port {}: {e}", spec.host_ifname);
            }
            done
        })
        .await
    }

    /// Restores what the container's end has lost since [`Netlink::create_port`]: its MAC, MTU,
    /// addresses, routes, or being up. What others have added stays.
    ///
    /// # Errors
    /// Returns an error if the container or its interface is gone, or if the kernel refuses.
    pub async fn restore_port(&self, spec: &PortSpec<'_>) -> Result<()> {
        Netlink::inside(spec.netns, |inside| async move {
            let gone = || Error::NamespaceGone(spec.netns.reference().to_string());
            let peer = inside.link(spec.container_ifname).await?.ok_or_else(gone)?;
            if peer.mac != Some(spec.mac) {
                let name = spec.container_ifname;
                let message = LinkUnspec::new_with_name(name).address(spec.mac.0.to_vec());
                let doing = format!("set the MAC of {name} to {}", spec.mac);
                inside.change(message, doing).await?;
            }
            if peer.mtu != spec.container_mtu {
                inside
                    .set_mtu(spec.container_ifname, spec.container_mtu)
                    .await?;
            }
            let has = inside.addresses_of(peer.index).await?;
            for (ip, prefix) in spec.addrs {
                if !has.iter().any(|(has, _)| has == ip) {
                    if ip.is_ipv6() {
                        // Docker disables IPv6 on an interface to which it gives no such address.
                        spec.netns
                            .run(|| sysctl::prompt_ipv6(spec.container_ifname, true))??;
                    }
                    // Once IPv6 is enabled, the kernel adds the link-local address by itself.
                    if let Err(error) = inside.add_address(peer.index, *ip, *prefix).await
                        && error.errno() != Some(libc::EEXIST)
                    {
                        return Err(error);
                    }
                }
            }
            inside.set_up(spec.container_ifname).await?;
            for (ip, prefix) in spec.addrs {
                inside.add_subnet_route(peer.index, *ip, *prefix).await?;
            }
            self.start(&inside, spec, peer.index).await.map(drop)
        })
        .await
    }

    /// Creates the peer directly in the container, so that it never shows up on the host and needs
    /// no renaming.
    async fn create_pair(&self, inside: &Netlink, spec: &PortSpec<'_>) -> Result<()> {
        let netns = spec.netns.reopen()?;
        let peer = LinkMessageBuilder::<LinkUnspec>::new()
            .name(spec.container_ifname)
            .mtu(spec.container_mtu)
            .address(spec.mac.0.to_vec())
            .setns_by_fd(netns.as_raw_fd())
            .build();
        let message = LinkVeth::new(spec.host_ifname, spec.container_ifname)
            .mtu(spec.host_mtu)
            .link_group(birth_mark(spec.owner))
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
            .build();
        let doing = format!(
            "create the veth pair {} and {}",
            spec.host_ifname, spec.container_ifname
        );
        if self.add_link(message, doing).await? {
            return Ok(());
        }
        if inside.link(spec.container_ifname).await?.is_some() {
            return Err(Error::TakenInContainer(spec.container_ifname.to_owned()));
        }
        Err(Error::TakenOnHost(spec.host_ifname.to_owned()))
    }

    async fn configure(&self, inside: &Netlink, spec: &PortSpec<'_>) -> Result<VethPort> {
        self.mark(spec.host_ifname, spec.owner).await?;
        if spec.headroom {
            self.give_headroom(spec.host_ifname, spec.owner).await;
        }
        let gone = || Error::NamespaceGone(spec.netns.reference().to_string());
        let host: LinkInfo = self.link(spec.host_ifname).await?.ok_or_else(gone)?;
        let peer = inside.link(spec.container_ifname).await?.ok_or_else(gone)?;

        sysctl::disable_ipv6(spec.host_ifname)?;
        let v6 = spec.addrs.iter().find(|(ip, _)| ip.is_ipv6());
        let has_ipv6 = if spec.in_host && spec.addrs.is_empty() {
            // The host's stack would send into the network, from an address that the container
            // doesn't have. The kernel resets this when the interface moves.
            sysctl::disable_ipv6(spec.container_ifname)?;
            false
        } else {
            let prompt = || sysctl::prompt_ipv6(spec.container_ifname, v6.is_some());
            spec.netns.run(prompt)??
        };
        if let Some(&(address, _)) = v6
            && !has_ipv6
        {
            return Err(Error::NoIpv6 {
                name: spec.container_ifname.to_owned(),
                address,
                mtu: spec.container_mtu,
            });
        }

        for (ip, prefix) in spec.addrs {
            inside.add_address(peer.index, *ip, *prefix).await?;
        }
        let default_route = self.start(inside, spec, peer.index).await?;
        // The kernel adds the same address by itself, but maybe only once its link-watch work runs,
        // which can take a second. The address causes an MLD report and a router solicitation at
        // once, which an interface that is down would count as dropped.
        let link_local = has_ipv6.then(|| spec.mac.link_local());
        if let Some(ip) = link_local
            && let Err(error) = inside.add_address(peer.index, ip.into(), 64).await
            && error.errno() != Some(libc::EEXIST)
        {
            return Err(error);
        }
        if !spec.in_host {
            // The last step that can fail, because it is not undone.
            inside.set_up("lo").await?;
        }
        Ok(VethPort {
            host_ifindex: host.index,
            container_ifindex: peer.index,
            link_local,
            default_route,
        })
    }

    /// Brings both ends up, and then adds the routes, which need that. Returns the value for
    /// [`VethPort::default_route`].
    async fn start(&self, inside: &Netlink, spec: &PortSpec<'_>, index: u32) -> Result<bool> {
        self.set_up(spec.host_ifname).await?;
        inside.set_up(spec.container_ifname).await?;
        let mut default_route = !spec.gateways.is_empty();
        for gateway in spec.gateways {
            let is_default = inside.add_default_route(index, *gateway).await?;
            default_route &= is_default;
            if let Some(ip) = of_family(spec.addrs, *gateway).filter(|_| !is_default) {
                inside.route_replies(index, ip, *gateway).await?;
            }
        }
        Ok(default_route)
    }

    pub(crate) async fn add_address(&self, index: u32, ip: IpAddr, prefix: u8) -> Result<()> {
        let mut request = self.handle.address().add_ip(index, ip, prefix);
        if ip.is_ipv6() {
            // The agent has given this address to nobody else, so duplicate address detection is unnecessary.
            request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
        }
        request
            .execute()
            .await
            .map_err(|e| Error::netlink(format!("add address {ip}/{prefix}"), e))
    }

    /// Adds the route that the kernel adds with an address, unless it exists.
    async fn add_subnet_route(&self, index: u32, ip: IpAddr, prefix: u8) -> Result<()> {
        const IPV6_METRIC: u32 = 256;
        let Ok(subnet) = IpNetwork::new(ip, prefix) else {
            return Ok(());
        };
        let route = route_to(subnet).protocol(RouteProtocol::Kernel);
        let mut message = match ip {
            IpAddr::V4(_) => route.scope(RouteScope::Link),
            IpAddr::V6(_) => route.priority(IPV6_METRIC),
        }
        .output_interface(index)
        .build();
        let source = ip.is_ipv4().then(|| RouteAttribute::PrefSource(ip.into()));
        message.attributes.extend(source);
        let added = self.handle.route().add(message).execute().await;
        ignore_errnos(added, &[libc::EEXIST], format!("add the route to {subnet}"))
    }

    /// Returns false if there already is a default route.
    pub(crate) async fn add_default_route(&self, index: u32, gateway: IpAddr) -> Result<bool> {
        let message = default_route_via(gateway).output_interface(index).build();
        let added = self.handle.route().add(message).execute().await;
        let doing = format!("add the default route via {gateway}");
        Ok(unless_errnos(added, &[libc::EEXIST], doing)?.is_some())
    }
}

fn check_gateways(spec: &PortSpec<'_>) -> Result<()> {
    let on_link = |gateway: &IpAddr| {
        spec.addrs.iter().any(|&(ip, prefix)| {
            IpNetwork::new(ip, prefix).is_ok_and(|network| network.contains(*gateway))
        })
    };
    match spec.gateways.iter().find(|gateway| !on_link(gateway)) {
        None => Ok(()),
        Some(gateway) => Err(Error::GatewayOffLink(*gateway)),
    }
}
