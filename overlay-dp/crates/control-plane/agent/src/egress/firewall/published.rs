//! The part of our nftables table that publishes ports. A port or a range is one element of a
//! verdict map, with a chain of its own.
//!
//! Single ports are in hash maps. Ranges are in interval maps, which the kernel copies for each
//! change.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use overlay_api::{PortProtocol, Publish};
use overlay_core::policy::{DNS_PORT, PortRange};
use overlay_netfilter::firewall::priority;
use overlay_netfilter::nftables::Field::{self, Destination, DestinationPort};
use overlay_netfilter::nftables::{
    BaseChain, DnatPort, Family, Hook, Key, Rule, Set, Table, Value,
};

use super::matches::LOOPBACK;
use super::needs::Needs;
use super::rules::{Backend, PortOptions, Rules, number_of};
use crate::nft::{add, label, of};

/// The key of the map of single ports that are published at all addresses.
const ANY_ADDRESS: [Field; 3] = [Field::Family, Field::Protocol, DestinationPort];

/// Adds the chains and maps for the published ports.
pub fn add_to(table: &mut Table, rules: &Rules, needs: &Needs) {
    // IPv6 has no route_localnet, so the container's reply to ::1 would be dropped. A client that
    // is refused instead tries 127.0.0.1 next.
    let loopback = IpAddr::from(Ipv6Addr::LOCALHOST);
    let to_loopback = of(Family::Ipv6, Rule::new()).is(Destination(Family::Ipv6), loopback);
    let (mut dispatch, mut at_any) = (vec![to_loopback.leave()], Vec::new());
    for family in Family::ALL {
        let (mut at_one, mut ranges) = (Vec::new(), Vec::new());
        for (publish, backends) in &rules.published {
            let options = rules.port_options.get(publish).cloned().unwrap_or_default();
            let Some(chain) = add_chain(table, (publish, &options), backends, family) else {
                continue;
            };
            let protocol = Value::protocol(number_of(publish.protocol));
            let key = |first| Value::concat([first, protocol, Value::port(publish.host_port)]);
            match address(publish) {
                _ if publish.is_range() => ranges.push((publish, chain)),
                Some(ip) => at_one.push((key(ip.into()).into(), chain)),
                None => at_any.push((key(family.into()).into(), chain)),
            }
        }
        let map = format!("ports-{}", label(family));
        let key = [Destination(family), Field::Protocol, DestinationPort];
        dispatch.extend(
            needs
                .bound_ports
                .then(|| of(family, Rule::new()).dispatch(&key, &map)),
        );
        table.sets.insert(map, Set::jumps(&key, at_one));
        for protocol in PortProtocol::ALL {
            let rule = add_ranges(table, family, protocol, &ranges);
            dispatch.extend(needs.ranges.then_some(rule));
        }
    }
    dispatch.push(Rule::new().dispatch(&ANY_ADDRESS, "ports"));
    let ports = Set::jumps(&ANY_ADDRESS, at_any);
    table.sets.insert("ports".into(), ports);
    add(table, "published", None, dispatch);
    if !needs.ports {
        return;
    }
    for (chain, hook) in [("arriving", Hook::Prerouting), ("own", Hook::Output)] {
        let rule = Rule::new().to_local().jump("published");
        add(
            table,
            chain,
            BaseChain::nat(hook, priority::PUBLISH),
            [rule],
        );
    }
}

/// Adds the chain of a port or range, and returns its name. There is none without an open backend
/// of this family, unless it has addresses to refuse or to spare.
fn add_chain(
    table: &mut Table,
    (publish, options): (&Publish, &PortOptions),
    backends: &[Backend],
    family: Family,
) -> Option<String> {
    let is_open = |backend: &&Backend| !backend.draining && Family::of(backend.ip) == family;
    let mut open: Vec<Backend> = backends.iter().filter(is_open).copied().collect();
    let mut rules = Vec::from_iter(spare_stub_resolvers(publish, family));
    rules.extend(options.bind.as_deref().map(|it| refuse_others(it, family)));
    if (open.is_empty() && rules.is_empty())
        || publish.host_ip.is_some_and(|ip| Family::of(ip) != family)
    {
        return None;
    }
    // nft's names can't have colons.
    let place =
        address(publish).map_or(label(family).into(), |ip| ip.to_string().replace(':', "."));
    let (protocol, ports) = (publish.protocol.name(), publish.host_ports());
    let chain = format!("port-{ports}-{protocol}-{place}");
    // The programs choose the task. Only while an update changes the target or the network, each backend's
    // rule takes its share of the clients.
    if open
        .iter()
        .all(|it| (it.via, it.port) == (open[0].via, open[0].port))
    {
        open.truncate(1);
    }
    let client = [Field::Source(family), Field::SourcePort];
    for (index, backend) in (0..).zip(&open) {
        let (mut rule, count) = (matching(family, publish.protocol), open.len() as u32);
        if index + 1 < count {
            rule = rule.hash(
                &client[..if options.is_sticky { 1 } else { 2 }],
                count,
                index,
            );
        }
        let map = format!("{chain}-to-{}", backend.port);
        rules.push(rule.dnat(backend.via, target_port(table, publish, backend.port, &map)));
    }
    add(table, &chain, None, rules);
    Some(chain)
}

/// Makes a table that was read from the kernel pass these ports on to other programs' rules. A range goes
/// as a whole, because it belongs to one service.
pub fn withdraw(table: &mut Table, ports: &[Publish]) {
    for (name, chain) in &mut table.chains {
        let Some((range, protocol, place)) = parse_chain_name(name) else {
            continue;
        };
        let in_chain =
            |port: &&Publish| port.protocol.name() == protocol && range.contains(port.host_port);
        let mut withdrawn = ports.iter().filter(in_chain).peekable();
        if withdrawn.peek().is_some() {
            // An agent keeps this rule as well when it leaves a port to Docker.
            let spared = withdrawn.find_map(|port| spare_stub_resolvers(port, Family::Ipv4));
            chain.rules = Vec::from_iter(spared.filter(|_| place == label(Family::Ipv4)));
        }
    }
}

/// The ports, protocol and place in the name of a chain from [`add_chain`].
fn parse_chain_name(name: &str) -> Option<(PortRange, &str, &str)> {
    let (rest, place) = name.strip_prefix("port-")?.rsplit_once('-')?;
    let (ports, protocol) = rest.rsplit_once('-')?;
    Some((ports.parse().ok()?, protocol, place))
}

/// The rule that leaves port 53 of loopback addresses other than 127.0.0.1 to the host's stub resolver,
/// such as systemd's at 127.0.0.53. It also keeps Docker's mesh from taking these queries.
fn spare_stub_resolvers(publish: &Publish, family: Family) -> Option<Rule> {
    let is_affected = family == Family::Ipv4
        && address(publish).is_none()
        && publish.host_ports().contains(DNS_PORT);
    is_affected.then(|| {
        matching(family, publish.protocol)
            .is(DestinationPort, Value::port(DNS_PORT))
            .is(Destination(family), Value::prefix(LOOPBACK))
            .is_not(
                Destination(family),
                IpAddr::from(Ipv4Addr::LOCALHOST).into(),
            )
            .keep_destination(family)
    })
}

/// The rule that refuses connections to all other addresses. Docker's mesh would take them.
fn refuse_others(bind: &[IpNetwork], family: Family) -> Rule {
    let own = bind.iter().filter(|it| Family::of(it.ip()) == family);
    let outside = |rule: Rule, it: &IpNetwork| {
        rule.is_not_within(Destination(family), it.network(), it.mask())
    };
    own.fold(of(family, Rule::new()), outside).reject()
}

/// Adds the map of a protocol's ranges, and returns the rule that uses it. Family and protocol are
/// not in the key, because nft 1.0.6 can't load an interval map with them that it has listed.
fn add_ranges(
    table: &mut Table,
    family: Family,
    protocol: PortProtocol,
    ranges: &[(&Publish, String)],
) -> Rule {
    let everywhere: [IpAddr; 2] = match family {
        Family::Ipv4 => [[0; 4], [u8::MAX; 4]].map(IpAddr::from),
        Family::Ipv6 => [[0; 16], [u8::MAX; 16]].map(IpAddr::from),
    };
    let element = |(publish, chain): &(&Publish, String)| {
        let [low, high] = address(publish).map_or(everywhere, |ip| [ip; 2]);
        let end = |ip: IpAddr, port| Value::concat([ip.into(), Value::port(port)]);
        let ports = publish.host_ports();
        let key = Key::interval(end(low, ports.first), end(high, ports.last));
        (key, chain.clone())
    };
    let ranges = ranges.iter().filter(|(it, _)| it.protocol == protocol);
    let name = format!("ranges-{}-{}", protocol.name(), label(family));
    let key = [Destination(family), DestinationPort];
    let rule = matching(family, protocol).dispatch(&key, &name);
    let map = Set::interval_jumps(&key, ranges.map(element));
    table.sets.insert(name, map);
    rule
}

/// The one address at which a port is published, unless that is all of them.
fn address(publish: &Publish) -> Option<IpAddr> {
    publish.host_ip.filter(|ip| !ip.is_unspecified())
}

fn matching(family: Family, protocol: PortProtocol) -> Rule {
    of(family, Rule::new()).is(Field::Protocol, Value::protocol(number_of(protocol)))
}

/// How the host's port becomes the container's. nftables can't add a number to a port, so a range
/// that leads to other ports gets a map, with this name.
fn target_port<'a>(
    table: &mut Table,
    publish: &Publish,
    target: u16,
    name: &'a str,
) -> DnatPort<'a> {
    if !publish.is_range() {
        return DnatPort::Fixed(target);
    }
    let (from, to) = (publish.host_ports(), publish.count.starting_at(target));
    if from == to {
        return DnatPort::Same;
    }
    let map = Set::ports((from.first..=from.last).zip(to.first..=to.last));
    table.sets.insert(name.to_owned(), map);
    DnatPort::Mapped(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(publish: &str, backends: &[(&str, bool)]) -> Table {
        let publish: Publish = publish.parse().unwrap();
        let backend = |(ip, draining): &(&str, bool)| Backend {
            ip: ip.parse().unwrap(),
            via: if ip.contains(':') {
                "fd00::100"
            } else {
                "10.0.0.100"
            }
            .parse()
            .unwrap(),
            port: publish.port,
            draining: *draining,
        };
        let backends = backends.iter().map(backend).collect();
        let mut table = Table::default();
        let rules = Rules {
            published: vec![(publish, backends)],
            ..Rules::default()
        };
        add_to(&mut table, &rules, &Needs::of([&rules], Default::default()));
        table
    }

    #[test]
    fn a_draining_backend_gets_no_new_connections() {
        let with = |backends| table("8080:80", backends);
        let draining = with(&[("10.0.0.2", true), ("10.0.0.3", false)]);
        assert_eq!(draining, with(&[("10.0.0.3", false)]));
        assert_eq!(with(&[("10.0.0.2", true)]), with(&[]));
    }

    #[test]
    fn another_task_changes_nothing() {
        for publish in ["8080:80", "8080-8089:80-89"] {
            let one = table(publish, &[("10.0.0.2", false)]);
            let two = table(publish, &[("10.0.0.2", false), ("10.0.0.3", false)]);
            assert_eq!(two, one);
        }
    }

    #[test]
    fn only_the_chain_of_a_withdrawn_port_changes() {
        for (publish, backend, port, changes) in [
            ("8080:80", ("10.0.0.2", false), "8080:80", 1),
            ("8080-8089:80-89", ("fd00::2", false), "8085:85", 1),
            ("8080:80", ("10.0.0.2", false), "8080:80/udp", 0),
            ("8080:80", ("10.0.0.2", false), "80:80", 0),
            ("53:53/udp", ("10.0.0.2", false), "53:53/udp", 1),
            ("53:53/udp", ("10.0.0.2", true), "53:53/udp", 0),
        ] {
            let before = table(publish, &[backend]);
            let mut after = before.clone();
            withdraw(&mut after, &[port.parse().unwrap()]);
            assert_eq!(
                after.differences(&before).len(),
                changes,
                "{publish}, {port}"
            );
        }
    }

    #[test]
    fn a_range_is_one_chain_and_one_element() {
        let publish = "10000-60000:10000-60000/udp";
        let with = table(publish, &[("10.0.0.2", false)]);
        let chain = "port-10000-60000-udp-ipv4";
        let expected = [
            &format!("chain {chain} is missing"),
            "set ranges-udp-ipv4 differs",
        ];
        assert_eq!(with.differences(&table(publish, &[])), expected);
        assert_eq!(with.chains[chain].rules.len(), 1);
    }
}
