//! Describes predictions, with their remedies. No I/O.

use std::{fmt, io};

use overlay_core::shell;
use overlay_netfilter::firewall::{ChainName, Connection, FILTER, Prediction, Route, USERS};
use overlay_netfilter::nftables::Hook;

use super::firewalld;
use crate::ifnames::ROUTER_PREFIX;

/// What drops packets, and what to do about it.
#[derive(Clone, Debug)]
pub struct Obstacle {
    /// What drops them.
    pub cause: String,
    /// What to do.
    pub remedy: String,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.cause, self.remedy)
    }
}

/// Describes an error from reading iptables-legacy, with the remedy.
pub fn unreadable_legacy(error: &io::Error) -> String {
    format!(
        "this host uses iptables-legacy, whose rules can't be read ({error}): install the \
         package iptables"
    )
}

/// The rule or policy that drops a packet, in a message.
pub fn culprit(Prediction { base, rule, .. }: &Prediction) -> String {
    match rule {
        Some(rule) if rule.text.is_some() && base.table == FILTER => rule.to_string(),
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

/// The command that makes a chain of nftables accept the packets that match `condition`.
pub fn nft_accept(name: &ChainName, condition: &str) -> String {
    shell::join(["nft", &format!("insert rule {name} {condition} accept")])
}

/// Describes a chain that drops a packet.
pub fn obstacle(connection: &Connection, prediction: &Prediction) -> Obstacle {
    let (
        Prediction {
            base, hook, stage, ..
        },
        dropped_in,
    ) = (prediction, prediction.dropped_in());
    let what = match (connection.publisher(), stage.is_reply()) {
        (Some(_), true) => "the replies of published ports",
        (Some(_), false) => "connections to published ports",
        (None, true) => "the replies to containers",
        (None, false) if connection.route == Route::Local => "containers' connections to the host",
        (None, false) => "containers' connections to the outside",
    };
    let is_from_container = connection.publisher().is_some() == stage.is_reply();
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
        false => nft_accept(base, &format!("{side}ifname \"{ROUTER_PREFIX}*\"")),
    };
    let remedy = match hook {
        _ if base.table == firewalld::TABLE => {
            format!("run: firewall-cmd --zone=trusted --change-interface={ROUTER_PREFIX}+")
        }
        // Accepting all of our traffic there would also lift the operator's other bans.
        _ if prediction.passes_through(USERS) => {
            format!("unless that is intended, add an exception for these packets to {USERS}")
        }
        // iptables can't handle rules that nft has added to its tables.
        _ if is_in_filter_table(prediction) => {
            let whose = match base.is_legacy() {
                true => format!("{}'s", base.family),
                false => "iptables'".to_owned(),
            };
            format!("accept {ROUTER_PREFIX}+ in {whose} chain {dropped_in}")
        }
        Hook::Forward => format!("to allow them, run: {}; {}", rule("i"), rule("o")),
        Hook::Prerouting | Hook::Input if is_from_container => {
            format!("to allow them, run: {}", rule("i"))
        }
        Hook::Output | Hook::Postrouting if !is_from_container => {
            format!("to allow them, run: {}", rule("o"))
        }
        _ => "unless that is intended, add an exception for these packets there".to_owned(),
    };
    let verb = if base.table == "nat" {
        "diverts"
    } else {
        "drops"
    };
    Obstacle {
        cause: format!("{} {verb} {what}{inner}{by}", describe(base)),
        remedy,
    }
}

/// Whether the base chain is one of iptables' table `filter`.
pub fn is_in_filter_table(Prediction { base, .. }: &Prediction) -> bool {
    base.table == FILTER && base.is_of_iptables()
}
