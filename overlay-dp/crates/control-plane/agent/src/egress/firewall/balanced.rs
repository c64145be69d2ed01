//! The part of our nftables table that tells the routers' programs at which published port of a service a
//! packet has arrived, so that they can [choose its task](overlay_common::service).
//!
//! Each port or range is one element of a verdict map, with a chain that sets its [`Mark`].

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_api::{PortProtocol, Publish};
use overlay_common::redispatch::Mark;
use overlay_netfilter::nftables::Field::{OriginalDestinationPort, Protocol, ReplySource};
use overlay_netfilter::nftables::{Family, Key, Rule, Set, Status, Table, Value};

use super::matches::ADMIT;
use super::needs::Needs;
use super::rules::{Rules, number_of};
use crate::nft::{add, of};

/// Adds the chains and maps, and the rules that lead to them. These must follow those that set other marks.
pub fn add_to(table: &mut Table, rules: &Rules, needs: &Needs) {
    let is_balanced = |publish: &Publish| {
        rules
            .port_options
            .get(publish)
            .is_some_and(|it| it.is_balanced)
    };
    for protocol in [PortProtocol::Tcp, PortProtocol::Udp] {
        let name = format!("balanced-{}", protocol.name());
        let (mut singles, mut ranges) = (Vec::new(), Vec::new());
        for (publish, backends) in &rules.published {
            if publish.protocol != protocol || !is_balanced(publish) {
                continue;
            }
            let ports = publish.host_ports();
            let chain = format!("{name}-{ports}");
            let addresses = BTreeSet::from_iter(backends.iter().map(|backend| backend.via));
            add(
                table,
                &chain,
                None,
                addresses
                    .into_iter()
                    .flat_map(|via| marking(ports.first, via)),
            );
            if publish.is_range() {
                // Our interval maps need keys of several fields. nft can't load its own listing if
                // the second one is in the TCP or UDP header, so the port stands twice.
                let end = |port| Value::concat([port; 2].map(Value::port));
                let key = Key::interval(end(ports.first), end(ports.last));
                ranges.push((key, chain));
            } else {
                singles.push((Value::port(ports.first).into(), chain));
            }
        }
        let (key, of_ranges) = ([OriginalDestinationPort; 2], format!("{name}-ranges"));
        table.sets.extend([
            (name.clone(), Set::jumps(&key[..1], singles)),
            (of_ranges.clone(), Set::interval_jumps(&key, ranges)),
        ]);
        let translated = || {
            Rule::new()
                .conntrack(Status::Dnat)
                .is(Protocol, Value::protocol(number_of(protocol)))
        };
        let mut lookups = vec![translated().dispatch(&key[..1], &name)];
        lookups.extend(
            needs
                .ranges
                .then(|| translated().dispatch(&key, &of_ranges)),
        );
        add(table, &name, None, lookups);
        if let Some(admit) = table
            .chains
            .get_mut(ADMIT)
            .filter(|_| needs.balanced.contains(&protocol))
        {
            admit.rules.extend(
                needs_task(protocol)
                    .into_iter()
                    .map(|rule| rule.jump(&name)),
            );
        }
    }
}

/// The matches for the packets that may need a task. The programs have tracked that of an answered TCP connection.
fn needs_task(protocol: PortProtocol) -> Vec<Rule> {
    match protocol {
        // After a reset, conntrack takes the next SYN from that port for a part of the same connection.
        PortProtocol::Tcp => vec![
            Rule::new().conntrack(Status::New),
            Rule::new()
                .has_syn()
                .conntrack(Status::Established)
                .is_original(),
        ],
        _ => vec![
            Rule::new()
                .is(Protocol, Value::protocol(number_of(protocol)))
                .is_original(),
        ],
    }
}

/// Other programs may translate the same port, but not to the address `via`.
fn marking(host_port: u16, via: IpAddr) -> [Rule; 2] {
    [false, true].map(|is_from_host| {
        let (mark, family) = (
            Mark {
                host_port,
                is_from_host,
            },
            Family::of(via),
        );
        of(family, Rule::new().has_mark(mark.admission()))
            .is(ReplySource(family), Value::from(via))
            .set_mark(mark.encode())
    })
}
