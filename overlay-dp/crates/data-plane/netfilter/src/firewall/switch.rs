//! The two paths of a published port, and the firewall's verdicts for both.
//!
//! Behind Docker's ingress, forward chains see the published port and the address of Docker's sandbox.
//! Behind ours, they see the task's port and address. Docker translates no IPv6, so such connections
//! end at the host, whose input chains say whether they are welcome. Since Docker 29.8, `docker-proxy` serves
//! all that isn't translated, and its own connections to the sandbox pass the output chains.

use std::io;
use std::net::IpAddr;

use super::connection::{Connection, Endpoint, Interface, Nat, Outside, Publisher, Route, Stage};
use super::logic::{Cond, Logic, NEVER};
use super::origin::{Bridge, Origin, OriginKind};
use super::read::Firewall;
use super::walk::state::Outcome;
use crate::nftables::Family;

/// The lowest port that clients choose by default.
const FIRST_EPHEMERAL: u16 = 32_768;

/// A move of a network's published ports from one ingress to the other.
#[derive(Clone, Debug)]
pub struct Switch {
    /// Who would publish the ports.
    pub to: Publisher,
    /// Where other machines reach the host.
    pub outside: Outside,
    /// Where its containers reach it.
    pub bridges: Vec<Bridge>,
    /// The bridge that leads to Docker's ingress.
    pub bridge: Interface,
    /// The IPv4 address of Docker's ingress there.
    pub sandbox: IpAddr,
    /// The result of [`Firewall::find_mappings`].
    pub has_proxy: bool,
    /// Docker's release.
    pub release: super::DockerRelease,
    /// The interface that leads to our network.
    pub router: Interface,
    /// The tasks' addresses on our network, for each of its IP versions. Their ports are ignored.
    pub tasks: Vec<Endpoint>,
}

/// A published port, or a range of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Whether they are TCP's, and not UDP's.
    pub is_tcp: bool,
    /// The host's first port.
    pub first: u16,
    /// The task's port that it leads to.
    pub target: u16,
    /// The number of ports.
    pub count: u16,
}

/// The connections of one group of clients to some ports.
pub struct Case {
    pub origin: Origin,
    pub ports: Ports,
    /// The condition on the client's address.
    pub clients: Cond,
    /// The condition on both the client's and the host's address.
    pub domain: Cond,
    pub present: Connection,
    pub future: Connection,
    pub proxy: Option<[Connection; 2]>,
    /// The addresses that masquerading gives the clients on both paths, if they are known.
    nat_sources: [Option<IpAddr>; 2],
}

/// The conditions under which a connection passes before and after a switch.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Verdicts {
    pub present: Cond,
    pub future: Cond,
}

/// The walks of both paths of a [`Case`].
pub struct Walks {
    pub present: Outcome,
    pub future: Outcome,
    pub verdicts: Verdicts,
}

impl Ports {
    /// `tcp` or `udp`.
    pub fn protocol(self) -> &'static str {
        if self.is_tcp { "tcp" } else { "udp" }
    }

    /// The port at a position in the range.
    #[must_use]
    pub fn at(self, position: u16) -> Ports {
        Ports {
            first: self.first.saturating_add(position),
            target: self.target.saturating_add(position),
            count: 1,
            ..self
        }
    }
}

impl Switch {
    /// The connections of a group of clients while `by` publishes the ports. `None` if the
    /// network lacks their IP version.
    pub fn connection(&self, by: Publisher, origin: &Origin, ports: Ports) -> Option<Connection> {
        let family = origin.family();
        let tasks = self
            .tasks
            .iter()
            .find(|tasks| Family::of(tasks.addresses.ip()) == family)?;
        let published = Nat::Published {
            address: origin.address,
            port: Some(ports.first),
            by,
        };
        let through = |output: &Interface| {
            if origin.kind == OriginKind::Host {
                Route::Output(output.clone())
            } else {
                Route::Forward(Some(output.clone()))
            }
        };
        let (route, server, first, nat) = match (by, family) {
            (Publisher::Agent, _) => (
                through(&self.router),
                tasks.clone(),
                ports.target,
                published,
            ),
            (Publisher::Docker, Family::Ipv4) => (
                through(&self.bridge),
                Endpoint::at(self.sandbox),
                ports.first,
                published,
            ),
            (Publisher::Docker, Family::Ipv6) => (
                Route::Local,
                origin.address.map_or(Endpoint::any(family), Endpoint::at),
                ports.first,
                Nat::None,
            ),
        };
        Some(Connection {
            protocol: if ports.is_tcp {
                libc::IPPROTO_TCP
            } else {
                libc::IPPROTO_UDP
            } as u8,
            input: Some(origin.input.clone()),
            route,
            client: Endpoint {
                ports: FIRST_EPHEMERAL..=u16::MAX,
                ..Endpoint::at(origin.sources)
            },
            server: Endpoint {
                ports: first..=first.saturating_add(ports.count.saturating_sub(1)),
                ..server
            },
            nat,
        })
    }

    /// Whether `docker-proxy` counts as serving an IP version. If the bridge has IPv6, Docker before 29.10 may instead
    /// lead those clients to a sandbox that can't serve them, so the proxy only counts where it may open a port.
    pub fn proxies(&self, family: Family) -> bool {
        let has_ipv6 = |other: &Bridge| other.interface == self.bridge && other.address.is_ipv6();
        let is_certain = family == Family::Ipv4
            || self.release >= (29, 10)
            || !self.bridges.iter().any(has_ipv6);
        self.has_proxy && (is_certain || self.to == Publisher::Docker)
    }

    /// The connections of a group of clients to `docker-proxy`, and the proxy's own to the sandbox.
    pub fn proxy(&self, origin: &Origin, ports: Ports) -> Option<[Connection; 2]> {
        let mut program = origin.clone();
        (program.kind, program.sources) = (OriginKind::Host, self.gateway()?.into());
        let mut inbound = self.connection(Publisher::Docker, origin, ports)?;
        let mut onward = self.connection(Publisher::Docker, &program, ports)?;
        let any = Endpoint::any(origin.family()).addresses;
        let host = origin.address.map_or(any, Into::into);
        (inbound.server.addresses, inbound.server.alias) = (host, host);
        inbound.route = match origin.kind {
            OriginKind::Host => Route::Loop,
            _ => Route::Local,
        };
        (inbound.nat, onward.nat) = (Nat::Proxied, Nat::Proxied);
        self.proxies(origin.family()).then_some([inbound, onward])
    }

    /// The host's address on the sandbox's bridge.
    fn gateway(&self) -> Option<IpAddr> {
        let mut subnets = self.bridges.iter().map(|bridge| bridge.address);
        Some(subnets.find(|subnet| subnet.contains(self.sandbox))?.ip())
    }

    /// A case for each group of clients that would be served.
    pub(super) fn cases(&self, logic: &mut Logic, ports: Ports) -> Vec<Case> {
        let from = match self.to {
            Publisher::Agent => Publisher::Docker,
            Publisher::Docker => Publisher::Agent,
        };
        let origins = Origin::all(&self.outside, &self.bridges);
        let cases = origins.into_iter().filter_map(|origin| {
            let present = self.connection(from, &origin, ports)?;
            let proxy = self.proxy(&origin, ports);
            let future = self
                .connection(self.to, &origin, ports)
                .filter(|future| future.route != Route::Local || proxy.is_some())?;
            let clients = origin.clients(logic, &self.outside);
            let destinations = origin.destinations(logic, &self.outside);
            Some(Case {
                nat_sources: [from, self.to].map(|by| self.nat_source(by, &origin)),
                domain: logic.and(clients, destinations),
                origin,
                ports,
                clients,
                present,
                future,
                proxy,
            })
        });
        cases.collect()
    }

    /// The address that Docker's masquerading gives to clients on the host. If it were left unknown,
    /// Docker's own rules for containers' addresses would seem to drop the replies.
    fn nat_source(&self, by: Publisher, origin: &Origin) -> Option<IpAddr> {
        match by {
            _ if !origin.is_local() => None,
            Publisher::Docker => self.gateway().filter(|_| origin.family() == Family::Ipv4),
            // The router has no address, so the kernel takes the host's first one.
            Publisher::Agent => Some(self.outside.entrances_of(origin.family()).next()?.address),
        }
    }
}

impl Case {
    pub fn family(&self) -> Family {
        self.future.family()
    }

    pub fn walk(&self, firewall: &mut Firewall, logic: &mut Logic) -> io::Result<Walks> {
        let mut walk = |path: &Connection, nat_source| -> io::Result<Outcome> {
            let mut outcome = firewall.walk(logic, path, self.domain, nat_source)?;
            if let (Some(legs), None | Some(Publisher::Docker)) = (&self.proxy, path.publisher()) {
                let proxied = outcome.take_untranslated(logic, path);
                for leg in legs.iter().filter(|_| proxied != NEVER) {
                    let walked = firewall.walk(logic, leg, proxied, None)?;
                    outcome.barriers.extend(walked.barriers);
                    outcome.unknowns.extend(walked.unknowns);
                }
            }
            Ok(outcome)
        };
        let present = walk(&self.present, self.nat_sources[0])?;
        let future = walk(&self.future, self.nat_sources[1])?;
        // A service such as syslog works without replies.
        let is_one_way = if self.ports.is_tcp {
            NEVER
        } else {
            logic.flag("one way".into())
        };
        let mut passes = |outcome: &Outcome| {
            let [first, all] =
                [Stage::First, Stage::LaterReply].map(|last| outcome.passes(logic, last));
            logic.select(is_one_way, first, all)
        };
        let verdicts = Verdicts {
            present: passes(&present),
            future: passes(&future),
        };
        Ok(Walks {
            present,
            future,
            verdicts,
        })
    }

    /// The condition under which the switch opens the port, or else closes it.
    pub fn change(&self, logic: &mut Logic, verdicts: Verdicts, opens: bool) -> Cond {
        if opens {
            logic.and_not(verdicts.future, verdicts.present)
        } else if self.present.route == Route::Local && self.proxy.is_none() {
            // Nothing serves these clients yet.
            NEVER
        } else {
            logic.and_not(verdicts.present, verdicts.future)
        }
    }
}
