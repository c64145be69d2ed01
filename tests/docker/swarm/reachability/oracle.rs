//! Reads the connections that `overlay-dp stack check` lists.

use std::fmt;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use ipnetwork::Ipv4Network;
use overlay_lab::NameServer;
use serde::Deserialize;

use super::machine::{Kind, Protocol};

/// The name that tasks look up. It has [`NameServer::ADDRESS`].
pub const DOMAIN: &str = "pay.example.test";

/// The output of `stack check --json`.
#[derive(Deserialize)]
pub struct Oracle {
    connections: Vec<Line>,
}

#[derive(Deserialize)]
struct Line {
    from: String,
    to: String,
    network: Option<String>,
    traffic: Traffic,
}

/// Protocols and ports, as in `anything but tcp 80,8000-8010, icmp`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Traffic {
    text: String,
    is_inverted: bool,
    /// Each with its first and last port.
    listed: Vec<(Protocol, u16, u16)>,
}

impl Oracle {
    /// Whether one service may reach another on a network.
    pub fn connects(&self, client: &str, server: &str, network: &str, kind: Kind) -> bool {
        self.connections.iter().any(|line| {
            (line.from == client && line.to == server)
                && line.network.as_deref() == Some(network)
                && line.traffic.contains(kind)
        })
    }

    /// Whether a service may reach an address that is no container's.
    pub fn sends(&self, service: &str, server: Ipv4Addr, kind: Kind) -> bool {
        let lines = self.connections.iter().filter(|line| line.from == service);
        narrowest(lines.map(|line| (&line.to, &line.traffic)), server, kind)
    }

    /// Whether a service admits an address that is no container's.
    pub fn admits(&self, service: &str, client: Ipv4Addr, kind: Kind) -> bool {
        let lines = self.connections.iter().filter(|line| line.to == service);
        narrowest(lines.map(|line| (&line.from, &line.traffic)), client, kind)
    }
}

/// The line with the narrowest peer that has the address decides.
fn narrowest<'a>(
    lines: impl Iterator<Item = (&'a String, &'a Traffic)>,
    address: Ipv4Addr,
    kind: Kind,
) -> bool {
    let rank = |peer: &str| match peer.strip_prefix("dns:") {
        Some(name) => {
            (address == NameServer::ADDRESS).then_some(if name == DOMAIN { 35 } else { 34 })
        }
        None if peer == "outside" => Some(0),
        None => {
            let range: Ipv4Network = peer.parse().ok()?;
            range.contains(address).then_some(range.prefix() + 1)
        }
    };
    let ranked = lines.filter_map(|(peer, traffic)| Some((rank(peer)?, traffic)));
    let best = ranked.max_by_key(|(rank, _)| *rank);
    best.is_some_and(|(_, traffic)| traffic.contains(kind))
}

impl Traffic {
    fn contains(&self, kind: Kind) -> bool {
        let is_listed = self.listed.iter().any(|(protocol, first, last)| {
            *protocol == kind.protocol && (first..=last).contains(&&kind.port)
        });
        is_listed != self.is_inverted
    }
}

impl TryFrom<String> for Traffic {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Traffic> {
        let (is_inverted, list) = match text.as_str() {
            "nothing" => (false, ""),
            "anything" => (true, ""),
            list => list
                .strip_prefix("anything but ")
                .map_or((false, list), |rest| (true, rest)),
        };
        let mut listed = Vec::new();
        for entry in list.split_terminator(", ") {
            let (name, ranges) = entry.split_once(' ').unwrap_or((entry, "0-65535"));
            let protocol = Protocol::ALL
                .into_iter()
                .find(|protocol| protocol.name() == name);
            let protocol = protocol.with_context(|| format!("unknown protocol in '{text}'"))?;
            for range in ranges.split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                listed.push((protocol, first.parse()?, last.parse()?));
            }
        }
        Ok(Traffic {
            text,
            is_inverted,
            listed,
        })
    }
}

impl fmt::Display for Oracle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Line {
            from,
            to,
            network,
            traffic,
        } in &self.connections
        {
            let place = network.as_ref().map(|network| format!(" on {network}"));
            writeln!(
                f,
                "{from} -> {to}{}: {}",
                place.unwrap_or_default(),
                traffic.text
            )?;
        }
        Ok(())
    }
}
