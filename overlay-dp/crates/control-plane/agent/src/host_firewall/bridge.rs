//! Whether the host lets the containers on Docker's gateway bridge reach the outside, and be reached from there.
//! Docker writes those rules.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use overlay_common::wire::PROTO_TCP;
use overlay_host::{Netlink, Routed};
use overlay_netfilter::firewall::{Connection, Endpoint, Nat, Prediction, Publisher, Route, USERS};
use overlay_netfilter::nftables::Family;

use super::inspect::{ANYWHERE, indexed, interface_to, named, with_firewall};
use super::messages::{Obstacle, obstacle};

/// What to do if Docker's own rules are gone.
pub const RESTORE_RULES: &str =
    "restart Docker there, which restores its rules unless it has --iptables=false";

/// Describes what stops the TCP connections of the container with the IPv4 address `source`, with the remedy.
/// Rules that only allow certain servers don't count, unless they let connections out and drop the replies.
///
/// # Errors
/// Fails if the host's routes or rules can't be read.
pub async fn closed_bridge(bridge: &str, source: IpAddr) -> Result<Option<String>> {
    let anywhere = IpAddr::V4(ANYWHERE.0);
    let Routed::Through(uplink) = Netlink::new()?.look_up_route(anywhere, None).await? else {
        return Ok(None);
    };
    let to_all = Connection {
        protocol: PROTO_TCP,
        input: named(bridge),
        route: Route::Forward(indexed(uplink)),
        client: Endpoint::at(source),
        server: Endpoint::any(Family::Ipv4),
        nat: Nat::Masquerade,
    };
    let to_one = Connection {
        server: Endpoint::at(anywhere).with_port(443),
        ..to_all.clone()
    };
    with_firewall(move |firewall| {
        let mut drops = firewall.predict(&to_all)?;
        drops.extend(
            firewall
                .predict(&to_one)?
                .into_iter()
                .filter(|drop| drop.stage.is_reply()),
        );
        if let Some(drop) = drops.iter().find(|drop| drop.is_certain) {
            return Ok(Some(on_bridge(&to_all, drop).to_string()));
        }
        let problem =
            || format!("no rule masquerades its containers' connections: {RESTORE_RULES}");
        Ok((!firewall.may_masquerade(&to_all)?).then(problem))
    })
    .await
}

/// Describes what stops a client's connections to a port of this host that Docker leads to `server`.
/// `protocol` is the IP protocol's number.
///
/// # Errors
/// Fails if the host's routes or rules can't be read.
pub async fn closed_mapping(
    protocol: u8,
    port: u16,
    client: IpAddr,
    server: SocketAddr,
) -> Result<Option<Obstacle>> {
    let host = Netlink::new()?;
    let connection = Connection {
        protocol,
        input: interface_to(&host, client).await?,
        route: Route::Forward(interface_to(&host, server.ip()).await?),
        client: Endpoint::at(client).with_port(Endpoint::CLIENT_PORT),
        server: Endpoint::at(server.ip()).with_port(server.port()),
        nat: Nat::Published {
            address: None,
            port: Some(port),
            by: Publisher::Docker,
        },
    };
    with_firewall(move |firewall| {
        let drops = firewall.predict(&connection)?;
        let drop = drops.iter().find(|drop| drop.is_certain);
        Ok(drop.map(|drop| on_bridge(&connection, drop)))
    })
    .await
}

/// Like [`obstacle`], whose remedies are otherwise worded for our own interfaces.
fn on_bridge(connection: &Connection, drop: &Prediction) -> Obstacle {
    let mut found = obstacle(connection, drop);
    if !drop.passes_through(USERS) {
        found.remedy = format!("unless that is intended, {RESTORE_RULES}");
    }
    found
}
