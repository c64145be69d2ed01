//! Reads the host's rules and interfaces.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::SockaddrStorage;
use overlay_host::uplink::is_for_containers;
use overlay_host::{Netlink, Routed, name_of};
use overlay_netfilter::firewall::{Bridge, Entrance, Firewall, Interface, Outside};
use tokio::task::spawn_blocking;

use super::command;

/// Documentation addresses, whose route is the default route. Nothing is sent to them.
pub const ANYWHERE: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(198, 51, 100, 1),
    Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1),
);

/// Runs a job with the host's current rules, on a thread that may block.
///
/// # Errors
/// Fails if the rules can't be read or evaluated.
pub async fn with_firewall<T: Send + 'static>(
    job: impl FnOnce(&mut Firewall) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let result = spawn_blocking(|| job(&mut Firewall::read(run)?)).await?;
    result.context("can't check the host's firewall")
}

/// Where clients from outside reach this host. `bridge` is a further interface for containers.
///
/// # Errors
/// Fails if the kernel can't be queried.
pub fn outside(bridge: Option<&str>) -> io::Result<Outside> {
    let mut outside = Outside::default();
    for (input, address) in addresses()? {
        if is_for_containers(&input.name) || bridge == Some(&input.name) {
            // Containers don't come from outside, and Docker has rules for their addresses.
            outside.excluded.push(address);
        } else if input != Interface::loopback() {
            let address = address.ip();
            outside.entrances.push(Entrance { input, address });
        }
    }
    Ok(outside)
}

/// The interfaces that have the subnets which [`outside`] has excluded.
///
/// # Errors
/// Fails if the kernel can't be queried.
pub fn bridges(outside: &Outside) -> io::Result<Vec<Bridge>> {
    let all = addresses()?.map(|(interface, address)| Bridge { interface, address });
    Ok(all
        .filter(|bridge| outside.excluded.contains(&bridge.address))
        .collect())
}

/// The interface with a name.
pub fn named(name: &str) -> Option<Interface> {
    Some(Interface {
        name: name.to_owned(),
        index: if_nametoindex(name).ok()?,
    })
}

/// The interface with a name, which may not exist yet.
pub fn planned(name: String) -> Interface {
    named(&name).unwrap_or(Interface {
        name,
        index: u32::MAX,
    })
}

/// The interface with an index.
pub fn indexed(index: u32) -> Option<Interface> {
    let name = name_of(index)?;
    Some(Interface { name, index })
}

/// The interface through which the host routes to an address, unless that is its own or has no route.
///
/// # Errors
/// Fails if the kernel can't be queried.
pub async fn interface_to(host: &Netlink, ip: IpAddr) -> Result<Option<Interface>> {
    Ok(match host.look_up_route(ip, None).await? {
        Routed::Through(index) => indexed(index),
        Routed::Local | Routed::Nowhere => None,
    })
}

/// The host's addresses, other than link-local ones of IPv6.
pub(super) fn addresses() -> io::Result<impl Iterator<Item = (Interface, IpNetwork)>> {
    Ok(labelled_addresses()?.filter_map(|(label, address)| {
        if matches!(address.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            return None;
        }
        // An address may have a label, as in eth0:1.
        Some((named(label.split(':').next()?)?, address))
    }))
}

/// All addresses in the thread's namespace, each with its label or its interface's name.
pub fn labelled_addresses() -> nix::Result<impl Iterator<Item = (String, IpNetwork)>> {
    Ok(nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
        let address = IpNetwork::with_netmask(ip_of(entry.address?)?, ip_of(entry.netmask?)?);
        Some((entry.interface_name, address.ok()?))
    }))
}

fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
    ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}

pub(super) fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let output = command::run(program, arguments)
        .and_then(|output| output.with_context(|| format!("{program} is not installed")));
    output.map_err(|error| io::Error::other(format!("{error:#}")))
}

/// Whether IPv4 forwarding is on for the whole host, as Docker's bridges need it.
///
/// # Errors
/// Fails if the setting can't be read.
pub fn forwards_ipv4() -> io::Result<bool> {
    Ok(!std::fs::read("/proc/sys/net/ipv4/ip_forward")?.starts_with(b"0"))
}
