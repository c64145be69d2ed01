//! Finds routes and firewall rules of other programs that stop containers' traffic. Their
//! tables, of nftables and iptables-legacy, are only read.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use nix::net::if_::if_nametoindex;
use overlay_common::wire::PROTO_TCP;
use overlay_core::model::SubnetAlias;
use overlay_host::{Netlink, Routed};
use overlay_netfilter::nftables::{
    ChainName, Family, Hook, Interface, Nftables, Packet, Prediction, Status,
};

use super::rules::Rules;
use super::{firewalld, iptables, legacy, verdicts};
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
                    "the host does not route {subnet} to {}: see 'ip route get {source}' and 'ip rule'",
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
    let drops = predict(Hook::Forward, packets).await?.drops;
    for (packet, prediction) in drops.iter().rev() {
        // What users drop in Docker's chain for that purpose is no fault.
        let is_fault = prediction.is_certain && prediction.dropped_in != iptables::USERS;
        if is_fault && !reported.contains(&prediction.base) {
            reported.push(prediction.base.clone());
            let Obstacle { cause, remedy } = obstacle(Hook::Forward, packet, prediction);
            problems.push(format!("{cause}: {remedy}"));
        }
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
    let predicted = tokio::task::spawn_blocking(move || {
        let mut all = Nftables::open()?.predict(hook, &packets)?;
        let is_asked = |family: &Family| packets.iter().any(|it| it.family == *family);
        let families = Family::ALL.into_iter().filter(is_asked);
        let mut legacy_error = None;
        for table in families.flat_map(legacy::tables) {
            match table {
                Ok(mut table) => {
                    for (packet, found) in packets.iter().zip(&mut all) {
                        found.extend(table.predict(hook, packet));
                    }
                }
                Err(error) => legacy_error = legacy_error.or(Some(error)),
            }
        }
        let all = packets.iter().zip(all);
        let all = all.flat_map(|(packet, found)| found.into_iter().map(|it| (packet.clone(), it)));
        // What policies deny is no obstacle.
        let drops = all.filter(|(_, it)| it.dropped_in != verdicts::DENIED);
        std::io::Result::Ok(Predictions {
            drops: drops.collect(),
            legacy_error,
        })
    });
    predicted
        .await?
        .context("can't read the host's nftables rules")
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
        Status::Established => "the replies to containers",
        Status::Dnat => "connections to published ports",
        Status::New | Status::Invalid => "containers' connections to the outside",
    };
    let inner = match *dropped_in == base.chain {
        true => String::new(),
        false => format!(", in its chain '{dropped_in}'"),
    };
    let rule = |side| match base.is_legacy() {
        true => legacy_accept(base, &format!("-{side} {ROUTER_PREFIX}+")),
        false => format!("nft 'insert rule {base} {side}ifname \"{ROUTER_PREFIX}*\" accept'"),
    };
    let remedy = match hook {
        _ if base.table == firewalld::TABLE => {
            format!("run: firewall-cmd --zone=trusted --change-interface={ROUTER_PREFIX}+")
        }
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
        cause: format!("{} drops {what}{inner}", describe(base)),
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
        port: None,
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
