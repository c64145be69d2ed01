//! The rules and routes inside a container, such as the kill switch of a VPN client.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use overlay_api::trace::{Protocol, Step, TraceRequest};
use overlay_common::wire::{PROTO_ICMP, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use overlay_host::{Netlink, Routed};
use overlay_netfilter::firewall::{
    Connection, Endpoint, Firewall, Interface, Nat, Prediction, Route,
};
use overlay_netfilter::nftables::Family;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::inspect::{addresses, indexed, named, run};
use super::messages::describe;
use crate::local::ContainerPort;

/// Adds to a trace's step what a container's own rules do with a connection to it.
///
/// # Errors
/// Fails if the container has ended, or its rules can't be evaluated.
pub async fn check_container_firewall(
    step: Step,
    port: &ContainerPort,
    protocol: u8,
    client: IpAddr,
    server: SocketAddr,
) -> Result<Step> {
    let netns = port.open_container(&Netlink::new()?).await?;
    let ifname = port.local.ifname.clone();
    let predict = move || {
        Firewall::read(run)?.predict(&Connection {
            protocol,
            input: named(&ifname),
            route: Route::Local,
            client: Endpoint::at(client).with_port(Endpoint::CLIENT_PORT),
            server: Endpoint::at(server.ip()).with_port(server.port()),
            nat: Nat::None,
        })
    };
    let predictions = spawn_blocking(move || netns.run(predict)).await???;
    Ok(add_verdict(step, port, &predictions))
}

/// How a packet leaves its container.
pub enum Exit {
    /// Through an interface of one of its networks, unless the step has a cause.
    Known(Step),
    /// Through another interface, such as a VPN's, behind which it can't be followed.
    Foreign(Step),
}

/// The IP protocol number and the destination port of a trace's packet to this address.
pub fn protocol_and_port(ask: &TraceRequest, to: IpAddr) -> (u8, Option<u16>) {
    match ask.protocol {
        Protocol::Icmp if to.is_ipv4() => (PROTO_ICMP, None),
        Protocol::Icmp => (PROTO_ICMPV6, None),
        Protocol::Tcp => (PROTO_TCP, Some(ask.port)),
        Protocol::Udp => (PROTO_UDP, Some(ask.port)),
    }
}

/// Adds to a trace's step what a container's own routes and rules do with a connection from it.
/// `own` has the container's addresses on all its networks.
///
/// # Errors
/// Fails if the container has ended, or its rules can't be evaluated.
pub async fn check_container_exit(
    step: Step,
    (port, own): (&ContainerPort, &[IpAddr]),
    ask: &TraceRequest,
    ip: IpAddr,
) -> Result<Exit> {
    let (protocol, server_port) = protocol_and_port(ask, ip);
    let (name, runtime) = (&port.endpoint.name, Handle::current());
    let client = match port.source_for(ip).await {
        Ok(Some(source)) => Endpoint::at(source),
        _ => Endpoint::any(Family::of(ip)),
    };
    let (netns, own) = (port.open_container(&Netlink::new()?).await?, own.to_vec());
    let predict = move || {
        let _entered = runtime.enter();
        let output = match runtime.block_on(Netlink::new()?.look_up_route(ip, None))? {
            Routed::Through(index) => indexed(index).context("its interface is gone")?,
            Routed::Local => Interface::loopback(),
            Routed::Nowhere => return Ok(None),
        };
        let is_known = output == Interface::loopback()
            || addresses()?.any(|(other, address)| other == output && own.contains(&address.ip()));
        let mut server = Endpoint::at(ip);
        server.ports = server_port.map_or(server.ports, |port| port..=port);
        let predictions = Firewall::read(run)?.predict(&Connection {
            protocol,
            input: None,
            route: Route::Output(output.clone()),
            client: client.with_port(Endpoint::CLIENT_PORT),
            server,
            nat: Nat::None,
        })?;
        anyhow::Ok(Some((predictions, (!is_known).then_some(output.name))))
    };
    let Some((predictions, foreign)) = spawn_blocking(move || netns.run(predict)).await??? else {
        let step = step.cause(format!("{name} has no route to {ip}"));
        return Ok(Exit::Known(
            step.advice("correct the routes inside that container"),
        ));
    };
    let step = add_verdict(step, port, &predictions);
    Ok(match foreign.filter(|_| step.cause.is_none()) {
        Some(output) => Exit::Foreign(
            step.cause(format!(
                "{name} routes it through its own interface {output}"
            ))
            .advice("unless that is intended, correct the routes or the VPN inside that container")
            .unchecked(format!("the path behind {output}")),
        ),
        None => Exit::Known(step),
    })
}

fn add_verdict(step: Step, port: &ContainerPort, predictions: &[Prediction]) -> Step {
    // A rule for NAT may lead to a proxy in the container.
    let mut drops = predictions.iter();
    match drops.find(|prediction| prediction.is_certain && prediction.base.table != "nat") {
        Some(prediction) => {
            let rule = prediction
                .rule
                .as_ref()
                .map_or("its policy".to_owned(), ToString::to_string);
            step.cause(format!(
                "the firewall inside {} drops the connection ({}, by {rule})",
                port.endpoint.name,
                describe(&prediction.base)
            ))
            .advice("allow the other end's network in that container's firewall")
        }
        None if predictions.is_empty() => step,
        None => step.unchecked("parts of the firewall inside the container"),
    }
}
