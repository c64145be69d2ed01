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
    pub paths: [Attempt; 2],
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
                Attempt::new(
                    wire,
                    Connection {
                        server: single(&all.server),
                        ..all
                    },
                )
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
            (
                !self.port.is_tcp && path.loss != Some(Stage::First),
                path.loss.is_none(),
            )
        })
    }

    /// Whether the port will be open over IPv6, although it is closed to an IPv4 client on the same link.
    pub fn bypasses(&self, other: &Probe) -> bool {
        (self.family, other.family, self.port) == (Family::Ipv6, Family::Ipv4, other.port)
            && self.kind == other.kind
            && self.paths[0].connection.input == other.paths[0].connection.input
            && self.reach()[1] > other.reach()[0]
    }

    /// If the verdict changes, whether the port opens. Over IPv6, only our ingress serves anybody.
    pub fn opens(&self) -> Option<bool> {
        let [present, future] = self.reach();
        let served = &self.paths[usize::from(future > present)].connection;
        let is_compared =
            served.route != Route::Local && self.paths[1].connection.route != Route::Local;
        (present != future && is_compared).then_some(future > present)
    }
}
