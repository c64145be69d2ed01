//! The part of our nftables table that tells the routers' programs at which published port of a service a
//! packet has arrived, so that they can [choose another task](overlay_common::redispatch::published).
//!
//! Each port or range is one element of a verdict map, with a chain that sets its [`Mark`].

use std::time::Duration;

use overlay_api::PortProtocol;
use overlay_common::redispatch::published::Mark;
use overlay_netfilter::nftables::Field::{OriginalDestinationPort, Protocol};
use overlay_netfilter::nftables::{Key, Rule, Set, Status, Table, Value};

use super::matches::ADMIT;
use super::needs::Needs;
use super::rules::{Rules, number_of};
use crate::nft::add;

/// How long conntrack keeps a connection after a reset: the default of `nf_conntrack_tcp_timeout_close`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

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
        let number = || Value::protocol(number_of(protocol));
        let translated = || Rule::new().conntrack(Status::Dnat).is(Protocol, number());
        let mut lookups = vec![translated().dispatch(&key[..1], &name)];
        lookups.extend(
            needs
                .ranges
                .then(|| translated().dispatch(&key, &of_ranges)),
        );
        add(table, &name, None, lookups);
        if needs.balanced.contains(&protocol) {
            jumps.extend(movable(protocol).into_iter().map(|rule| rule.jump(&name)));
        }
    }
    if let Some(admit) = table.chains.get_mut(ADMIT) {
        admit.rules.extend(jumps);
    }
}

/// The matches for the packets that may go to another task.
fn movable(protocol: PortProtocol) -> Vec<Rule> {
    // A UDP flow may lose its task's port at any time, but a TCP connection only moves until it is answered.
    if protocol != PortProtocol::Tcp {
        let number = Value::protocol(number_of(protocol));
        return vec![Rule::new().is(Protocol, number).is_original()];
    }
    // If a server has reset a connection, conntrack takes the next SYN from its port for a part of it. The
    // timeout tells that from a stray SYN, which must not move an open connection.
    let after_reset = Rule::new()
        .has_syn()
        .conntrack(Status::Established)
        .is_original()
        .expires_within(CLOSE_TIMEOUT);
    vec![Rule::new().conntrack(Status::New), after_reset]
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
