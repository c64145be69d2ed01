//! Has each node check the next one, and asks the agents about the paths that fail.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use overlay_api::trace::{Protocol, Step, Trace, TraceRequest};
use overlay_core::policy::labels::PREFIX;
use overlay_docker_api::{EndpointSpec, Node, PublishedPort, TaskState};

use super::Setup;
use super::results::{Results, describe};
use super::services::address;
use crate::traffic::Role;
use crate::traffic::checks::{Check, Fault, Outcomes, Peer, Ring};
use crate::traffic::server::{DENIED_PORT, ECHO_PORT};

/// The most failures of one check that are traced.
const MAX_TRACES: usize = 5;

/// The servers that have started.
struct Servers<'a> {
    setup: &'a Setup<'a>,
    members: Vec<(&'a Node, Peer)>,
    vip: IpAddr,
    published: u16,
}

/// Runs all checks. Returns two nodes for measuring the speed, unless plain traffic or a client's task fails somewhere.
pub async fn check<'a>(
    setup: &'a Setup<'a>,
    nodes: &[&'a Node],
    port: u16,
    results: &mut Results,
) -> Result<Option<[&'a Node; 2]>> {
    let servers = Servers::start(setup, nodes, port, results).await?;
    if servers.members.is_empty() {
        return Ok(None);
    }
    let nodes_without_server = results.failures(Check::Tasks);
    let mut outcomes = servers.run_clients(results).await?;
    outcomes.sort_by_key(|(index, check, _)| (*check, *index));
    let is_broken =
        |results: &Results| results.failures(Check::Udp) + results.failures(Check::Tcp) > 0;
    for (index, check, outcome) in outcomes {
        let [(from, _), (to, _)] = servers.hop(index);
        let place = format!("{} to {}", from.name, to.name);
        match outcome {
            Ok(()) if check == Check::Encryption && index == 0 && from.id != to.id => {
                match servers.check_sealed().await {
                    Ok(()) => results.pass(check),
                    Err(error) => results.fail(check, &place, &format!("{error:#}")),
                }
            }
            Ok(()) => results.pass(check),
            Err(Fault::Aliased) => {
                results.pass(check);
                results.add_note(describe(check, &Fault::Aliased, None, servers.published));
            }
            // These connections lead to any node, and so repeat the failures between others.
            Err(_) if matches!(check, Check::Vip | Check::PublishedPort) && is_broken(results) => {}
            Err(fault) => {
                let is_traced =
                    matches!(fault, Fault::Unreachable(_)) && results.failures(check) < MAX_TRACES;
                let traced = if is_traced {
                    servers.traced_cause(index, check).await
                } else {
                    None
                };
                let cause = describe(check, &fault, traced, servers.published);
                results.fail(check, &place, &cause);
            }
        }
    }
    if results.failures(Check::Encryption) > 0 {
        results.add_note("if you use no encrypted networks, add --no-encryption".to_owned());
    }
    if servers.members.len() == 1 {
        results.add_note("with only one node, no packet has crossed the network".to_owned());
    }
    let have_clients_run = results.failures(Check::Tasks) == nodes_without_server;
    Ok((have_clients_run && !is_broken(results)).then(|| servers.hop(0).map(|(node, _)| *node)))
}

impl<'a> Servers<'a> {
    async fn start(
        setup: &'a Setup<'a>,
        nodes: &[&'a Node],
        port: u16,
        results: &mut Results,
    ) -> Result<Self> {
        let Setup {
            deployer,
            plain,
            encrypted,
            ..
        } = setup;
        let mut spec = deployer
            .spec("server", Role::Server, &network_ids(setup), nodes)
            .await?;
        spec.labels.insert(
            format!("{PREFIX}test"),
            format!("--port {DENIED_PORT}/tcp --action deny"),
        );
        let published = PublishedPort {
            protocol: "tcp".to_owned(),
            target_port: ECHO_PORT.into(),
            published_port: port.into(),
            ..PublishedPort::default()
        };
        spec.endpoint_spec = Some(EndpointSpec {
            ports: vec![published],
            ..EndpointSpec::default()
        });
        let mut members = Vec::new();
        for (node, task) in nodes
            .iter()
            .zip(deployer.start(&spec, nodes, TaskState::Running).await?)
        {
            let peer = task.and_then(|task| {
                Ok(Peer {
                    node: node.address.filter(IpAddr::is_ipv4),
                    plain: address(&task, plain)?,
                    encrypted: encrypted
                        .as_ref()
                        .map(|network| address(&task, network))
                        .transpose()?,
                })
            });
            match peer {
                Ok(peer) => members.push((*node, peer)),
                Err(error) => results.fail(Check::Tasks, &node.name, &format!("{error:#}")),
            }
        }
        let missing = "Swarm gives the test's service no address: see 'overlay-dp swarm status'";
        let allocated = deployer
            .client
            .service(&spec.name)
            .await?
            .context(missing)?
            .endpoint;
        let vip = allocated
            .vips
            .iter()
            .find(|vip| vip.network_id == plain.id)
            .context(missing)?;
        Ok(Servers {
            setup,
            members,
            vip: vip.addr.parse::<IpNetwork>()?.ip(),
            published: port,
        })
    }

    /// A member, and the next one.
    fn hop(&self, index: usize) -> [&(&'a Node, Peer); 2] {
        [index, index + 1].map(|index| &self.members[index % self.members.len()])
    }

    /// Returns each outcome with the index of its member.
    async fn run_clients(
        &self,
        results: &mut Results,
    ) -> Result<Vec<(usize, Check, Result<(), Fault>)>> {
        let (deployer, networks) = (&self.setup.deployer, network_ids(self.setup));
        let nodes = Vec::from_iter(self.members.iter().map(|(node, _)| *node));
        let hops = (0..nodes.len()).map(|index| self.hop(index));
        let ring = Ring {
            name: format!("{}.{}", deployer.name("server"), self.setup.plain.name),
            vip: self.vip,
            next: hops
                .map(|[(node, _), (_, peer)]| (node.id.clone(), peer.clone()))
                .collect(),
        };
        let (clients, visitors) = tokio::join!(
            deployer.run::<Outcomes>("client", Role::Client(ring.clone()), &networks, &nodes),
            deployer.run::<Outcomes>(
                "visitor",
                Role::Visitor(ring, self.published),
                &["host"],
                &nodes
            ),
        );
        let mut all = Vec::new();
        for (index, (client, visitor)) in clients?.into_iter().zip(visitors?).enumerate() {
            match client.and_then(|client| Ok([client, visitor?].concat())) {
                Ok(outcomes) => {
                    results.pass(Check::Tasks);
                    all.extend(
                        outcomes
                            .into_iter()
                            .map(|(check, outcome)| (index, check, outcome)),
                    );
                }
                Err(error) => results.fail(Check::Tasks, &nodes[index].name, &format!("{error:#}")),
            }
        }
        Ok(all)
    }

    /// The tasks can't see whether their traffic is encrypted, but a trace runs the real program.
    async fn check_sealed(&self) -> Result<()> {
        let trace = self
            .trace(0, Check::Encryption)
            .await
            .context("can't confirm that the traffic is encrypted")?;
        let sealed = trace.steps.iter().find(|step| step.at == "crypt worker");
        sealed
            .map(drop)
            .context("the traffic is not encrypted: see 'overlay-dp swarm status'")
    }

    /// Why a trace of a check's packet fails, with the remedy.
    async fn traced_cause(&self, index: usize, check: Check) -> Option<String> {
        let trace = self.trace(index, check).await.ok()?;
        let step = Step::worst(trace.all_steps())?;
        Some(
            step.explanation()
                + &String::from_iter(step.advice.iter().map(|advice| format!(": {advice}"))),
        )
    }

    /// The clients have ended, so the server on their node stands in for them.
    async fn trace(&self, index: usize, check: Check) -> Result<Trace> {
        let [(_, own), (node, peer)] = self.hop(index);
        let (from, to, port) = match check {
            Check::PublishedPort => (own.node, Some(node.name.clone()), self.published),
            Check::Encryption => (
                own.encrypted,
                peer.encrypted.map(|ip| ip.to_string()),
                ECHO_PORT,
            ),
            Check::Vip => (Some(own.plain), Some(self.vip.to_string()), ECHO_PORT),
            _ => (Some(own.plain), Some(peer.plain.to_string()), ECHO_PORT),
        };
        let (from, to) = from.zip(to).context("an address is missing")?;
        let request = TraceRequest {
            from: from.to_string(),
            to,
            network: None,
            protocol: Protocol::Tcp,
            port,
            size: None,
            connect: None,
        };
        self.setup.access.post("/v1/trace", &request).await
    }
}

/// The plain network comes first, so that the published port leads through it.
fn network_ids<'a>(setup: &'a Setup) -> Vec<&'a str> {
    [&setup.plain]
        .into_iter()
        .chain(&setup.encrypted)
        .map(|network| &*network.id)
        .collect()
}
