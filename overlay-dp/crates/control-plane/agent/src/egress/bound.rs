//! Keeps published ports and the host's own programs apart.
//!
//! A socket occupies a published port. Of a range it occupies only the first, because a socket for
//! each would take thousands of descriptors on every host. For the others, the host's listeners are
//! checked when the range is published, and by `verify`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use anyhow::{Result, anyhow, bail};
use overlay_api::{PortProtocol, Publish};
use overlay_core::model::Host;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, ipproto, socket_with, sockopt};

use super::firewall::Owner;
use super::listeners::Listeners;
use crate::local::ContainerPort;

/// Sockets that occupy published ports. They never receive anything, because traffic to these ports
/// is translated first.
pub struct BoundPorts {
    me: Host,
    owners: BTreeMap<Owner, BTreeMap<Publish, Bound>>,
}

/// An occupied port or range.
struct Bound {
    _sockets: Vec<OwnedFd>,
    /// The addresses at which no program should listen within the range.
    watched: Vec<IpAddr>,
}

impl BoundPorts {
    /// Starts without any ports, on the host `me`.
    pub fn new(me: Host) -> BoundPorts {
        let owners = BTreeMap::new();
        BoundPorts { me, owners }
    }

    /// Occupies the ports that a container publishes, and releases its others. podman does that
    /// itself: since version 5 before it sets up the network, and earlier ones after it.
    ///
    /// # Errors
    /// Same as [`BoundPorts::bind`].
    pub fn bind_container(&mut self, port: &ContainerPort) -> Result<()> {
        // Releases up to 0.2.0 don't store `runtime_binds_ports`.
        if port.runtime_binds_ports || port.is_netavarks() {
            return Ok(());
        }
        let owner = Owner::Port(port.ifindex());
        self.retain(&owner, &port.publish);
        let mut publish = port.publish.iter();
        publish.try_for_each(|it| self.bind(&owner, it, &port.endpoint.ips))
    }

    /// Occupies a port, in the address families of `ips`.
    ///
    /// # Errors
    /// Returns an error if a program on the host uses the port, or if the host doesn't have the
    /// address.
    pub fn bind(&mut self, owner: &Owner, publish: &Publish, ips: &[IpAddr]) -> Result<()> {
        if !self
            .owners
            .get(owner)
            .is_some_and(|it| it.contains_key(publish))
        {
            let watched = addresses(publish, ips);
            let _sockets = open_sockets(publish, &watched)?;
            refuse_listeners(publish, &watched, &self.me)?;
            let bound = self.owners.entry(owner.clone()).or_default();
            bound.insert(publish.clone(), Bound { _sockets, watched });
        }
        Ok(())
    }

    /// Releases an owner's ports, except these.
    pub fn retain(&mut self, owner: &Owner, wanted: &[Publish]) {
        if wanted.is_empty() {
            self.owners.remove(owner);
        } else if let Some(bound) = self.owners.get_mut(owner) {
            bound.retain(|publish, _| wanted.contains(publish));
        }
    }

    /// The listeners that have appeared within a range since it was published.
    ///
    /// # Errors
    /// Fails if the host's sockets can't be listed.
    pub fn hidden_listeners(&self) -> Result<Vec<(&Publish, SocketAddr)>> {
        let (mut listeners, mut hidden) = (Listeners::new(&self.me), Vec::new());
        for (publish, bound) in self.owners.values().flatten() {
            let within = listeners.within(publish, &bound.watched)?;
            hidden.extend(within.into_iter().map(|listener| (publish, listener)));
        }
        Ok(hidden)
    }
}

/// Checks that no program of the host `me` uses one of these ports. With `is_bound`, the first is
/// published already, and may have a socket of ours.
///
/// # Errors
/// Same as [`BoundPorts::bind`].
pub fn check_unused(publish: &Publish, is_bound: bool, me: &Host) -> Result<()> {
    let any = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let addresses = addresses(publish, &any);
    if !is_bound {
        open_sockets(publish, &addresses)?;
    }
    refuse_listeners(publish, &addresses, me)
}

/// The host's addresses at which a port is published, for a container or network with `ips`.
fn addresses(publish: &Publish, ips: &[IpAddr]) -> Vec<IpAddr> {
    let mut any: Vec<IpAddr> = vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    any.retain(|any| ips.iter().any(|ip| ip.is_ipv6() == any.is_ipv6()));
    publish.host_ip.map_or(any, |ip| vec![ip])
}

fn refuse_listeners(publish: &Publish, addresses: &[IpAddr], me: &Host) -> Result<()> {
    match Listeners::new(me).within(publish, addresses)?.first() {
        Some(listener) => Err(in_use(listener.port(), publish.protocol)),
        None => Ok(()),
    }
}

fn in_use(port: u16, protocol: PortProtocol) -> anyhow::Error {
    anyhow!(
        "port {port}/{} is in use on this host: stop what listens there, or publish another one",
        protocol.name()
    )
}

/// Binds the first port at each address.
fn open_sockets(publish: &Publish, addresses: &[IpAddr]) -> Result<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    for ip in addresses {
        let address = SocketAddr::new(*ip, publish.host_port);
        match hold(address, publish.protocol) {
            Ok(socket) => sockets.extend(socket),
            // This host has no IPv6, so nobody can use the port that way.
            Err(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL) if publish.host_ip.is_none() => {}
            Err(Errno::ADDRINUSE) => return Err(in_use(publish.host_port, publish.protocol)),
            Err(Errno::ADDRNOTAVAIL) => bail!("{ip} is not an address of this host"),
            Err(Errno::ACCESS) => bail!(
                "the agent may not bind port {}: it lacks CAP_NET_BIND_SERVICE",
                publish.host_port
            ),
            Err(Errno::MFILE) => {
                bail!("the agent has too many open files: raise its LimitNOFILE")
            }
            Err(error) => bail!("can't bind port {address}: {error}"),
        }
    }
    Ok(sockets)
}

/// Binds a port without using it. No other program can then bind it, not even with SO_REUSEADDR.
fn hold(address: SocketAddr, protocol: PortProtocol) -> Result<Option<OwnedFd>, Errno> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let (kind, number) = match protocol {
        PortProtocol::Tcp => (SocketType::STREAM, ipproto::TCP),
        PortProtocol::Udp => (SocketType::DGRAM, ipproto::UDP),
        // A socket would load the kernel's SCTP, which aborts the associations of stacks in user
        // space.
        PortProtocol::Sctp => return Ok(None),
    };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC, Some(number))?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    match bind(&socket, &address) {
        // The connections of a stopped server may linger, as in TIME_WAIT. SO_REUSEADDR ignores them,
        // but no listener. The first attempt goes without it: if all sockets of a port were bound with
        // the option, Linux lets further ones bind unchecked.
        Err(Errno::ADDRINUSE) if protocol == PortProtocol::Tcp => {
            sockopt::set_socket_reuseaddr(&socket, true)?;
            bind(&socket, &address)?;
            // This socket never listens, so with the option it would share its port.
            sockopt::set_socket_reuseaddr(&socket, false)?;
        }
        result => result?,
    }
    Ok(Some(socket))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};

    use rustix::net::{Shutdown, getsockname, shutdown, socket};

    use super::*;

    const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// Binds with SO_REUSEADDR, as servers do.
    fn bind_server(kind: SocketType, address: SocketAddr) -> Result<OwnedFd, Errno> {
        let socket = socket(AddressFamily::INET, kind, None)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &address)?;
        Ok(socket)
    }

    fn address_of(socket: &OwnedFd) -> SocketAddr {
        getsockname(socket).unwrap().try_into().unwrap()
    }

    #[track_caller]
    fn assert_in_use(address: SocketAddr) {
        let in_use = Some(Errno::ADDRINUSE);
        assert_eq!(bind_server(SocketType::STREAM, address).err(), in_use);
        assert_eq!(hold(address, PortProtocol::Tcp).err(), in_use);
    }

    #[test]
    fn a_free_port_is_held_exclusively() {
        let held = hold(ANY_PORT, PortProtocol::Tcp).unwrap().unwrap();
        assert_in_use(address_of(&held));
    }

    #[test]
    fn a_port_with_connections_in_time_wait_is_held_exclusively() {
        let server = TcpListener::bind(ANY_PORT).unwrap();
        let address = server.local_addr().unwrap();
        let mut client = TcpStream::connect(address).unwrap();
        // The side that closes first enters TIME_WAIT.
        drop(server.accept().unwrap());
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        drop(client);
        assert_in_use(address);

        // Closing isn't enough while another test's child process has a copy of the descriptor.
        shutdown(server, Shutdown::Both).unwrap();
        let _held = hold(address, PortProtocol::Tcp).unwrap();
        assert_in_use(address);
    }

    #[test]
    fn a_udp_port_is_not_shared_with_a_server() {
        let server = bind_server(SocketType::DGRAM, ANY_PORT).unwrap();
        let held = hold(address_of(&server), PortProtocol::Udp);
        assert_eq!(held.err(), Some(Errno::ADDRINUSE));
    }
}
