//! Chooses this host's VTEP address, without I/O. Other hosts know this one by it, so it stays the
//! same for as long as it can.

use std::net::IpAddr;

use overlay_common::wire::Family;
use overlay_core::model::is_public;

use super::{PreviousUplink, UplinkSpec, family_of, holds_only, is_for_containers};
use crate::addresses::{Address, Lifetime};
use crate::{Error, Framing, LinkInfo, Result};

/// An interface that the spec names, or that has an address which it names.
pub(super) struct Interface {
    pub link: LinkInfo,
    pub addresses: Vec<Address>,
}

/// The address, and where it is.
pub(super) struct Choice<'a> {
    pub holder: &'a LinkInfo,
    pub addr: IpAddr,
    /// See [`Uplink::public`](super::Uplink::public).
    pub public: Option<IpAddr>,
}

/// Returns `None` if the spec leads to no interface. [`Error::NoInterface`] lacks the known ones.
pub(super) fn choose<'a>(spec: &UplinkSpec, all: &'a [Interface]) -> Result<Option<Choice<'a>>> {
    let public = spec.advertise.filter(|ip| is_translated(*ip, spec, all));
    let found = match spec.advertise.filter(|_| public.is_none()) {
        Some(wanted) => Some((holder_of(wanted, spec, all)?, wanted)),
        None => {
            let family = public.map(family_of).or(spec.family);
            match follow(spec, family, all) {
                None => on_named(spec, family, all)?,
                followed => followed,
            }
        }
    };
    Ok(found.map(|(holder, addr)| Choice {
        holder,
        addr,
        public,
    }))
}

/// Whether an advertised address is that of a 1:1 NAT, as opposed to one that is late or mistyped.
fn is_translated(ip: IpAddr, spec: &UplinkSpec, all: &[Interface]) -> bool {
    let previous = spec.previous.as_ref();
    let was_translated = previous.is_some_and(|it| it.public == Some(ip));
    // People and kube-proxy add a translated address to `lo` or a dummy, where no packet arrives.
    let has_it = |it: &Interface| it.get(ip).is_some() && !(was_translated && holds_only(&it.link));
    is_public(ip) && previous.is_none_or(|it| it.addr != ip) && !all.iter().any(has_it)
}

/// The interface with an address that the user has chosen.
fn holder_of<'a>(wanted: IpAddr, spec: &UplinkSpec, all: &'a [Interface]) -> Result<&'a LinkInfo> {
    if matches!(wanted, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
        return Err(Error::LinkLocal(wanted));
    }
    let previous = spec.previous.as_ref().filter(|it| it.addr == wanted);
    let may_hold = |link: &LinkInfo| match previous {
        Some(previous) => previous.may_move_to(link),
        None => spec.iface.as_ref().is_none_or(|name| *name == link.name) || holds_only(link),
    };
    let holders = all.iter().filter(|it| may_hold(&it.link));
    let holders = holders.filter_map(|it| Some((&it.link, it.get(wanted)?)));
    if let Some((link, address)) = holders.min_by_key(|(link, _)| rank(link, spec)) {
        check(link)?;
        return match address.usable {
            true => Ok(link),
            false => Err(Error::UnusableAddress {
                address: wanted,
                name: link.name.clone(),
            }),
        };
    }
    if let Some(previous) = previous.filter(|it| it.is_vpn) {
        return Err(Error::VpnGone(previous.holder.clone()));
    }
    if previous.is_some() && is_public(wanted) {
        return Err(Error::AddressGone(wanted));
    }
    let Some(name) = &spec.iface else {
        return Err(Error::NotOurAddress(wanted));
    };
    let named = named(name, all).ok_or_else(|| Error::no_interface(name))?;
    check(&named.link)?;
    Err(Error::NotAddressOf {
        address: wanted,
        name: name.clone(),
        has: named.addresses.iter().map(|a| a.ip.to_string()).collect(),
    })
}

/// The previous address, wherever it is now.
fn follow<'a>(
    spec: &UplinkSpec,
    family: Option<Family>,
    all: &'a [Interface],
) -> Option<(&'a LinkInfo, IpAddr)> {
    let previous = spec.previous.as_ref()?;
    let has_it = |it: &&Interface| it.get(previous.addr).is_some_and(|a| is_stable(a, family));
    let links = all.iter().filter(has_it).map(|it| &it.link);
    let links = links.filter(|link| previous.may_move_to(link) && check(link).is_ok());
    Some((links.min_by_key(|link| rank(link, spec))?, previous.addr))
}

/// The best address of the interface that the user has named, or else of the previous one.
fn on_named<'a>(
    spec: &UplinkSpec,
    family: Option<Family>,
    all: &'a [Interface],
) -> Result<Option<(&'a LinkInfo, IpAddr)>> {
    let previous = spec.previous.as_ref();
    let names = spec.iface.iter().chain(previous.map(|it| &it.holder));
    let interfaces = names.filter_map(|name| named(name, all));
    let mut problem = None;
    for it in interfaces.filter(|it| previous.is_none_or(|was| was.may_move_to(&it.link))) {
        match best_address(it, family) {
            Ok(addr) => return Ok(Some((&it.link, addr))),
            Err(error) => problem = problem.or(Some(error)),
        }
    }
    let vpn = previous.filter(|it| it.is_vpn);
    let problem = problem.or_else(|| Some(Error::VpnGone(vpn?.holder.clone())));
    let problem = problem.or_else(|| spec.iface.as_deref().map(Error::no_interface));
    problem.map_or(Ok(None), Err)
}

fn best_address(interface: &Interface, family: Option<Family>) -> Result<IpAddr> {
    let Interface { link, addresses } = interface;
    check(link)?;
    let stable = addresses.iter().filter(|a| is_stable(a, family));
    if let Some(best) = stable.min_by_key(|a| (a.ip.is_ipv6(), a.lifetime)) {
        return Ok(best.ip);
    }
    let name = link.name.clone();
    Err(match family {
        _ if addresses.is_empty() && !link.carrier => Error::NoCarrier(name),
        Some(family) if addresses.iter().any(|a| is_stable(a, None)) => {
            Error::NoAddressOfFamily { name, family }
        }
        _ => Error::NoAddress(name),
    })
}

fn is_stable(address: &Address, family: Option<Family>) -> bool {
    let fits = family.is_none_or(|family| family == family_of(address.ip));
    fits && address.usable && address.lifetime != Lifetime::Temporary
}

/// Orders interfaces that have the same address, the best one first.
fn rank(link: &LinkInfo, spec: &UplinkSpec) -> (bool, bool, bool) {
    let previous = spec.previous.as_ref().map(|it| &it.holder);
    let name = Some(&link.name);
    (!link.up, name != spec.iface.as_ref(), name != previous)
}

fn check(link: &LinkInfo) -> Result<()> {
    if !link.up {
        return Err(Error::Down(link.name.clone()));
    }
    match link.framing == Framing::Other && !holds_only(link) {
        true => Err(Error::LinkType(link.name.clone())),
        false => Ok(()),
    }
}

fn named<'a>(name: &str, all: &'a [Interface]) -> Option<&'a Interface> {
    all.iter().find(|it| it.link.name == name)
}

impl Interface {
    fn get(&self, ip: IpAddr) -> Option<&Address> {
        self.addresses.iter().find(|address| address.ip == ip)
    }
}

impl PreviousUplink {
    /// Outside of its VPN, the host's traffic would lose its protection.
    fn may_move_to(&self, link: &LinkInfo) -> bool {
        let is_foreign = is_for_containers(&link.name) && link.name != self.holder;
        !is_foreign && (link.is_vpn() || !self.is_vpn)
    }
}

#[cfg(test)]
mod tests;
