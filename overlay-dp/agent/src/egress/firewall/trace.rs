//! The part of a trace in which the sender's host routes the packet.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use overlay_api::trace::{Protocol, Step, TraceRequest};
use overlay_common::wire::{PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use overlay_host::{Netlink, Routed};
use overlay_netfilter::nftables::{Family, Hook, Packet, Status};

use super::obstacles::{Obstacle, describe, indexed, named, obstacle, predict, reversed};
use super::rules::{Rules, is_addressed};
use crate::ifnames::ROUTER_PREFIX;

/// The first packet of a connection from a container, which reaches the host through a router.
pub struct Departure {
    ifname: String,
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    port: Option<u16>,
    denial: Option<String>,
}

impl Departure {
    /// The packet of a trace, which comes in on the router interface `ifname`. `denial` says why its
    /// sender's egress rules deny it, if they do.
    pub fn new(
        ifname: &str,
        ask: &TraceRequest,
        (source, destination): (IpAddr, IpAddr),
        denial: Option<String>,
    ) -> Self {
        let (protocol, port) = match ask.protocol {
            Protocol::Icmp if source.is_ipv4() => (libc::IPPROTO_ICMP as u8, None),
            Protocol::Icmp => (PROTO_ICMPV6, None),
            Protocol::Tcp => (PROTO_TCP, Some(ask.port)),
            Protocol::Udp => (PROTO_UDP, Some(ask.port)),
        };
        Departure {
            ifname: ifname.to_owned(),
            source,
            destination,
            protocol,
            port,
            denial,
        }
    }

    fn is_for_published_port(&self, rules: &Rules) -> bool {
        let to = (self.destination, self.port.unwrap_or(0)).into();
        let mut published = rules.published.iter();
        published.any(|(publish, _)| is_addressed(publish, self.protocol, to))
    }
}

/// Follows a packet through the routes and firewall chains of this host, whose name is `here`.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn step(here: &str, rules: &Rules, departure: &Departure) -> Result<Step> {
    let (source, destination) = (departure.source, departure.destination);
    let step = |good, says: &str| Step::new(here, "host", good, says);
    let router = named(&departure.ifname).context("the network's interface is gone")?;
    let host = Netlink::new()?;
    let routed = host.look_up_route(destination, Some((source, router.index)));
    let (hook, output) = match routed.await? {
        Routed::Local if departure.is_for_published_port(rules) => {
            let step = step(true, "it is for a port that the host publishes");
            return Ok(step.unchecked("the way from that port to its container"));
        }
        Routed::Local => (Hook::Input, None),
        Routed::Through(index) => (Hook::Forward, indexed(index)),
        Routed::Nowhere => {
            let command = format!(
                "ip route get {destination} from {source} iif {}",
                router.name
            );
            let step = step(false, "the host does not route it");
            return Ok(step.advice(format!("'{command}' on the host says why")));
        }
    };
    if let Some(denial) = departure.denial.as_ref().filter(|_| hook == Hook::Forward) {
        let step = step(false, &format!("dropped: policy ({denial})"));
        return Ok(
            step.advice("a policy of the sender must allow it: see 'kubectl get networkpolicy'")
        );
    }
    let mut passes = match &output {
        Some(output) if output.name.starts_with(ROUTER_PREFIX) => {
            let step = step(false, "dropped: networks don't reach each other");
            return Ok(step.advice("attach the container to both networks, or publish the port"));
        }
        Some(output) => step(
            true,
            &format!("leaves the network, through {}", output.name),
        )
        .unchecked(format!("the way from {here} to {destination}")),
        None => step(true, "this is the host's own address"),
    };
    let packet = Packet {
        family: Family::of(source),
        protocol: departure.protocol,
        input: Some(router),
        output,
        source: Some(source),
        destination: Some(destination),
        port: departure.port,
        status: Status::New,
    };
    let reply = (hook == Hook::Forward).then(|| reversed(&packet, Status::Established));
    let predictions = predict(hook, [packet].into_iter().chain(reply).collect()).await?;
    for (packet, prediction) in predictions.drops {
        if prediction.is_certain {
            let Obstacle { cause, remedy } = obstacle(hook, &packet, &prediction);
            return Ok(step(false, &cause).advice(remedy));
        }
        let chain = format!("parts of {}", describe(&prediction.base));
        if !passes.unchecked.contains(&chain) {
            passes.unchecked.push(chain);
        }
    }
    if let Some(error) = predictions.legacy_error {
        passes = passes.unchecked(format!("the rules of iptables-legacy ({error:#})"));
    }
    Ok(passes.unchecked("the host's firewall before and after routing"))
}
