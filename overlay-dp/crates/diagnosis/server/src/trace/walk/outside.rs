//! The steps of a packet whose destination is outside its network.

use std::net::SocketAddr;

use anyhow::Result;
use overlay_api::trace::{Protocol, Step};
use overlay_common::policy::ICMP;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};

use super::Walk;
use crate::trace::{advice, cluster_ip, resolve};

impl Walk<'_> {
    /// The last steps of a packet that leaves its container through an interface that Docker has added.
    pub(super) async fn docker_exit(&self) -> Result<Option<Vec<Step>>> {
        let (protocol, port) = match self.ask.protocol {
            Protocol::Tcp => (PROTO_TCP, self.ask.port),
            Protocol::Udp => (PROTO_UDP, self.ask.port),
            Protocol::Icmp => (ICMP, 0),
        };
        let exit = self
            .ctx
            .trace_docker_exit(self.port, (self.dst, port).into(), protocol)
            .await?;
        let Some(exit) = exit else {
            return Ok(self.ingress_exit().await?.map(|step| vec![step]));
        };
        if let Some(denial) = exit.denial {
            let step = self.step("route", false, "").denied(&denial);
            return Ok(Some(vec![step.advice(advice::about("policy"))]));
        }
        let mut says = format!(
            "{} is outside the network: Docker routes the packet",
            self.dst
        );
        if let Some(name) = &exit.network {
            says += &format!(" through network '{name}'");
        }
        if !exit.is_filtered {
            says += ", which has another driver, so no policy filters it";
        }
        let step = self
            .warn_of_other_network(self.step("route", true, says))
            .await;

        Ok(Some(
            match self.port.bridge.as_ref().filter(|_| exit.network.is_none()) {
                Some(bridge) => vec![
                    step,
                    self.ctx
                        .trace_from_interface(
                            &bridge.ifname,
                            &self.ask,
                            (exit.source, self.dst),
                            None,
                        )
                        .await?,
                ],
                None => vec![step.unchecked("Docker's bridges and their rules")],
            },
        ))
    }

    /// The last step of a packet that a task routes into Docker's ingress network.
    async fn ingress_exit(&self) -> Result<Option<Step>> {
        if self.port.mesh_ip.is_none() || self.port.source_for(self.dst).await? != self.port.mesh_ip
        {
            return Ok(None);
        }
        let says = format!(
            "{} is in the subnet of Docker's ingress network, which each task with published ports is on",
            self.dst
        );
        let step = self.step("route", false, &says).cause(says);
        Ok(Some(step.advice(
            "create the ingress network again with another subnet, or use another address",
        )))
    }

    /// Adds a cause if a container on another network has the destination address. A machine outside may have it too.
    async fn warn_of_other_network(&self, step: Step) -> Step {
        let mut networks = self.ctx.cluster.networks().into_iter();
        let Some(network) = networks.find(|network| network.offset_of(self.dst).is_some()) else {
            return step;
        };
        match resolve::tasks_at(self.ctx, &network, &[self.dst])
            .await
            .pop()
        {
            Some(task) => {
                let owner = task.endpoint.service.unwrap_or(task.endpoint.name);
                step.cause(format!(
                    "{} is the address of {owner} on {}, which the sender is not on",
                    self.dst, network.name
                ))
                .advice("use its name, or tell the proxy which network they share")
            }
            None => step,
        }
    }

    /// Follows kube-proxy's DNAT, if the destination is a ClusterIP. Returns whether the packet goes
    /// on.
    pub(super) async fn cluster_ip(&mut self) -> bool {
        let to = SocketAddr::new(self.dst, self.ask.port);
        let Some((step, next)) = cluster_ip::follow(self.ctx, self.ask.protocol, to).await else {
            return true;
        };
        self.steps.push(step);
        if let Some(next) = next {
            (self.dst, self.ask.port) = (next.ip(), next.port());
        }
        // A pod may always reach itself.
        next.is_some() && self.dst != self.src
    }

    /// Why a packet can't leave the network, and what to do about it.
    pub(super) async fn no_way_out(&self) -> Result<(String, &'static str)> {
        if self.network.internal {
            let says = format!("'{}' is internal: nothing leaves it", self.network.name);
            return Ok((says, "use a network that was created without --internal"));
        }
        let problem = self.ctx.wait_for_egress(self.network).await?;
        let problem = problem.unwrap_or_else(|| "its route out has just been set up".to_owned());
        let says = format!(
            "'{}' has no route out of this host: {problem}",
            self.network.name
        );
        Ok((says, "'overlay-dp verify' on this host says more"))
    }
}
