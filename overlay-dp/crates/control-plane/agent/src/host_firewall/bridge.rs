//! Whether the host lets the containers on Docker's gateway bridge reach the outside. Docker writes those rules.

use std::net::IpAddr;

use anyhow::Result;
use overlay_common::wire::PROTO_TCP;
use overlay_host::{Netlink, Routed};
use overlay_netfilter::firewall::{Connection, Endpoint, Nat, Route, USERS};
use overlay_netfilter::nftables::Family;

use super::inspect::{ANYWHERE, indexed, named, with_firewall};
use super::messages::obstacle;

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
            let found = obstacle(&to_all, drop);
            return Ok(Some(if drop.passes_through(USERS) {
                found.to_string()
            } else {
                format!("{}: unless that is intended, {RESTORE_RULES}", found.cause)
            }));
        }
        let problem =
            || format!("no rule masquerades its containers' connections: {RESTORE_RULES}");
        Ok((!firewall.may_masquerade(&to_all)?).then(problem))
    })
    .await
}
