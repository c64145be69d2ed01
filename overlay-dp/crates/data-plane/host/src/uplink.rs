//! The underlay interface, and this host's address on the underlay.

mod choice;

use std::net::IpAddr;

use overlay_common::wire::{Family, ip16};
use overlay_core::model::MacAddr;
use serde::{Deserialize, Serialize};

use crate::{Driver, Error, Framing, LinkInfo, Netlink, Result, offload};
use choice::{Choice, Interface};

/// The smallest MTU for containers, in bytes: the datagram size that every IPv4 host must accept
/// (RFC 791 section 3.2).
pub const MIN_CONTAINER_MTU: u32 = 576;
/// The smallest MTU for an uplink, in bytes. QUIC between the hosts sends UDP payloads of at least
/// 1200 bytes and never fragments them (RFC 9000 section 14), so it relies on IPv6's minimum MTU.
pub const MIN_UPLINK_MTU: u32 = 1280;
/// The index of `lo`, in every network namespace.
const LOOPBACK: u32 = 1;
/// Name prefixes of interfaces that lead to containers, ours and Docker's. None of them is an uplink.
const FOR_CONTAINERS: [&str; 6] = ["ovp-", "ovc-", "ovr-", "ovl-", "docker", "veth"];

/// The underlay interface, checked to be usable for tunnels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    /// Interface name, such as `"eth0"`.
    pub name: String,
    /// Interface index.
    pub ifindex: u32,
    /// MAC address. `None` for a layer-3 interface.
    pub mac: Option<MacAddr>,
    /// Whether `addr` is on a VPN: see [`LinkInfo::is_vpn`].
    pub is_vpn: bool,
    /// Its MTU, in bytes.
    pub mtu: u32,
    /// This host's VTEP: the address that tunnel packets have when they leave and arrive here.
    pub addr: IpAddr,
    /// The interface that has `addr`. That is this one, or else `lo` or a dummy.
    pub holder: String,
    /// The address that a 1:1 NAT translates `addr` to, if there is one.
    pub public: Option<IpAddr>,
    /// The driver, as ethtool reports it.
    pub driver: Driver,
    /// Whether it has a carrier. An uplink is always administratively up.
    pub up: bool,
}

/// What decides the uplink and its address.
#[derive(Clone, Debug, Default)]
pub struct UplinkSpec {
    /// The interface that the user has named.
    pub iface: Option<String>,
    /// The address that the user has chosen.
    pub advertise: Option<IpAddr>,
    /// The family of the cluster's addresses, if it is known.
    pub family: Option<Family>,
    /// What was chosen before.
    pub previous: Option<PreviousUplink>,
    /// The [`Uplink::name`] that was chosen before.
    pub previous_name: Option<String>,
    /// Addresses of a few other hosts. For an address on `lo` or a dummy, their routes name the uplink.
    pub peers: Vec<IpAddr>,
    /// Whether the interface with the default route replaces one that has failed. That is only safe
    /// behind NAT: a server's tunnels must not move from its private interface to the public one.
    pub roams: bool,
}

/// The fields of an [`Uplink`] that later choices keep to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousUplink {
    /// See [`Uplink::holder`].
    pub holder: String,
    /// See [`Uplink::addr`].
    pub addr: IpAddr,
    /// See [`Uplink::public`].
    pub public: Option<IpAddr>,
    /// See [`Uplink::is_vpn`].
    pub is_vpn: bool,
}

impl Uplink {
    /// Finds the address and the uplink. The address is the one to advertise, or else the previous
    /// one, or else the named or previous interface's best: IPv4 before IPv6, and never a temporary
    /// one. Returns `None` if the spec leads to no interface: see [`Netlink::default_uplink`].
    ///
    /// # Errors
    /// Returns an error if the interface doesn't exist, is down, has an unsupported link type or
    /// too small an MTU, if it has no usable address, or if it lacks or can't use the one to advertise.
    pub async fn find(host: &Netlink, spec: &UplinkSpec) -> Result<Option<Uplink>> {
        let found = Uplink::find_by_spec(host, spec).await;
        let is_vpn = spec.previous.as_ref().is_some_and(|it| it.is_vpn);
        if spec.roams
            && !is_vpn
            && !matches!(&found, Ok(Some(uplink)) if uplink.up)
            && let Ok(default) = host.default_uplink(None).await
        {
            let other = UplinkSpec {
                iface: Some(default.name),
                family: spec.family,
                ..UplinkSpec::default()
            };
            if let Ok(Some(other)) = Uplink::find_by_spec(host, &other).await
                && other.up
            {
                return Ok(Some(other));
            }
        }
        found
    }

    async fn find_by_spec(host: &Netlink, spec: &UplinkSpec) -> Result<Option<Uplink>> {
        let interfaces = host.interfaces_for(spec).await?;
        let choice = match choice::choose(spec, &interfaces) {
            Err(Error::NoInterface { name, .. }) => {
                let known = candidates(host.links().await?);
                return Err(Error::NoInterface { name, known });
            }
            choice => choice?,
        };
        let Some(Choice {
            holder,
            addr,
            public,
        }) = choice
        else {
            return Ok(None);
        };
        let link = match holds_only(holder) {
            true => host.way_out(holder, addr, spec).await?,
            false => holder.clone(),
        };
        if link.mtu < MIN_UPLINK_MTU {
            return Err(Error::MtuTooSmall {
                name: link.name,
                mtu: link.mtu,
            });
        }
        Ok(Some(Uplink {
            driver: offload::driver(&link.name)?,
            is_vpn: holder.is_vpn(),
            name: link.name,
            ifindex: link.index,
            mac: link.mac,
            mtu: link.mtu,
            addr,
            holder: holder.name.clone(),
            public,
            up: link.carrier,
        }))
    }

    /// The address that the cluster knows this host by.
    pub fn advertised(&self) -> IpAddr {
        self.public.unwrap_or(self.addr)
    }

    /// What the next choice keeps to.
    pub fn as_previous(&self) -> PreviousUplink {
        PreviousUplink {
            holder: self.holder.clone(),
            addr: self.addr,
            public: self.public,
            is_vpn: self.is_vpn,
        }
    }

    /// The MTU for containers on this uplink, in bytes.
    pub fn container_mtu(&self) -> u32 {
        self.mtu - family_of(self.addr).overhead()
    }
}

/// The family of an address.
pub fn family_of(ip: IpAddr) -> Family {
    Family::of(&ip16(ip))
}

/// Whether an interface only holds addresses, and carries no packets to other hosts.
fn holds_only(link: &LinkInfo) -> bool {
    link.index == LOOPBACK || link.kind == "dummy"
}

/// Interfaces that the user may have meant, for error messages.
pub(crate) fn candidates(links: Vec<LinkInfo>) -> Vec<String> {
    links
        .into_iter()
        .map(|link| link.name)
        .filter(|name| name != "lo" && !is_for_containers(name))
        .collect()
}

/// Whether an interface's name is one that container engines or their drivers give.
pub fn is_for_containers(name: &str) -> bool {
    // Docker names its bridges `br-` and the network's ID. A user's own may be `br-lan`.
    let id = name.strip_prefix("br-").unwrap_or_default();
    let is_docker = id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    is_docker || FOR_CONTAINERS.iter().any(|prefix| name.starts_with(prefix))
}

impl Netlink {
    /// The interfaces that matter for the choice. A host with many containers has thousands of others.
    async fn interfaces_for(&self, spec: &UplinkSpec) -> Result<Vec<Interface>> {
        let (addresses, previous) = (self.global_addresses().await?, spec.previous.as_ref());
        let mut links: Vec<LinkInfo> = Vec::new();
        for name in spec.iface.iter().chain(previous.map(|it| &it.holder)) {
            if links.iter().all(|link| link.name != *name) {
                links.extend(self.link(name).await?);
            }
        }
        let wanted = [spec.advertise, previous.map(|it| it.addr)];
        for address in addresses.iter().filter(|it| wanted.contains(&Some(it.ip))) {
            if links.iter().all(|link| link.index != address.ifindex) {
                links.extend(self.link_by_index(address.ifindex).await?);
            }
        }
        let interface = |link: LinkInfo| {
            let own = addresses.iter().filter(|it| it.ifindex == link.index);
            let addresses = own.copied().collect();
            Interface { link, addresses }
        };
        Ok(links.into_iter().map(interface).collect())
    }

    /// An interface that leads from an address on `holder` to the other hosts: the named one if it
    /// works, and the previous one for as long as a route uses it.
    async fn way_out(
        &self,
        holder: &LinkInfo,
        addr: IpAddr,
        spec: &UplinkSpec,
    ) -> Result<LinkInfo> {
        let working = async |name: &Option<String>| match name {
            Some(name) => Ok::<_, Error>(self.link(name).await?.filter(carries)),
            None => Ok(None),
        };
        if let Some(named) = working(&spec.iface).await? {
            return Ok(named);
        }
        let previous = working(&spec.previous_name).await?;
        let mut routed = None;
        for peer in &spec.peers {
            // The routes to one host may be missing.
            for path in self.paths(*peer, addr).await.unwrap_or_default() {
                if let Some(link) = previous.as_ref().filter(|it| it.index == path.ifindex) {
                    return Ok(link.clone());
                }
                if routed.is_none() {
                    routed = self.link_by_index(path.ifindex).await?.filter(carries);
                }
            }
        }
        if let Some(link) = routed.or(previous) {
            return Ok(link);
        }
        // A single host needs no way out, but the programs need an interface.
        let own = Some(holder.clone()).filter(|it| it.framing == Framing::Ethernet);
        let any = self.any_uplink(carries).await?.or(own);
        any.ok_or_else(|| Error::NoWayOut(holder.name.clone()))
    }
}

/// Whether an interface can carry tunnels now.
fn carries(link: &LinkInfo) -> bool {
    let is_real = link.framing != Framing::Other && !holds_only(link);
    link.up && link.carrier && is_real && !is_for_containers(&link.name)
}
