//! The parts of a trace in which a host routes the packet: out of a network, or into one.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use overlay_api::PortProtocol;
use overlay_api::trace::{Step, TraceRequest};
use overlay_common::wire::PROTO_UDP;
use overlay_core::model::SubnetAlias;
use overlay_host::uplink::is_for_containers;
use overlay_host::{Netlink, Routed};
use overlay_netfilter::firewall::{Connection, Endpoint, Nat, Publisher, Route};
use overlay_netfilter::nftables::Hook;

use super::rules::{Backend, Rules, is_addressed, number_of};
use crate::egress::listeners::has_listener;
use crate::host_firewall::bridge::RESTORE_RULES;
use crate::host_firewall::container::protocol_and_port;
use crate::host_firewall::inspect::{forwards_ipv4, indexed, interface_to, named, with_firewall};
use crate::host_firewall::messages::{Obstacle, culprit, describe, obstacle};
use crate::ifnames::ROUTER_PREFIX;

/// The first packet of a connection from a container, which reaches the host through a router or Docker's bridge.
pub struct Departure {
    ifname: String,
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    port: Option<u16>,
    denial: Option<String>,
}

impl Departure {
    /// The packet of a trace, which comes in on the interface `ifname`. `denial` says why its
    /// sender's egress rules deny it, if they do.
    pub fn new(
        ifname: &str,
        ask: &TraceRequest,
        (source, destination): (IpAddr, IpAddr),
        denial: Option<String>,
    ) -> Self {
        let (protocol, port) = protocol_and_port(ask, destination);
        Departure {
            ifname: ifname.to_owned(),
            source,
            destination,
            protocol,
            port,
            denial,
        }
    }

    /// Adds to the step of a packet for the host itself that nothing listens, if so.
    fn check_listener(&self, step: Step) -> Result<Step> {
        let protocol = if self.protocol == PROTO_UDP {
            PortProtocol::Udp
        } else {
            PortProtocol::Tcp
        };
        Ok(
            match self
                .port
                .map(|port| SocketAddr::new(self.destination, port))
            {
                Some(to) if !has_listener(protocol, to)? => {
                    let cause = format!("no program of {} listens on {to}", step.host);
                    step.cause(cause)
                        .advice("bind the server to that address, and not only to 127.0.0.1")
                }
                _ => step,
            },
        )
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
    let source = SubnetAlias::apply(&rules.aliases(), departure.source);
    let destination = departure.destination;
    let step = |good, says: &str| Step::new(here, "host", good, says);
    let router = named(&departure.ifname).context("the network's interface is gone")?;
    let (host, is_bridged) = (Netlink::new()?, !router.name.starts_with(ROUTER_PREFIX));
    let routed = host.look_up_route(destination, Some((source, router.index)));
    let (hook, output) = match routed.await? {
        // We only turn forwarding on for the traffic of our own interfaces.
        Routed::Through(_) | Routed::Nowhere
            if is_bridged && destination.is_ipv4() && !forwards_ipv4()? =>
        {
            let step = step(false, "the host does not forward it")
                .cause(format!("net.ipv4.ip_forward is 0 on {here}"));
            return Ok(step.advice("set net.ipv4.ip_forward to 1 there, also in /etc/sysctl.d"));
        }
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
        let step = step(false, "").denied(denial);
        return Ok(step.advice("a policy of the sender must allow it: see 'overlay-dp policy ls'"));
    }
    let passes = match &output {
        Some(output) if output.name.starts_with(ROUTER_PREFIX) => {
            let step = step(false, "dropped: networks don't reach each other").cause(format!(
                "{destination} is in a network that the sender is not on"
            ));
            return Ok(step.advice("attach the container to both networks, or publish the port"));
        }
        Some(output) if is_bridged && is_for_containers(&output.name) => {
            let says = format!(
                "{here} routes {destination} to its containers on {}",
                output.name
            );
            let step = step(true, &says)
                .cause(says)
                .unchecked("Docker's rules between its bridges");
            return Ok(
                step.advice("if that address is a machine's, give the bridge another subnet")
            );
        }
        Some(output) => step(
            true,
            &format!("leaves the network, through {}", output.name),
        )
        .unchecked(format!("the way from {here} to {destination}")),
        None => departure.check_listener(step(true, "this is the host's own address"))?,
    };
    let (route, client, nat) = if hook == Hook::Forward {
        (Route::Forward(output), departure.source, Nat::Masquerade)
    } else {
        (Route::Local, source, Nat::None)
    };
    let connection = Connection {
        protocol: departure.protocol,
        input: Some(router),
        route,
        client: Endpoint::at(client).with_alias(source),
        server: match departure.port {
            Some(port) => Endpoint::at(destination).with_port(port),
            None => Endpoint::at(destination),
        },
        nat,
    };
    let mut step = check_firewall(
        connection.clone(),
        passes.unchecked("other programs' NAT rules"),
    )
    .await?;
    if is_bridged {
        // The remedies are worded for our own interfaces.
        for ours in ['+', '*'].map(|wildcard| format!("{ROUTER_PREFIX}{wildcard}")) {
            step.advice = step
                .advice
                .map(|advice| advice.replace(&ours, &departure.ifname));
        }
        if hook == Hook::Forward
            && !with_firewall(move |firewall| firewall.may_masquerade(&connection)).await?
        {
            // A drop then has the same cause: Docker's rules are gone.
            if step.good {
                step = step.cause(format!(
                    "no rule on {here} masquerades it, so replies can't find {source}"
                ));
            }
            step = step.advice(RESTORE_RULES);
        }
    }
    Ok(step)
}

/// What becomes of a packet from outside.
pub struct Entry {
    /// What the host does with it.
    pub step: Step,
    /// The container's address and port that it is forwarded to, if it is.
    pub backend: Option<SocketAddr>,
    /// The source address that it has in the container's network.
    pub source: IpAddr,
}

/// Follows a packet with this source, destination and protocol from outside to a published port.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn enter(
    here: &str,
    rules: &Rules,
    (client, to, protocol): (IpAddr, SocketAddr, PortProtocol),
) -> Result<Entry> {
    let stops = |says: String, advice: &str| {
        let step = Step::new(here, "host", false, says).advice(advice);
        Ok(Entry {
            step,
            backend: None,
            source: client,
        })
    };
    let (number, name) = (
        number_of(protocol),
        format!("{}/{}", to.port(), protocol.name()),
    );
    let mut published = rules.published.iter();
    let untranslated = async || {
        Ok(Entry {
            step: unpublished(here, client, to, protocol).await?,
            backend: None,
            source: client,
        })
    };
    let Some((publish, backends)) = published.find(|(it, _)| is_addressed(it, number, to)) else {
        return untranslated().await;
    };
    let options = rules.port_options.get(publish);
    if options.is_some_and(|it| !it.is_bound_to(to.ip())) {
        let says = format!("refused: port {name} is not bound to {}", to.ip());
        return stops(says, "see the service's label overlay-dp.bind");
    }
    let open = backends
        .iter()
        .filter(|it| !it.draining && it.ip.is_ipv4() == client.is_ipv4());
    let open: Vec<Backend> = open.copied().collect();
    let Some(Backend { ip, via, port, .. }) = open.first() else {
        // Since Docker 29.8, its proxy serves the IPv6 clients of a network without IPv6.
        if client.is_ipv6() && has_listener(protocol, to)? {
            return untranslated().await;
        }
        let says = format!("port {name} has no ready task with an address of the client's family");
        return stops(
            says,
            "'overlay-dp service ps' lists the tasks, and 'overlay-dp verify' what this host lacks",
        );
    };
    if ip == via && options.is_some_and(|options| options.is_balanced) {
        let says = format!("port {name} has no ready task, so connections are held or refused");
        return stops(
            says,
            "'overlay-dp service ps' says which, and lists the tasks",
        );
    }
    let real = SubnetAlias::resolve(&rules.aliases(), *ip);
    let backend = SocketAddr::new(real, port + (to.port() - publish.host_port));
    let mut passes = Step::new(
        here,
        "host",
        true,
        format!("published port {name} leads to {backend}"),
    );
    if open.len() > 1 {
        passes = passes.detail(format!(
            "another connection may go to another of {} tasks",
            open.len()
        ));
    }
    let source = SubnetAlias::apply(&client_aliases(rules, real), client);
    if source != client {
        passes = passes.detail(format!(
            "a container could have the address {client}, so the client appears as {source}"
        ));
    }
    let host = Netlink::new()?;
    let output = interface_to(&host, *ip)
        .await?
        .filter(|output| output.name.starts_with(ROUTER_PREFIX));
    if output.is_none() {
        let says = format!("the host doesn't route {ip} into its network");
        return stops(says, "'overlay-dp verify' on this host says why");
    }
    let connection = Connection {
        protocol: number,
        input: interface_to(&host, client)
            .await?
            .filter(|input| !input.name.starts_with(ROUTER_PREFIX)),
        route: Route::Forward(output),
        client: Endpoint::at(client).with_port(Endpoint::CLIENT_PORT),
        server: Endpoint::at(SubnetAlias::resolve(&rules.aliases(), *via))
            .with_alias(*via)
            .with_port(backend.port()),
        nat: Nat::Published {
            address: Some(to.ip()),
            port: Some(to.port()),
            by: Publisher::Agent,
        },
    };
    let passes = passes.unchecked(format!("the path from {client} to {here}"));
    let step = check_firewall(connection, passes).await?;
    let backend = step.good.then_some(backend);
    Ok(Entry {
        step,
        backend,
        source,
    })
}

/// What the host does with a packet from outside to a port that we don't publish.
async fn unpublished(
    here: &str,
    client: IpAddr,
    to: SocketAddr,
    protocol: PortProtocol,
) -> Result<Step> {
    let name = format!("{}/{}", to.port(), protocol.name());
    if !has_listener(protocol, to)? {
        let says = format!(
            "overlay-dp doesn't publish port {name} at {}, and no program listens there",
            to.ip()
        );
        return Ok(Step::new(here, "socket", false, says)
            .advice("'overlay-dp service ls' and 'container ls' list the published ports"));
    }
    // Docker and podman bind the ports that they publish themselves.
    let says = format!("another program serves port {name}, as Docker does with mode=host");
    let step = Step::new(here, "host", true, says).unchecked("the path to that program");
    let input = interface_to(&Netlink::new()?, client).await?;
    let connection = Connection {
        protocol: number_of(protocol),
        input,
        route: Route::Local,
        client: Endpoint::at(client).with_port(Endpoint::CLIENT_PORT),
        server: Endpoint::at(to.ip()).with_port(to.port()),
        nat: Nat::None,
    };
    let predictions = with_firewall(move |firewall| firewall.predict(&connection)).await?;
    let Some(dropping) = predictions.iter().find(|prediction| prediction.is_certain) else {
        return Ok(step);
    };
    // The chains for input don't see what an engine forwards to its container, so this may not stop it.
    let cause = format!(
        "{here} drops it by {}, unless an engine forwards that port",
        culprit(dropping)
    );
    Ok(step
        .cause(cause)
        .advice(format!("accept port {name} from {client} there")))
}

/// A step for the replies to a client outside, if this host doesn't route them back to it.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn misrouted_reply(here: &str, client: IpAddr) -> Result<Option<Step>> {
    let step = |says: String| Step::new(here, "reply", true, &says).cause(says);
    Ok(match Netlink::new()?.look_up_route(client, None).await? {
        Routed::Local => None,
        Routed::Nowhere => Some(
            step(format!("{here} has no route back to {client}"))
                .advice("add one, or a default route"),
        ),
        // The replies to a client in one of our own subnets have routes of their own.
        Routed::Through(index) => indexed(index)
            .filter(|output| {
                is_for_containers(&output.name) && !output.name.starts_with(ROUTER_PREFIX)
            })
            .map(|output| {
                step(format!(
                    "{here} routes the replies for {client} to its containers on {}",
                    output.name
                ))
                .advice("if that address is a machine's, give the bridge another subnet")
            }),
    })
}

/// The aliases under which the container with this address sees clients from outside.
fn client_aliases(rules: &Rules, container: IpAddr) -> Vec<SubnetAlias> {
    let subnets = rules.routers.iter().flat_map(|router| {
        let own = router
            .subnets
            .iter()
            .filter(|subnet| subnet.contains(container));
        own.copied().chain(router.routed_subnets())
    });
    subnets.map(SubnetAlias::preferred).collect()
}

/// Returns the step `passes`, unless another program's chain drops a packet of the connection.
async fn check_firewall(connection: Connection, mut passes: Step) -> Result<Step> {
    with_firewall(move |firewall| {
        for prediction in firewall.predict(&connection)? {
            if prediction.is_certain {
                let Obstacle { cause, remedy } = obstacle(&connection, &prediction);
                return Ok(Step::new(&passes.host, passes.at, false, cause).advice(remedy));
            }
            let chain = format!("parts of {}", describe(&prediction.base));
            if !passes.unchecked.contains(&chain) {
                passes.unchecked.push(chain);
            }
        }
        if let Some(error) = &firewall.legacy_error {
            passes = passes.unchecked(format!("the rules of iptables-legacy ({error})"));
        }
        Ok(passes)
    })
    .await
}
