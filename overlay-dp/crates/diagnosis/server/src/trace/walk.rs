//! Follows one packet through the sending host, and asks the receiving host for the rest.

mod outside;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use overlay_agent::peer;
use overlay_agent::{
    ContainerPort, Encapsulation, ProgramOutcome, TableOutcome, TestRun, TestRunResult,
};
use overlay_api::VtepInfo;
use overlay_api::services::describe_hold;
use overlay_api::trace::{Protocol, Step, TraceRequest};
use overlay_core::model::{Endpoint, MacAddr, Network};

use super::arrive::deliver;
use super::packet::{self, Ends};
use super::resolve;
use super::{Arrival, Flow, PATIENCE, advice, both, drop_reason, program_step, underlay};
use crate::ctx::Ctx;
use crate::{peers, services};

/// Traces a packet that this host forwards to a container, from its router on.
pub async fn forward(
    ctx: &Ctx,
    ask: &TraceRequest,
    (network, router): (&Network, &ContainerPort),
    (client, backend): (IpAddr, SocketAddr),
) -> Result<Vec<Step>> {
    let (dst, to) = resolve::receiver(ctx, network, &backend.ip().to_string()).await?;
    let to = to.with_context(|| format!("{dst} is gone, or its host is down: try again"))?;
    let mut walk = Walk::new(ctx, ask, network, router, client, dst);
    walk.ask.port = backend.port();
    walk.sent(to.mac, Some(&to)).await?;
    Ok(walk.steps)
}

/// A packet on its way, with the steps so far.
pub struct Walk<'a> {
    ctx: &'a Ctx,
    /// The request, with the port that the packet has now.
    ask: TraceRequest,
    network: &'a Network,
    port: &'a ContainerPort,
    here: String,
    src: IpAddr,
    dst: IpAddr,
    steps: Vec<Step>,
}

impl<'a> Walk<'a> {
    /// A packet that enters the network at one of this host's ports.
    pub fn new(
        ctx: &'a Ctx,
        ask: &TraceRequest,
        network: &'a Network,
        port: &'a ContainerPort,
        src: IpAddr,
        dst: IpAddr,
    ) -> Self {
        Walk {
            ctx,
            ask: ask.clone(),
            network,
            port,
            here: ctx.cluster.me().name,
            src,
            dst,
            steps: Vec::new(),
        }
    }

    /// Follows the packet from the port's container on.
    pub async fn send(mut self) -> Result<Vec<Step>> {
        let (_, to) = resolve::receiver(self.ctx, self.network, &self.dst.to_string()).await?;
        self.all(to.as_ref()).await?;
        Ok(self.steps)
    }

    fn step(&self, at: &str, good: bool, says: impl Into<String>) -> Step {
        Step::new(&self.here, at, good, says)
    }

    async fn test_run(&self, frame: Vec<u8>) -> Result<TestRunResult> {
        let port = Some(self.port.local.port_ifindex);
        let run = TestRun {
            port,
            sealed: false,
            frame,
        };
        self.ctx.test_run(run).await
    }

    /// Runs the stages in order, until one stops the packet.
    async fn all(&mut self, to: Option<&Endpoint>) -> Result<()> {
        if !self.container().await? {
            return Ok(());
        }
        if self.dst == self.src {
            return self
                .deliver(self.port.local.port_ifindex, Some(self.dst))
                .await;
        }
        if !self.is_near() && !self.cluster_ip().await {
            return Ok(());
        }
        if !self.is_near()
            && let Some(steps) = self.docker_exit().await?
        {
            self.steps.extend(steps);
            return Ok(());
        }
        let Some(dst_mac) = self.neighbour().await? else {
            return Ok(());
        };
        self.sent(dst_mac, to).await
    }

    fn flow(&self) -> Flow {
        Flow {
            source: self.src,
            protocol: self.ask.protocol,
            port: self.ask.port,
        }
    }

    async fn deliver(&mut self, ifindex: u32, to: Option<IpAddr>) -> Result<()> {
        self.steps
            .extend(deliver(self.ctx, ifindex, to, self.flow()).await?);
        Ok(())
    }

    /// Whether the container can send.
    async fn container(&mut self) -> Result<bool> {
        let local = &self.port.local;
        let at = format!("container {}", self.port.endpoint.name);
        let link = overlay_host::Netlink::new()?.link(&local.port).await?;
        let hooks = self.ctx.status().await?.hooks;
        let hook = hooks
            .into_iter()
            .find(|hook| hook.ifindex == local.port_ifindex);
        let attached = hook
            .as_ref()
            .map_or("MISSING", |hook| hook.attached.as_str());
        let mut step = self.step(&at, true, "sends").detail(format!(
            "interface {} in {}, port {}, program {attached}",
            local.ifname, local.netns, local.port,
        ));
        for network in self
            .port
            .labels
            .foreign_networks()
            .filter(|network| network.reaches_containers())
        {
            step.details.push(format!(
                "it is also on network '{}' of another driver, where no policy filters traffic \
                 between containers",
                network.name
            ));
        }
        let problem = match link {
            None => Some(("its port is gone", "add the container again")),
            Some(link) if !link.up => {
                Some(("its port is down", "set it up again: 'ip link set … up'"))
            }
            Some(link) if !link.carrier => {
                Some(("its interface is down", "set it up inside the container"))
            }
            Some(_) if attached == "MISSING" => Some((
                "somebody has removed the program from its port",
                "attach it again: 'overlay-dp verify --repair' on its host",
            )),
            Some(_) => None,
        };
        let good = problem.is_none();
        self.steps.push(match problem {
            None => step,
            Some((says, advice)) => step.fails(says).advice(advice),
        });
        Ok(good)
    }

    /// Asks the data path for the MAC that the container would send to: the destination's or the gateway's.
    async fn neighbour(&mut self) -> Result<Option<MacAddr>> {
        let near = self.is_near();
        let gateway = self
            .network
            .gateways()
            .find(|gw| gw.is_ipv4() == self.dst.is_ipv4());
        let asked = match (near, gateway) {
            (true, _) => self.dst,
            (false, Some(gateway)) => gateway,
            (false, None) => {
                let says = format!(
                    "{} is outside the network, which has no gateway of its family",
                    self.dst
                );
                self.steps.push(
                    self.step("neighbour", false, says)
                        .advice("use an address of the network"),
                );
                return Ok(None);
            }
        };
        let question = packet::question(self.port.endpoint.mac, self.src, asked)?;
        let result = self.test_run(question).await?;
        let mut step = self.step("neighbour", true, "");
        step.details = both(&result);
        let (mac, step) = match (&result.tables, &result.programs) {
            (TableOutcome::Answered(mac), _) => {
                step.says = match near {
                    true => format!("{asked} is at {mac}"),
                    false => format!(
                        "{} is outside the network: to the gateway {asked}, at {mac}",
                        self.dst
                    ),
                };
                (Some(*mac), step)
            }
            (TableOutcome::Dropped(reason), _) => {
                let step = step.fails(format!("the query for {asked} is dropped: {reason}"));
                let advice = advice::for_sender(reason, self.port, self.network);
                (None, step.advice(advice))
            }
            _ => {
                let network = &self.network.name;
                let step = step.fails(format!("nobody on {network} has {asked}"));
                let step = step.cause(format!(
                    "{asked} is in the subnet of {network}, where no container has it"
                ));
                let advice = format!(
                    "restart a client that has kept the address of a former container of {}, or if a \
                     machine outside has that address, give the network another subnet{}",
                    self.network.name,
                    resolve::withdrawn(self.ctx),
                );
                (None, step.advice(advice))
            }
        };
        self.steps.push(step);
        Ok(mac)
    }

    /// Runs the packet through the port's program, and follows the result.
    async fn sent(&mut self, dst_mac: MacAddr, to: Option<&Endpoint>) -> Result<()> {
        let ends = Ends {
            src_mac: self.port.endpoint.mac,
            dst_mac,
            src: self.src,
            dst: self.dst,
        };
        let frame = packet::build(&ends, self.ask.protocol, self.ask.port, self.ask.size)?;
        let len = frame.len().saturating_sub(14);
        let result = self.test_run(frame).await?;
        let mut step = program_step(&self.here, "port", &result);
        if let Some(reason) = drop_reason(&result) {
            let step = advice::dropped(step, reason, &result);
            let advice = advice::for_sender(reason, self.port, self.network);
            self.steps.push(step.advice(advice));
            return Ok(());
        }
        // The tables end at a VIP, and so don't know the path to its backend.
        let too_big = TableOutcome::ToAgent("too-big");
        let is_too_big = matches!(
            (&result.tables, &result.programs),
            (
                TableOutcome::Balanced,
                Ok(ProgramOutcome::ToAgent("too-big"))
            )
        );
        let last = match if is_too_big { &too_big } else { &result.tables } {
            TableOutcome::Encapsulated(to_vtep) => {
                step.says = format!(
                    "encapsulated for VTEP {}, VNI {}",
                    to_vtep.vtep, self.network.vni
                );
                step.details.push(format!(
                    "{len} bytes of at most {} that fit on the way",
                    to_vtep.mtu
                ));
                self.steps.push(step);
                return self.across(to_vtep, &result).await;
            }
            TableOutcome::Switched(ifindex) => {
                self.steps.push(step.says("given to a port of this host"));
                let ends = (self.src, self.dst);
                match self
                    .ctx
                    .trace_router(*ifindex, &self.ask, ends, result.policy.clone())
                    .await?
                {
                    Some(step) => step,
                    None => return self.deliver(*ifindex, to.map(|_| self.dst)).await,
                }
            }
            TableOutcome::Balanced => {
                self.steps.push(step);
                return self.balanced(&result).await;
            }
            TableOutcome::ToAgent("too-big") => {
                let says = format!(
                    "{len} bytes are too large: the container gets an ICMP error, and sends \
                     smaller packets"
                );
                let advice = "the MTU inside is larger than what fits on the way: 'overlay-dp \
                              vtep ls' shows the path's, and something in the container may drop \
                              ICMP";
                step.fails(says).advice(advice)
            }
            TableOutcome::ToAgent("unknown-destination") if self.is_for_gateway() => {
                step.says("the agent answers for the gateway")
            }
            TableOutcome::ToAgent("unknown-destination") if !self.is_near() => {
                let (says, advice) = self.no_way_out().await?;
                step.fails(says).advice(advice)
            }
            TableOutcome::ToAgent(reason) => {
                let step = step.fails(format!("the agent can't send it: {reason}"));
                step.advice(advice::about(reason))
            }
            other => step
                .says(super::outcome(other))
                .unchecked("what happens to it after that"),
        };
        self.steps.push(last);
        Ok(())
    }

    /// Follows a packet for a service's VIP. The program's output frame shows which backend it has chosen.
    async fn balanced(&mut self, result: &TestRunResult) -> Result<()> {
        let Some(step) = self.steps.last_mut() else {
            return Ok(());
        };
        if self.ask.protocol == Protocol::Icmp {
            step.says = "the agent answers pings to a service's own address".to_owned();
            return Ok(());
        }
        let mut vips = self.ctx.vips().await?.into_iter();
        let vip = vips.find(|vip| vip.vni == self.network.vni && vip.ips.contains(&self.dst));
        if let Some(vip) = vip.filter(|_| self.ask.protocol == Protocol::Tcp)
            && let Some(waiting) = services::waiting(self.ctx, &vip.service).await?
        {
            let hold = describe_hold(waiting);
            step.details.push(format!("the service is {hold}"));
        }
        let chosen = match &result.programs {
            Ok(ProgramOutcome::Sent(frame) | ProgramOutcome::ToSeal(frame)) => {
                packet::destinations(frame)
            }
            _ => None,
        };
        let Some((first, inner)) = chosen else {
            step.good = false;
            step.says = "the service has no task to send it to".to_owned();
            step.advice = Some("'overlay-dp service inspect' lists its tasks".to_owned());
            return Ok(());
        };
        let vteps: Vec<VtepInfo> = self.ctx.vteps().await?;
        let vtep = vteps.into_iter().find(|vtep| vtep.address == first);
        let backend = match &vtep {
            Some(_) => inner.unwrap_or(first),
            None => first,
        };
        step.says = format!("the service's backend for this connection is {backend}");
        self.dst = backend;
        let Some(vtep) = vtep else {
            let says = format!("given to the port of {backend} on this host");
            self.steps.push(self.step("port", true, says));
            let ports: Vec<ContainerPort> = self.ctx.ports().await?;
            let has_it = |port: &&ContainerPort| {
                port.endpoint.vni == self.network.vni && port.endpoint.ips.contains(&backend)
            };
            let port = ports.iter().find(has_it);
            let port = port.with_context(|| format!("{backend} has just gone: try again"))?;
            return self.deliver(port.local.port_ifindex, Some(backend)).await;
        };
        let to = Encapsulation {
            vtep: vtep.address,
            ifindex: 0,
            next_hop: vtep.next_hop.unwrap_or(MacAddr([0; 6])),
            mtu: 0,
            sealed: self.network.encryption().seals() || vtep.path.is_some(),
        };
        self.across(&to, result).await
    }

    /// Adds the crypt worker's step. Returns false if there is no key for that host.
    fn seal(&mut self, to: &Encapsulation) -> bool {
        let members = self.ctx.cluster.members();
        let member = members.iter().find(|member| member.host.vtep == to.vtep);
        let rows = self.ctx.keys.rows();
        let row = rows
            .iter()
            .find(|row| member.is_some_and(|member| member.host.id == row.host));
        let outbound = row.and_then(|row| row.outbound.as_ref());
        let step = match outbound {
            Some(sa) => self.step(
                "crypt worker",
                true,
                format!("sealed as ESP with SPI {:#010x}", sa.spi),
            ),
            None => self
                .step(
                    "crypt worker",
                    false,
                    "dropped: no key is agreed with that host, and nothing is sent unencrypted",
                )
                .advice(advice::about("no-key")),
        };
        self.steps.push(step);
        outbound.is_some()
    }

    /// Whether the destination is an address of the network.
    fn is_near(&self) -> bool {
        let mut subnets = self.network.subnets();
        subnets.any(|family| family.subnet.contains(self.dst))
    }

    fn is_for_gateway(&self) -> bool {
        self.network.gateways().any(|gateway| gateway == self.dst)
    }

    /// Seals the frame if necessary, crosses the underlay, and asks the receiving host's agent for its steps.
    async fn across(&mut self, to: &Encapsulation, result: &TestRunResult) -> Result<()> {
        if to.sealed && !self.seal(to) {
            return Ok(());
        }
        let vteps: Vec<VtepInfo> = self.ctx.vteps().await?;
        let vtep = vteps.into_iter().find(|vtep| vtep.address == to.vtep);
        let step = underlay::cross(self.ctx, &self.here, to, vtep.as_ref()).await?;
        let good = step.good;
        self.steps.push(step);
        let Some(host) = vtep.and_then(|vtep| vtep.host).filter(|_| good) else {
            return Ok(());
        };
        let Ok(ProgramOutcome::Sent(frame) | ProgramOutcome::ToSeal(frame)) = &result.programs
        else {
            let says = "the program's output is unknown, so the other host can't be asked about it";
            let step = self.step("tunnel", true, says);
            self.steps.push(step.unchecked("the receiving host"));
            return Ok(());
        };
        let question = peers::Question::Arrival(Arrival {
            sealed: to.sealed,
            frame: frame.clone(),
            to: self.dst,
            flow: self.flow(),
        });
        match peer::request::<Vec<Step>>(&self.ctx.cluster, host, &question, PATIENCE).await {
            Ok(steps) => self.steps.extend(steps),
            Err(error) => {
                let name = self.ctx.host_label(host);
                let step = Step::new(&name, "agent", false, format!("{error:#}"));
                self.steps.push(step.advice(
                    "its data path may still deliver the packet, but without its agent that can't \
                     be traced",
                ));
            }
        }
        Ok(())
    }
}
