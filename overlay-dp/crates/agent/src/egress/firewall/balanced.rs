//! The part of our nftables table that tells the routers' programs at which published port of a service a
//! packet has arrived, so that they can [choose another task](overlay_common::redispatch::published).
//!
//! Each port or range is one element of a verdict map, with a chain that sets its [`Mark`].

use overlay_api::PortProtocol;
use overlay_common::redispatch::published::Mark;
use overlay_netfilter::nftables::Field::{OriginalDestinationPort, Protocol};
use overlay_netfilter::nftables::{Key, Rule, Set, Status, Table, Value};

use super::matches::ADMIT;
use super::needs::Needs;
use super::rules::{Rules, number_of};
use crate::nft::add;

/// Adds the chains and maps, and the rules that lead to them. These must follow those that set other marks.
pub fn add_to(table: &mut Table, rules: &Rules, needs: &Needs) {
    let mut jumps = Vec::new();
    for protocol in [PortProtocol::Tcp, PortProtocol::Udp] {
        let name = format!("balanced-{}", protocol.name());
        let (mut singles, mut ranges) = (Vec::new(), Vec::new());
        for (publish, options) in &rules.port_options {
            if publish.protocol != protocol || !options.is_balanced {
                continue;
            }
            let ports = publish.host_ports();
            let chain = format!("{name}-{ports}");
            add(table, &chain, None, marking(ports.first));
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
        let matching = |rule: Rule| rule.is(Protocol, Value::protocol(number_of(protocol)));
        let translated = || matching(Rule::new().conntrack(Status::Dnat));
        let mut lookups = vec![translated().dispatch(&key[..1], &name)];
        lookups.extend(
            needs
                .ranges
                .then(|| translated().dispatch(&key, &of_ranges)),
        );
        add(table, &name, None, lookups);
        if needs.balanced.contains(&protocol) {
            // A UDP flow may lose its task's port at any time, but a TCP connection only moves until it is answered.
            let first = match protocol {
                PortProtocol::Tcp => Rule::new().conntrack(Status::New),
                _ => matching(Rule::new()).is_original(),
            };
            jumps.push(first.jump(&name));
        }
    }
    if let Some(admit) = table.chains.get_mut(ADMIT) {
        admit.rules.extend(jumps);
    }
}

fn marking(host_port: u16) -> [Rule; 2] {
    [false, true].map(|is_from_host| {
        let mark = Mark {
            host_port,
            is_from_host,
        };
        Rule::new()
            .has_mark(mark.admission())
            .set_mark(mark.encode())
    })
}
