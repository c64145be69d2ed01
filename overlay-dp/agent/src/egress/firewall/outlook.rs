//! Predicts what other programs' firewall chains will do to an agent that doesn't run yet.

use anyhow::Result;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_host::Uplink;
use overlay_netfilter::nftables::{Family, Hook, Interface, Packet, Prediction, Status};

use super::firewalld;
use super::obstacles::{
    Obstacle, describe, is_of_iptables, legacy_accept, obstacle, predict, unreadable_legacy,
};
use crate::ifnames::ROUTER_PREFIX;

/// A port on which the agent listens.
#[derive(Clone, Copy, Debug)]
pub struct Listener {
    /// Its number.
    pub port: u16,
    /// Whether it is TCP's, and not UDP's.
    pub is_tcp: bool,
    /// The option that chooses it.
    pub option: &'static str,
}

impl Listener {
    /// `tcp` or `udp`.
    pub fn protocol(self) -> &'static str {
        if self.is_tcp { "tcp" } else { "udp" }
    }
}

/// Describes the chains that drop what any other host sends to these ports, each with the remedy.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn closed_ports(uplink: &Uplink, listeners: &[Listener]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for listener in listeners {
        let packet = Packet {
            protocol: if listener.is_tcp {
                PROTO_TCP
            } else {
                PROTO_UDP
            },
            input: Some(interface(uplink)),
            destination: Some(uplink.addr),
            port: Some(listener.port),
            ..new_connection(uplink)
        };
        let predictions = predict(Hook::Input, vec![packet]).await?;
        let certain = predictions.drops.iter().filter(|(_, it)| it.is_certain);
        found.extend(certain.map(|(_, prediction)| closed_port(*listener, prediction)));
    }
    Ok(found)
}

/// Describes the chains that will drop containers' connections to the outside. The agent itself
/// deals with those of iptables and firewalld. A last line reports rules that can't be read.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn closed_egress(uplink: &Uplink) -> Result<Vec<String>> {
    let router = Interface {
        name: format!("{ROUTER_PREFIX}4096"),
        index: u32::MAX,
    };
    let packet = Packet {
        input: Some(router),
        output: Some(interface(uplink)),
        ..new_connection(uplink)
    };
    let mut found = predict(Hook::Forward, vec![packet]).await?;
    found.drops.retain(|(_, it)| {
        it.is_certain && !is_of_iptables(it) && it.base.table != firewalld::TABLE
    });
    let line = |(packet, prediction): &(Packet, Prediction)| {
        let Obstacle { cause, remedy } = obstacle(Hook::Forward, packet, prediction);
        format!("{cause}: {remedy}")
    };
    let unreadable = found.legacy_error.as_ref().map(unreadable_legacy);
    Ok(found.drops.iter().map(line).chain(unreadable).collect())
}

fn closed_port(listener: Listener, prediction: &Prediction) -> String {
    let (port, protocol, base) = (listener.port, listener.protocol(), &prediction.base);
    let remedy = match () {
        () if base.table == firewalld::TABLE => {
            format!(
                "run: firewall-cmd --permanent --add-port={port}/{protocol} && firewall-cmd \
                 --reload"
            )
        }
        () if base.is_legacy() => {
            let condition = format!("-p {protocol} --dport {port}");
            format!("run: {}", legacy_accept(base, &condition))
        }
        () if is_of_iptables(prediction) => {
            format!(
                "accept it in iptables' chain INPUT; with ufw, run: ufw allow {port}/{protocol}"
            )
        }
        () => format!("run: nft 'insert rule {base} {protocol} dport {port} accept'"),
    };
    format!(
        "{} drops what other hosts send to port {port}/{protocol}: {remedy}",
        describe(base)
    )
}

fn new_connection(uplink: &Uplink) -> Packet {
    Packet {
        family: Family::of(uplink.addr),
        protocol: PROTO_TCP,
        input: None,
        output: None,
        source: None,
        destination: None,
        port: None,
        status: Status::New,
        published: None,
    }
}

fn interface(uplink: &Uplink) -> Interface {
    Interface {
        name: uplink.name.clone(),
        index: uplink.ifindex,
    }
}
