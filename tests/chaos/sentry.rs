//! A network on which denied and allowed traffic is sent all the time.
//!
//! ```text
//!   host3                                     host4
//!   vault    denies what it receives from ──┐
//!   jail     denies what it sends to ───────┴─ named, task, single, ranged; outside
//!   sealed   denies everything
//!   web      allows only ───────────────────── ally, friend, also by a VIP; a published port
//!   caller   gets each connection's bytes from one of ── flapping2, flapping3; flapping1 on host3
//! ```
//!
//! Each kind of selector has its own peer, so no policy hides the failure of another.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, Counts, Flapping, FlowSpec, Flows, Lab, Ns, Style};

use crate::chaos::HEALED;
use crate::chaos::checks::wait_ok;

pub const NETWORK: &str = "watched";
/// A manager with the containers that have policies, and a worker with their peers.
pub const HOSTS: [usize; 2] = [3, 4];
/// The peers that are denied: name, options, and the selector that stands for it.
const PEERS: [(&str, &str, &str); 4] = [
    ("named", "--ip 10.77.0.10", "container:named"),
    ("task", "--ip 10.77.0.11 --service tasks", "service:tasks"),
    ("single", "--ip 10.77.0.12", "10.77.0.12"),
    ("ranged", "--ip 10.77.0.17", "10.77.0.16/30"),
];
const VIP: [u8; 4] = [10, 77, 0, 100];
const PUBLISHED: u16 = 8080;
const FLAPPING_VIP: [u8; 4] = [10, 77, 0, 101];
const FLAPPING_PORT: u16 = 8081;

pub struct Sentry<'a> {
    lab: &'a Lab,
    flows: Flows,
    flapping: Flapping,
    /// With their hosts. The first are [`PEERS`], then comes `web`.
    containers: Vec<(usize, Container)>,
    /// The names of the deny policies.
    policies: Vec<String>,
    /// The denied flows, each with its counts when it was denied.
    denied: Vec<(usize, Counts)>,
    /// The allowed flows.
    allowed: Vec<usize>,
    /// How many pairs of ports are in use.
    ports: u16,
}

impl<'a> Sentry<'a> {
    /// Creates the network, and starts the allowed flows.
    pub fn start(lab: &'a Lab) -> Result<Sentry<'a>> {
        let mut sentry = Sentry {
            lab,
            flows: Flows::start(),
            flapping: Flapping::default(),
            containers: Vec::new(),
            policies: Vec::new(),
            denied: Vec::new(),
            allowed: Vec::new(),
            ports: 0,
        };
        let (host, vip) = (lab.host(HOSTS[0]), IpAddr::from(VIP));
        host.overlay(&format!("network create {NETWORK} --subnet 10.77.0.0/24"))?;
        let ports = format!("-p {PUBLISHED}:{PUBLISHED} -p {PUBLISHED}:{PUBLISHED}/udp");
        host.overlay(&format!(
            "service create web --network {NETWORK} --ip {vip} {ports}"
        ))?;
        for (name, options, _) in PEERS {
            sentry.attach(HOSTS[1], name, options)?;
        }
        let web = sentry.attach(HOSTS[0], "web", "--ip 10.77.0.14 --service web")?;
        host.overlay(&format!(
            "policy add published --network {NETWORK} --to service:web --from outside"
        ))?;
        let entrance = lab.host(HOSTS[1]).ip.into();
        sentry.add_allowed(lab.router(), &web.ns, (entrance, PUBLISHED))?;
        sentry.allow("ally", "--ip 10.77.0.13 --service allies", "service:allies")?;
        sentry.add_flapping_service()?;
        Ok(sentry)
    }

    /// Adds a service whose connections keep being redispatched, at its VIP and at a published port.
    fn add_flapping_service(&mut self) -> Result<()> {
        let (host, vip) = (self.lab.host(HOSTS[0]), IpAddr::from(FLAPPING_VIP));
        host.overlay(&format!(
            "service create flapping --network {NETWORK} --ip {vip} -p {FLAPPING_PORT}:80"
        ))?;
        for (number, host) in (1..).zip([HOSTS[0], HOSTS[1], HOSTS[1]]) {
            let options = format!("--ip 10.77.0.11{number} --service flapping");
            let task = self.attach(host, &format!("flapping{number}"), &options)?;
            self.flapping.add_server(&task.ns, 80);
        }
        let client = self.attach(HOSTS[0], "caller", "--ip 10.77.0.110")?;
        self.flapping.add_client(&client.ns, (vip, 80).into());
        self.flapping
            .add_client(self.lab.router(), (host.ip, FLAPPING_PORT).into());
        Ok(())
    }

    /// Adds a peer that `selector` allows to reach `web`, directly and by its VIP, and to be reached by it.
    pub fn allow(&mut self, name: &str, options: &str, selector: &str) -> Result<()> {
        let web = self.containers[PEERS.len()].1.clone();
        let peer = self.attach(HOSTS[1], name, options)?;
        for rule in [
            format!("{name}-in --to service:web --from {selector}"),
            format!("{name}-out --egress --from service:web --to {selector}"),
        ] {
            let line = format!("policy add {rule} --network {NETWORK} --force");
            self.lab.host(HOSTS[0]).overlay(&line)?;
        }
        peer.wait_reaches(&web, HEALED)?;
        self.ports += 4;
        self.add_allowed(&peer.ns, &web.ns, (web.ip, self.ports))?;
        self.add_allowed(&peer.ns, &web.ns, (VIP.into(), self.ports + 1))?;
        self.add_allowed(&web.ns, &peer.ns, (peer.ip, self.ports))?;
        self.check_allowed()
    }

    /// Adds containers whose names end with `suffix`, lets flows of this style reach them and their
    /// peers, and then denies these flows.
    pub fn deny(&mut self, suffix: u8, style: Style) -> Result<()> {
        let host = self.lab.host(HOSTS[0]);
        let mut attach = |name: &str, offset: u8| {
            let options = format!("--ip 10.77.0.{}", 20 + 10 * suffix + offset);
            self.attach(HOSTS[0], &format!("{name}{suffix}"), &options)
        };
        let (vault, jail, sealed) = (
            attach("vault", 0)?,
            attach("jail", 1)?,
            attach("sealed", 2)?,
        );
        let peer = |index: usize| {
            let Container { ns, ip, .. } = &self.containers[index].1;
            (ns.clone(), *ip)
        };
        let mut routes = Vec::new();
        for (index, (_, _, selector)) in PEERS.into_iter().enumerate() {
            routes.push((&vault, false, selector, peer(index)));
            routes.push((&jail, true, selector, peer(index)));
        }
        let other = self.lab.host(HOSTS[1]);
        routes.extend([
            (
                &vault,
                false,
                "outside",
                (other.ns.clone(), other.ip.into()),
            ),
            (
                &jail,
                true,
                "outside",
                (self.lab.router().clone(), host.gateway().into()),
            ),
            (&sealed, false, "any", peer(0)),
            (&sealed, true, "any", peer(0)),
        ]);
        let mut flows = Vec::new();
        for (own, is_egress, _, (ns, ip)) in &routes {
            flows.extend(match is_egress {
                true => self.add_flows(&own.ns, (ns, *ip), style)?,
                false => self.add_flows(ns, (&own.ns, own.ip), style)?,
            });
        }
        self.wait_arrivals(&flows)?;
        for (Container { name, .. }, is_egress, selector, _) in routes {
            let policy = format!("deny{}", self.policies.len());
            let rule = match is_egress {
                true => format!("--egress --from container:{name} --to {selector}"),
                false => format!("--to container:{name} --from {selector}"),
            };
            host.overlay(&format!(
                "policy add {policy} --network {NETWORK} {rule} --action deny"
            ))?;
            self.policies.push(policy);
        }
        self.flows.settle()?;
        let counted = |index| (index, self.flows.counts(index));
        self.denied.extend(flows.into_iter().map(counted));
        Ok(())
    }

    /// Checks that no denied packet has ever arrived.
    pub fn check_denied(&self) -> Result<()> {
        let leak = |&(index, before): &(usize, Counts)| {
            let now = self.flows.counts(index);
            let has_leaked = now.arrived() != before.arrived();
            let flow = || self.flows.describe(index);
            has_leaked.then(|| format!("{}: from {before:?} to {now:?}", flow()))
        };
        let leaks: Vec<String> = self.denied.iter().filter_map(leak).collect();
        ensure!(leaks.is_empty(), "denied packets have arrived: {leaks:#?}");
        Ok(())
    }

    /// Checks that the allowed flows carry traffic both ways, and have never lost a datagram.
    pub fn check_allowed(&self) -> Result<()> {
        let what = "allowed traffic flows, without loss";
        self.flows.wait(what, &self.allowed, |before, now| {
            now.sent > before.sent
                && now.datagrams >= now.sent
                && now.replies > before.replies
                && now.accepted > before.accepted
                && now.server_read > before.server_read
                && now.client_read > before.client_read
        })
    }

    /// Shows that the denied flows were still being sent and counted, and removes everything.
    pub fn finish(self) -> Result<()> {
        self.check_denied()?;
        let host = self.lab.host(HOSTS[0]);
        host.overlay(&format!("policy rm {}", self.policies.join(" ")))?;
        let flows: Vec<usize> = self.denied.iter().map(|it| it.0).collect();
        self.wait_arrivals(&flows)?;
        drop(self.flows);
        let tally = self.flapping.finish()?;
        ensure!(tally.served > 0, "{tally:?}");
        for (number, container) in &self.containers {
            container.detach(self.lab.host(*number))?;
        }
        host.overlay("service rm web flapping")?;
        let line = format!("network rm {NETWORK}");
        wait_ok(&line, || host.overlay(&line))
    }

    fn attach(&mut self, host: usize, name: &str, options: &str) -> Result<Container> {
        let ns = self.lab.add_container(name)?;
        let options = format!("--network {NETWORK} {options}");
        let container = Container::attach(self.lab.host(host), &ns, name, &options)?;
        self.containers.push((host, container.clone()));
        Ok(container)
    }

    fn add_allowed(&mut self, client: &Ns, server: &Ns, to: (IpAddr, u16)) -> Result<()> {
        let spec = FlowSpec {
            client: client.clone(),
            client_port: 0,
            server: server.clone(),
            to: to.into(),
            style: Style::Streams,
        };
        // The other host may not have the service's task yet.
        wait_ok("an allowed flow starts", || {
            self.allowed.push(self.flows.add(spec.clone())?);
            Ok(())
        })
    }

    /// Adds a flow from a high port to a low one, and one from a low port to a high one.
    fn add_flows(
        &mut self,
        client: &Ns,
        (server, ip): (&Ns, IpAddr),
        style: Style,
    ) -> Result<[usize; 2]> {
        self.ports += 4;
        let add = |client_port: u16, port: u16| {
            self.flows.add(FlowSpec {
                client: client.clone(),
                client_port: client_port + self.ports,
                server: server.clone(),
                to: (ip, port + self.ports).into(),
                style,
            })
        };
        // The kernel gives no other socket a port above 60999.
        Ok([add(61_000, 7000)?, add(20_000, 62_000)?])
    }

    fn wait_arrivals(&self, flows: &[usize]) -> Result<()> {
        let arrive = self.flows.wait("packets arrive", flows, |before, now| {
            now.datagrams > before.datagrams && now.syns > before.syns
        });
        arrive.context("without a policy")
    }
}
