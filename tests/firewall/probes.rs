//! The connections that the test tries, and their real fates.

use anyhow::{Context as _, Result};
use overlay_netfilter::firewall::{
    Change, Connection, Endpoint, Nat, OriginKind, Ports, Publisher, Route, Stage, Switch,
};
use overlay_netfilter::nftables::Family;

use super::bed;
use super::wire::Wire;

/// One client's connections to a port before and after a switch.
#[derive(Debug)]
pub struct Probe {
    pub port: Ports,
    pub family: Family,
    pub kind: OriginKind,
    /// Each path has one connection, or two if it leads through `docker-proxy`.
    pub paths: [Vec<Attempt>; 2],
}

#[derive(Debug)]
pub struct Attempt {
    pub connection: Connection,
    pub loss: Option<Stage>,
}

/// Connects from each client to each port, on both paths.
pub fn probe(wire: &mut Wire, switch: &Switch) -> Result<Vec<Probe>> {
    let mut publishers = [Publisher::Docker, Publisher::Agent];
    publishers.sort_by_key(|publisher| *publisher == switch.to);
    let mut probes = Vec::new();
    for port in bed::single_ports() {
        for client in bed::clients(switch) {
            let [present, future] = publishers.map(|by| {
                let all = switch.connection(by, &client, port).context("no task")?;
                let direct = Attempt::new(
                    wire,
                    Connection {
                        server: single(&all.server),
                        ..all
                    },
                )?;
                if by == Publisher::Docker
                    && let Some([inbound, onward]) = switch.proxy(&client, port)
                    && (direct.loss == Some(Stage::First)
                        || direct.connection.route == Route::Local)
                {
                    let inbound = Attempt::new(wire, inbound)?;
                    if inbound.loss != Some(Stage::First)
                        || inbound.connection.family() == Family::Ipv6
                    {
                        return Ok(vec![inbound, Attempt::new(wire, onward)?]);
                    }
                }
                anyhow::Ok(vec![direct])
            });
            probes.push(Probe {
                port,
                family: client.family(),
                kind: client.kind,
                paths: [present?, future?],
            });
        }
    }
    probes.sort_by_key(|probe| (probe.port.first, probe.family));
    Ok(probes)
}

/// Connects from the task to each client.
pub fn egress(wire: &mut Wire, switch: &Switch) -> Result<Vec<Attempt>> {
    let mut attempts = Vec::new();
    for peer in bed::clients(switch) {
        if peer.kind == OriginKind::Outside {
            let inbound = switch
                .connection(Publisher::Agent, &peer, bed::PORTS[0])
                .context("no task")?;
            attempts.push(Attempt::new(
                wire,
                Connection {
                    protocol: inbound.protocol,
                    input: Some(switch.router.clone()),
                    route: Route::Forward(inbound.input),
                    client: single(&inbound.server),
                    server: Endpoint::at(peer.sources).with_port(80),
                    nat: Nat::Masquerade,
                },
            )?);
        }
    }
    Ok(attempts)
}

/// Narrows an endpoint from its subnet to its address.
fn single(end: &Endpoint) -> Endpoint {
    Endpoint::at(end.addresses.ip())
        .with_alias(end.alias.ip())
        .with_port(*end.ports.start())
}

impl Attempt {
    fn new(wire: &mut Wire, mut connection: Connection) -> Result<Attempt> {
        Ok(Attempt {
            loss: wire.first_loss(&mut connection)?,
            connection,
        })
    }
}

impl Probe {
    pub fn is_about(&self, change: &Change) -> bool {
        (self.port, self.family) == (change.port, change.family)
    }

    /// For both paths, whether datagrams arrive, and whether the whole connection works.
    pub fn reach(&self) -> [(bool, bool); 2] {
        self.paths.each_ref().map(|path| {
            let loss = path.iter().filter_map(|attempt| attempt.loss).min();
            (
                !self.port.is_tcp && loss != Some(Stage::First),
                loss.is_none(),
            )
        })
    }

    /// Whether the port will be open over IPv6, although it is closed to an IPv4 client on the same link.
    pub fn bypasses(&self, other: &Probe) -> bool {
        (self.family, other.family, self.port) == (Family::Ipv6, Family::Ipv4, other.port)
            && self.kind == other.kind
            && self.paths[0][0].connection.input == other.paths[0][0].connection.input
            && !self.is_served(0)
            && self.reach()[1] > other.reach()[0]
    }

    /// If the verdict changes, whether the port opens. Nobody loses a port that wasn't served.
    pub fn opens(&self) -> Option<bool> {
        let [present, future] = self.reach();
        let is_compared = self.is_served(usize::from(future > present)) && self.is_served(1);
        (present != future && is_compared).then_some(future > present)
    }

    /// Whether a path leads to a server. Without the proxy, Docker's ingress has no IPv6.
    fn is_served(&self, path: usize) -> bool {
        self.paths[path][0].connection.nat != Nat::None
    }
}
