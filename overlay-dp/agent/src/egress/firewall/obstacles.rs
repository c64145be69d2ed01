//! Finds routes and firewall rules of other programs that stop containers' traffic. Their
//! tables, of nftables and iptables-legacy, are only read.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use ipnetwork::IpNetwork;
use nix::net::if_::if_nametoindex;
use overlay_common::wire::PROTO_TCP;
use overlay_core::model::SubnetAlias;
use overlay_host::{Netlink, Routed};
use overlay_netfilter::nftables::{
    ChainName, Family, Hook, Interface, Packet, Prediction, Published, Status,
};
use tokio::task::spawn_blocking;

use super::path::{Clients, Path};
use super::rules::{Rules, number_of};
use super::rulesets::Rulesets;
use super::{firewalld, iptables};
use crate::ifnames::{ROUTER_PREFIX, name_of};

/// Documentation addresses, whose route is the default route. Nothing is sent to them.
const ANYWHERE: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(198, 51, 100, 1),
    Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1),
);

/// What drops packets, and what to do about it.
#[derive(Clone, Debug)]
pub struct Obstacle {
    /// What drops them.
    pub cause: String,
    /// What to do.
    pub remedy: String,
}

/// Describes routes that lead away from a network, and chains of other programs that drop its TCP
/// connections whatever their destination is.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn find(rules: &Rules) -> Result<Vec<String>> {
    let host = Netlink::new()?;
    let mut problems = Vec::new();
    let mut packets = Vec::new();
    for interface in &rules.routers {
        let Some(router) = named(&interface.ifname) else {
            continue;
        };
        for subnet in interface.routes() {
            let source = an_address(rules, subnet);
            if host.look_up_route(source, None).await? != Routed::Through(router.index) {
                problems.push(format!(
                    "the host does not route {subnet} to {}: see 'ip route get {source}' and 'ip \
                     rule'",
                    interface.ifname
                ));
            }
            let anywhere = match subnet {
                IpNetwork::V4(_) => ANYWHERE.0.into(),
                IpNetwork::V6(_) => ANYWHERE.1.into(),
            };
            let output = match host.look_up_route(anywhere, None).await? {
                Routed::Through(index) => indexed(index),
                Routed::Local | Routed::Nowhere => None,
            };
            let egress = Packet {
                family: Family::of(source),
                protocol: PROTO_TCP,
                input: Some(router.clone()),
                output,
                source: Some(source),
                destination: None,
                port: None,
                status: Status::New,
                published: None,
            };
            let mut backends = rules.published.iter().flat_map(|(_, backends)| backends);
            let inbound = |status| Packet {
                destination: Some(SubnetAlias::resolve(&interface.aliases, source)),
                ..reversed(&egress, status)
            };
            if backends.any(|backend| subnet.contains(backend.ip)) {
                packets.push(inbound(Status::Dnat));
            }
            packets.push(inbound(Status::Established));
            // Without egress, containers only send replies here.
            let status = if interface.has_egress {
                Status::New
            } else {
                Status::Established
            };
            packets.push(Packet { status, ..egress });
        }
    }
    let mut reported = Vec::new();
    let Predictions {
        drops,
        legacy_error,
    } = predict(Hook::Forward, packets).await?;
    problems.extend(legacy_error.as_ref().map(unreadable_legacy));
    for (packet, prediction) in drops.iter().rev() {
        // What users drop in Docker's chain for that purpose is no fault.
        let is_fault = prediction.is_certain && !prediction.passes_through(iptables::USERS);
        if is_fault && !reported.contains(&prediction.base) {
            reported.push(prediction.base.clone());
            let Obstacle { cause, remedy } = obstacle(Hook::Forward, packet, prediction);
            problems.push(format!("{cause}: {remedy}"));
        }
    }
    if reported.is_empty() {
        problems.extend(dropped_replies(rules).await?);
    }
    Ok(problems)
}

/// What the host's firewall would do with some packets.
#[derive(Default)]
pub struct Predictions {
    /// The base chains that drop one of the packets or may do so, each with the packet.
    pub drops: Vec<(Packet, Prediction)>,
    /// The first error from reading a table of iptables-legacy. Such tables are left out.
    pub legacy_error: Option<anyhow::Error>,
}

/// Evaluates the base chains of a hook for each packet.
pub async fn predict(hook: Hook, packets: Vec<Packet>) -> Result<Predictions> {
    if packets.is_empty() {
        return Ok(Predictions::default());
    }
    spawn_blocking(move || {
        let mut rulesets = Rulesets::open()?;
        let all = packets.iter().zip(rulesets.predict(hook, &packets)?);
        let drops = all.flat_map(|(packet, found)| {
            found
                .into_iter()
                .map(|prediction| (packet.clone(), prediction))
        });
        Ok(Predictions {
            drops: drops.collect(),
            legacy_error: rulesets.legacy_error,
        })
    })
    .await?
}

/// Describes the rules that let clients reach a published port, but drop the replies to all of them.
async fn dropped_replies(rules: &Rules) -> Result<BTreeSet<String>> {
    let paths = rules.published.iter().filter_map(|(publish, backends)| {
        let backend = backends.iter().find(|backend| backend.ip.is_ipv4())?;
        let router = rules
            .routers
            .iter()
            .find(|router| router.routes().any(|route| route.contains(backend.ip)))?;
        Some(Path {
            protocol: number_of(publish.protocol),
            port: publish.host_port,
            output: named(&router.ifname)?,
            server: (
                SubnetAlias::resolve(&router.aliases, backend.ip),
                backend.port,
            )
                .into(),
            routed_as: backend.ip,
        })
    });
    let (paths, mut found) = (Vec::from_iter(paths), BTreeSet::new());
    if paths.is_empty() {
        return Ok(found);
    }
    spawn_blocking(move || {
        let mut rulesets = Rulesets::open()?;
        let clients = Clients::all(&mut rulesets, &paths)?;
        for path in paths.iter().filter(|_| !clients.is_empty()) {
            let drops = path
                .drops(&mut rulesets, &clients)?
                .into_iter()
                .map(|drop| drop.filter(|drop| drop.prediction.is_certain));
            let replies = Option::<Vec<_>>::from_iter(drops)
                .into_iter()
                .flatten()
                .filter(|drop| drop.is_reply);
            found.extend(replies.map(|drop| {
                format!(
                    "{} drops the replies of published ports: before it, accept those that come \
                     in on {ROUTER_PREFIX}*",
                    culprit(&drop.prediction)
                )
            }));
        }
        Ok(found)
    })
    .await?
}

/// Describes a [`Predictions::legacy_error`], with the remedy.
pub fn unreadable_legacy(error: &anyhow::Error) -> String {
    format!(
        "this host uses iptables-legacy, whose rules can't be read ({error:#}): install the \
         package iptables"
    )
}

/// The rule or policy that drops a packet, in a message.
pub fn culprit(Prediction { base, rule, .. }: &Prediction) -> String {
    match rule {
        Some(rule) if rule.text.is_some() && base.table == iptables::TABLE => rule.to_string(),
        Some(rule) => format!("{rule} in the table '{} {}'", base.family, base.table),
        None => format!("the policy of {}", describe(base)),
    }
}

/// A chain's name in a message.
pub fn describe(name: &ChainName) -> String {
    match name.is_legacy() {
        true => format!("{} chain '{} {}'", name.family, name.table, name.chain),
        false => format!("nftables chain '{name}'"),
    }
}

/// The command that makes a chain of iptables-legacy accept the packets that match `condition`.
pub fn legacy_accept(name: &ChainName, condition: &str) -> String {
    let ChainName {
        family: program,
        table,
        chain,
    } = name;
    format!("{program} -t {table} -I {chain} {condition} -j ACCEPT")
}

/// Describes a chain that drops a packet.
pub fn obstacle(hook: Hook, packet: &Packet, prediction: &Prediction) -> Obstacle {
    let Prediction {
        base, dropped_in, ..
    } = prediction;
    let what = match packet.status {
        _ if hook == Hook::Input => "containers' connections to the host",
        _ if packet.published.is_some_and(|published| published.is_reply) => {
            "the replies of published ports"
        }
        Status::Established => "the replies to containers",
        Status::Dnat => "connections to published ports",
        Status::New | Status::Invalid => "containers' connections to the outside",
    };
    let inner = match *dropped_in == base.chain {
        true => String::new(),
        false => format!(", in its chain '{dropped_in}'"),
    };
    let by = prediction
        .rule
        .as_ref()
        .map(|rule| format!(", by {rule}"))
        .unwrap_or_default();
    let rule = |side| match base.is_legacy() {
        true => legacy_accept(base, &format!("-{side} {ROUTER_PREFIX}+")),
        false => format!("nft 'insert rule {base} {side}ifname \"{ROUTER_PREFIX}*\" accept'"),
    };
    let remedy = match hook {
        _ if base.table == firewalld::TABLE => {
            format!("run: firewall-cmd --zone=trusted --change-interface={ROUTER_PREFIX}+")
        }
        // Accepting all of our traffic there would also lift the operator's other bans.
        _ if prediction.passes_through(iptables::USERS) => format!(
            "unless that is intended, add an exception for these packets to {}",
            iptables::USERS
        ),
        // iptables can't handle rules that nft has added to its tables.
        _ if is_of_iptables(prediction) => {
            let whose = match base.is_legacy() {
                true => format!("{}'s", base.family),
                false => "iptables'".to_owned(),
            };
            format!("accept {ROUTER_PREFIX}+ in {whose} chain {dropped_in}")
        }
        Hook::Input => format!("to allow them, run: {}", rule("i")),
        _ => format!("to allow them, run: {}; {}", rule("i"), rule("o")),
    };
    Obstacle {
        cause: format!("{} drops {what}{inner}{by}", describe(base)),
        remedy,
    }
}

/// Whether iptables has made the base chain.
pub fn is_of_iptables(Prediction { base, .. }: &Prediction) -> bool {
    base.table == iptables::TABLE && base.chain == base.chain.to_uppercase()
}

/// A packet in the opposite direction.
pub fn reversed(packet: &Packet, status: Status) -> Packet {
    Packet {
        input: packet.output.clone(),
        output: packet.input.clone(),
        source: packet.destination,
        destination: packet.source,
        port: packet.published.map(|_| Published::CLIENT_PORT),
        published: packet.published.map(|published| Published {
            is_reply: true,
            ..published
        }),
        status,
        ..*packet
    }
}

/// The address of a container in a subnet, or the subnet's first address if none is here.
fn an_address(rules: &Rules, subnet: IpNetwork) -> IpAddr {
    let next = rules.containers.range((subnet.network(), 0)..).next();
    let container = next.map(|(ip, _)| *ip).filter(|ip| subnet.contains(*ip));
    container.or(subnet.iter().nth(1)).unwrap_or(subnet.ip())
}

/// The interface with a name.
pub fn named(name: &str) -> Option<Interface> {
    Some(Interface {
        name: name.to_owned(),
        index: if_nametoindex(name).ok()?,
    })
}

/// The interface with an index.
pub fn indexed(index: u32) -> Option<Interface> {
    let name = name_of(index)?;
    Some(Interface { name, index })
}
