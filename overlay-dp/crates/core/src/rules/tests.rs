//! Compiled rules decide as the rules are written.

use overlay_common::policy::HIDDEN;
use overlay_common::wire::ip16;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const RANGES: [&str; 8] = [
    "0.0.0.0/0",
    "10.0.0.0/8",
    "10.1.0.0/16",
    "10.1.0.0/31",
    "10.1.0.1/32",
    "::/0",
    "fd00::/64",
    "fd00::1/128",
];
const ADDRESSES: [&str; 7] = [
    "192.0.2.1",
    "10.0.0.1",
    "10.1.0.0",
    "10.1.0.1",
    "10.1.0.2",
    "fd00::1",
    "fd00::2",
];
const PORTS: [u16; 8] = [0, 1, 79, 80, 81, 1024, 40_000, 65_535];

fn range() -> impl Strategy<Value = IpNetwork> {
    select(&RANGES[..]).prop_map(|text| text.parse().unwrap())
}

fn rule() -> impl Strategy<Value = Rule> {
    let named = [Peer::Any, Peer::Service(7), Peer::Outside, Peer::OwnHost];
    let addresses = (range(), prop::collection::vec(range(), 0..2));
    let addresses = addresses.prop_map(|(range, except)| Peer::Addresses { range, except });
    let peers = prop::collection::vec(prop_oneof![select(named.to_vec()), addresses], 0..3);
    let ports = (select(vec![6, 17]), select(&PORTS[..]), select(&PORTS[..]));
    let ports = ports.prop_map(|(protocol, first, last)| Ports {
        protocol,
        range: PortRange { first, last },
    });
    let ports = prop::option::of(prop::collection::vec(ports, 1..3));
    (peers, ports, prop::bool::weighted(0.7)).prop_map(|(peers, ports, allows)| Rule {
        policy: String::new(),
        peers,
        ports,
        action: if allows { Effect::Allow } else { Effect::Deny },
    })
}

fn packet() -> impl Strategy<Value = (IpAddr, Query)> {
    let group = select(vec![Subject::NONE, Subject::SERVICE, Subject::OUTSIDE]);
    let role = select(vec![Subject::NONE, Subject::OWN_HOST]);
    let what = (select(vec![HIDDEN, 1, 6, 17]), select(&PORTS[..]));
    (select(&ADDRESSES[..]), group, 7..9u32, role, what).prop_map(
        |(ip, group, identity, role, (protocol, port))| {
            let ip: IpAddr = ip.parse().unwrap();
            let query = Query {
                ip: ip16(ip),
                family: if ip.is_ipv4() {
                    Subject::IPV4
                } else {
                    Subject::IPV6
                },
                group,
                identity: if group == Subject::SERVICE {
                    identity
                } else {
                    0
                },
                role,
                port,
                protocol,
            };
            (ip, query)
        },
    )
}

proptest! {
    #[test]
    fn an_outside_peer_passes_the_combined_rules_if_it_passes_each_networks(
        mut networks in prop::collection::vec(prop::collection::vec(rule(), 0..4), 0..4),
        packets in prop::collection::vec(packet(), 8),
    ) {
        // A policy with an empty range of ports is refused.
        let rules = networks.iter_mut().flatten();
        for Ports { range, .. } in rules.flat_map(|rule| rule.ports.iter_mut().flatten()) {
            range.last = range.last.max(range.first);
        }
        let compile = |rules| RuleSet::compile(1, rules, Vec::new());
        let combined = compile(admitted_by_all(&networks));
        for (ip, Query { port, protocol, .. }) in packets {
            let query = Query { port, protocol, ..query_for(ip, None) };
            let passes_each = networks.iter().all(|rules| compile(rules.clone()).admits(&query));
            prop_assert_eq!(combined.admits(&query), passes_each, "{:?}", query);
        }
    }

    #[test]
    fn the_trie_decides_as_the_rules_do(
        mut rules in prop::collection::vec(rule(), 0..6),
        packets in prop::collection::vec(packet(), 8),
    ) {
        for (number, rule) in rules.iter_mut().enumerate() {
            rule.policy = number.to_string();
        }
        let set = RuleSet::compile(1, rules.clone(), Vec::new());
        prop_assert_eq!(&RuleSet::find(1, &set.entries).entries, &set.entries);
        for (ip, query) in packets {
            let first = |action| rules.iter().find(|it| it.action == action && it.matches(&query));
            let denial = first(Effect::Deny).map(|rule| rule.policy.as_str());
            let passes = first(Effect::Allow).is_some() && denial.is_none();
            prop_assert_eq!((set.admits(&query), set.denied_by(&query, Effect::Deny)), (passes, denial));
            if query.protocol != policy::HIDDEN {
                prop_assert_eq!(Traffic::admitted(&rules, &query).contains(query.protocol, query.port), passes);
            }

            // The host's nftables table takes the first range and the first ports that match.
            if (query.group, query.role) == (Subject::OUTSIDE, Subject::NONE) {
                let (_, table) = set.ranges_outside(&[]).find(|(it, _)| it.is_none_or(|it| it.contains(ip))).unwrap();
                let is_port = |it: Ports| it.protocol == query.protocol && it.range.contains(query.port);
                let listed = set.outside_ports(table, &[]).into_iter().find(|(it, _)| it.is_none_or(is_port));
                prop_assert_eq!(listed.map(|(_, actions)| actions == ALLOW), Some(passes));
            }
        }
    }
}

#[test]
fn one_more_peer_is_one_more_entry() {
    let with = |count: u8| {
        let peers = (0..count).map(|last| IpAddr::from([10, 0, 0, last]).into());
        RuleSet::compile(1, vec![Rule::allow(peers.collect())], Vec::new()).entries
    };
    let (small, large) = (with(200), with(201));
    assert_eq!(large.len(), small.len() + 1);
    assert!(small.iter().all(|(key, value)| large[key] == *value));
}

#[test]
fn rules_that_would_fill_the_map_deny_all_but_the_own_host() {
    let to_ports = |peer: Peer, ports: std::ops::Range<u16>| {
        let one = |first| Ports {
            protocol: 6,
            range: PortRange { first, last: first },
        };
        Rule {
            ports: Some(ports.map(one).collect()),
            ..Rule::allow(vec![peer])
        }
    };
    let own = |n: u16| to_ports(Peer::Service(n.into()), n..n + 1);
    let common = [
        to_ports(Peer::Any, 1000..1400),
        Rule::allow(vec![Peer::OwnHost]),
    ];
    let mut query = Query {
        port: 1000,
        protocol: 6,
        ..Query::default()
    };
    let compile = |peers| {
        RuleSet::compile(
            1,
            (1..peers).map(own).chain(common.clone()).collect(),
            Vec::new(),
        )
    };
    let (small, large) = (compile(10), compile(400));
    assert!(!small.is_too_large() && small.admits(&query));
    assert!(large.is_too_large() && !large.admits(&query) && large.entries.len() < 10);
    query.role = Subject::OWN_HOST;
    assert!(large.admits(&query));
}
