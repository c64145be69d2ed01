//! Predicts what other programs' firewall chains will do to an agent that doesn't run yet.

use anyhow::Result;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_host::Uplink;
use overlay_netfilter::firewall::{Connection, Endpoint, Interface, Nat, Prediction, Route, Stage};
use overlay_netfilter::nftables::Family;

use super::firewalld;
use super::inspect::{planned, with_firewall};
use super::messages::{
    describe, is_in_filter_table, legacy_accept, nft_accept, obstacle, unreadable_legacy,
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
    let (input, address, listeners) = (interface(uplink), uplink.addr, listeners.to_vec());
    with_firewall(move |firewall| {
        let mut found = Vec::new();
        for listener in listeners {
            let predictions = firewall.predict(&Connection {
                protocol: if listener.is_tcp {
                    PROTO_TCP
                } else {
                    PROTO_UDP
                },
                input: Some(input.clone()),
                route: Route::Local,
                client: Endpoint::any(Family::of(address)),
                server: Endpoint::at(address).with_port(listener.port),
                nat: Nat::None,
            })?;
            let refusals = predictions.into_iter().filter(refuses_connection);
            found.extend(refusals.map(|prediction| closed_port(listener, &prediction)));
        }
        Ok(found)
    })
    .await
}

/// Describes the chains that will drop containers' connections to the outside. The agent itself
/// deals with those of iptables and firewalld. A last line reports rules that can't be read.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn closed_egress(uplink: &Uplink) -> Result<Vec<String>> {
    let anybody = Endpoint::any(Family::of(uplink.addr));
    let connection = Connection {
        protocol: PROTO_TCP,
        input: Some(planned(format!("{ROUTER_PREFIX}4096"))),
        route: Route::Forward(Some(interface(uplink))),
        client: anybody.clone(),
        server: anybody,
        nat: Nat::Masquerade,
    };
    with_firewall(move |firewall| {
        let mut found = firewall.predict(&connection)?;
        found.retain(|prediction| {
            refuses_connection(prediction)
                && !is_in_filter_table(prediction)
                && prediction.base.table != firewalld::TABLE
        });
        let lines = found
            .iter()
            .map(|prediction| obstacle(&connection, prediction).to_string());
        Ok(lines
            .chain(firewall.legacy_error.as_ref().map(unreadable_legacy))
            .collect())
    })
    .await
}

fn refuses_connection(prediction: &Prediction) -> bool {
    prediction.is_certain && prediction.stage == Stage::First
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
        () if is_in_filter_table(prediction) => {
            format!(
                "accept it in iptables' chain INPUT; with ufw, run: ufw allow {port}/{protocol}"
            )
        }
        () => {
            let condition = format!("{protocol} dport {port}");
            format!("run: {}", nft_accept(base, &condition))
        }
    };
    format!(
        "{} drops what other hosts send to port {port}/{protocol}: {remedy}",
        describe(base)
    )
}

fn interface(uplink: &Uplink) -> Interface {
    Interface {
        name: uplink.name.clone(),
        index: uplink.ifindex,
    }
}
