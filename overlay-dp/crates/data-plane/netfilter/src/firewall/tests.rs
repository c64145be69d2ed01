//! Predictions for listed tables, which need no kernel.

mod mappings;
mod origins;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use super::*;
use crate::nftables::{self, Chain, Family, Field, Value};

const WEB: Ports = Ports {
    is_tcp: true,
    first: 8081,
    target: 80,
    count: 1,
};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn subnet(text: &str) -> Endpoint {
    Endpoint::at(text.parse::<IpNetwork>().unwrap())
}

fn interface(name: &str) -> Interface {
    Interface {
        name: name.to_owned(),
        index: 2,
    }
}

/// What an INPUT chain with the policy DROP does with a new connection from 192.0.2.7 to UDP
/// port 7946 on eth0.
fn outcome(rules: &str) -> String {
    let mut firewall = Firewall::default();
    firewall.add_listed(
        Family::Ipv4,
        FILTER,
        &format!("*filter\n:INPUT DROP [0:0]\n:site - [0:0]\n{rules}\nCOMMIT\n"),
    );
    let connection = Connection {
        protocol: 17,
        input: Some(interface("eth0")),
        route: Route::Local,
        client: subnet("192.0.2.7"),
        server: Endpoint::any(Family::Ipv4).with_port(7946),
        nat: Nat::None,
    };
    match firewall
        .predict(&connection)
        .unwrap()
        .iter()
        .find(|prediction| prediction.stage == Stage::First)
    {
        None => "passes".to_owned(),
        Some(prediction) if prediction.is_certain => prediction.dropped_in().to_owned(),
        Some(_) => "unknown".to_owned(),
    }
}

/// A switch to our ingress on a host with Docker. The network has IPv6 if there are rules for it.
fn compare(ports: Ports, rules: &str, ipv6_rules: Option<&str>) -> std::io::Result<Comparison> {
    let dockers = ":FORWARD DROP\n:DOCKER-USER\n:DOCKER-FORWARD\n-A FORWARD -j DOCKER-USER\n-A FORWARD -j DOCKER-FORWARD";
    let mut firewall = Firewall::default();
    firewall.add_listed(
        Family::Ipv4,
        FILTER,
        &format!("{dockers}\n{}", rules.replace("USER", "-A DOCKER-USER")),
    );
    firewall.add_listed(Family::Ipv6, FILTER, ipv6_rules.unwrap_or_default());
    firewall.assume_published("docker_gwbridge", "ovr-+")?;
    switch_to_agent(firewall, ports, ipv6_rules.is_some())
}

fn switch_to_agent(
    mut firewall: Firewall,
    ports: Ports,
    has_ipv6: bool,
) -> std::io::Result<Comparison> {
    firewall.compare(&switch(has_ipv6), &[ports], deadline())
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(600)
}

fn switch(has_ipv6: bool) -> Switch {
    let entrances = ["192.0.2.1", "2001:db8::1"].map(|address| Entrance {
        input: interface("eth0"),
        address: ip(address),
    });
    Switch {
        to: Publisher::Agent,
        outside: Outside {
            entrances: entrances.into(),
            excluded: Vec::new(),
        },
        bridges: Vec::new(),
        bridge: interface("docker_gwbridge"),
        sandbox: ip("172.18.0.2"),
        has_proxy: false,
        release: (0, 0),
        router: interface("ovr-1"),
        tasks: ["10.0.1.0/24"]
            .into_iter()
            .chain(has_ipv6.then_some("fd00::/8"))
            .map(subnet)
            .collect(),
    }
}

/// The remedy of each change, which is empty if there is none.
fn remedies(rules: &str, ipv6_rules: Option<&str>) -> Vec<String> {
    let changes = compare(WEB, rules, ipv6_rules).unwrap().changes;
    changes
        .into_iter()
        .map(|change| change.remedy.unwrap_or_default().concat().join(" "))
        .collect()
}

#[test]
fn a_connection_is_masqueraded_only_by_a_rule_that_matches_it() {
    let connection = Connection {
        protocol: 6,
        input: Some(interface("docker_gwbridge")),
        route: Route::Forward(Some(interface("eth0"))),
        client: subnet("172.18.0.3"),
        server: subnet("192.0.2.7").with_port(443),
        nat: Nat::Masquerade,
    };
    for (source, is_masqueraded) in [("172.18.0.0/16", true), ("172.17.0.0/16", false)] {
        let mut firewall = Firewall::default();
        let rules = format!(
            "*nat\n:POSTROUTING ACCEPT\n-A POSTROUTING -s {source} ! -o docker_gwbridge -j MASQUERADE"
        );
        firewall.add_listed(Family::Ipv4, "nat", &rules);
        assert_eq!(
            firewall.may_masquerade(&connection).unwrap(),
            is_masqueraded,
            "{source}"
        );
    }
}

#[test]
fn a_jail_counts_while_it_is_empty_and_only_if_the_paths_differ() {
    let jail = |ports| format!(":f2b-web\nUSER -p tcp -m multiport --dports {ports} -j f2b-web");
    assert_eq!(remedies(&jail("8081"), None), [""]);
    assert_eq!(remedies(&jail("80"), None), [""]);
    assert!(remedies(&jail("80,8081"), None).is_empty());
}

#[test]
fn a_long_list_of_bans_is_evaluated_whatever_their_comments_are() {
    let ban = |number: u32| {
        let client = std::net::Ipv4Addr::from(0xc612_0000 + 3 * number);
        let comment = [
            "-m comment --comment 80 ",
            "-m comment --comment \"ban NUMBER\" ",
        ];
        let comment = comment[number as usize % 2].replace("NUMBER", &number.to_string());
        format!("USER -s {client}/32 -p tcp -m multiport --dports 80,8081 {comment}-j DROP\n")
    };
    let rules = String::from_iter((0..20_000).map(ban));
    assert!(compare(WEB, &rules, None).unwrap().changes.is_empty());
}

#[test]
fn an_unknown_match_is_a_change_unless_both_paths_give_it_the_same_inputs() {
    for (rule, is_change) in [
        ("-m connlimit --connlimit-above 9 -j DROP", false),
        (
            "-p tcp -m tcp --dport 8081 -m connlimit --connlimit-above 9 -j DROP",
            true,
        ),
        ("-p tcp -m tcp --dport 8081 -m recent --set", true),
        ("-m u32 --u32 0x10=0x1 -j DROP", true),
        ("-j INVENTED", true),
    ] {
        let found = compare(WEB, &format!("USER {rule}"), None).unwrap();
        assert_eq!(!found.changes.is_empty(), is_change, "{rule}");
        assert!(is_change || found.doubts.len() == 1, "{rule}");
    }
}

#[test]
fn a_comment_makes_no_difference() {
    let rule = |comment| {
        format!("USER -p tcp -m tcp --dport 8081 -m comment --comment \"{comment}\" -j DROP")
    };
    let expected = remedies(&rule("admin port"), None);
    assert_eq!(expected.len(), 1);
    for comment in [
        "a\n",
        "\n\n",
        "a\r\nb",
        "\nUSER -j ACCEPT\n",
        "\\\"\nCOMMIT\n\\\\",
    ] {
        assert_eq!(remedies(&rule(comment), None), expected, "{comment:?}");
    }
}

#[test]
fn an_unreadable_rule_is_a_change() {
    for rule in [
        "-m recent --rcheck --name a\nb -j DROP",
        "-m recent --rcheck --name \"a -j DROP\nUSER -m comment --comment \"b c\"",
        "-m comment --comment \"a",
    ] {
        assert!(
            !remedies(&format!("USER {rule}"), None).is_empty(),
            "{rule}"
        );
    }
}

#[test]
fn a_closed_port_does_not_open_over_ipv6() {
    let closed = "USER -i eth0 -m conntrack --ctorigdstport 8081 -j DROP";
    let remedy = "ip6tables -t mangle -I FORWARD -i eth0 -p tcp -m conntrack --ctstate DNAT \
                  --ctorigdstport 8081 --ctdir ORIGINAL -j DROP";
    assert_eq!(remedies("", Some(":INPUT DROP\n:FORWARD DROP")), [remedy]);
    assert_eq!(remedies(closed, Some("")), [remedy]);
    assert!(remedies(closed, None).is_empty());
    assert!(remedies("USER -s 198.51.100.0/24 -j DROP", Some("")).is_empty());
}

#[test]
fn one_port_of_a_large_range_is_found_behind_many_bans() {
    let ban = |number: u32| {
        format!(
            "USER -s 198.18.{}.{}/32 -j DROP\n",
            number / 50,
            number % 50 * 5
        )
    };
    let rules =
        String::from_iter((0..12_000).map(ban)) + "USER -i eth0 -p tcp -m tcp --dport 2000 -j DROP";
    let changes = compare(
        Ports {
            first: 1000,
            count: 60_000,
            ..WEB
        },
        &rules,
        None,
    )
    .unwrap()
    .changes;
    let found = Vec::from_iter(
        changes
            .iter()
            .map(|change| (change.port.first, change.opens, change.remedy.is_some())),
    );
    assert_eq!(found, [(2000, true, true), (2920, false, true)]);
}

#[test]
fn a_remedy_in_an_inet_table_is_for_one_ip_version() {
    let rule = nftables::Rule::new().is(Field::DestinationPort, Value::port(WEB.first));
    let (mut table, rules) = (nftables::Table::default(), vec![rule.discard()]);
    table
        .chains
        .insert("site".into(), Chain { base: None, rules });
    let found = switch_to_agent(Firewall::of_chain(&table, "site").unwrap(), WEB, true).unwrap();
    let commands = found
        .changes
        .iter()
        .flat_map(|change| change.remedy.iter().flatten());
    assert_eq!(commands.count(), 2);
}

#[test]
fn address_types_of_ipv6_are_no_alternatives() {
    for (types, changes) in [("LOCAL", 1), ("UNICAST", 1), ("LOCAL,MULTICAST", 0)] {
        let rule = format!("-A INPUT -m addrtype --dst-type {types} -j DROP");
        assert_eq!(remedies("", Some(&rule)).len(), changes, "{types}");
    }
}

#[test]
fn mixing_two_unknown_marks_is_not_too_complex() {
    let rules = [
        "-A INPUT -j HMARK",
        "-A INPUT -j CONNMARK --save-mark --nfmask 0xffffffff --ctmask 0x1",
        "-A INPUT -m connmark --mark 0x7 -j ACCEPT",
    ];
    assert_eq!(outcome(&rules.join("\n")), "unknown");
}

#[test]
fn rules_that_never_end_are_an_error() {
    assert!(compare(WEB, ":loop\n-A loop -j loop\nUSER -j loop", None).is_err());
}

#[test]
fn damaged_rules_cause_no_panic() {
    let rule = "! -s ::1/::ff -m iprange --dst-range 1.2.3.4-::1 -m mark ! --mark 0x1/0x3 -m tcp \
                ! --tcp-flags SYN SYN -m comment --comment \"é\" -j CONNMARK --set-xmark 0x1/0x1";
    for (at, _) in rule.char_indices() {
        outcome(&format!(
            "-A INPUT {}\n-A INPUT {}",
            &rule[..at],
            &rule[at..]
        ));
    }
}

#[test]
fn matches_apply_or_do_not_or_are_unknown() {
    for (condition, expected) in [
        ("-i eth+", "passes"),
        ("-i eth", "INPUT"),
        ("! -i lo -p udp", "passes"),
        ("! -p udp", "INPUT"),
        ("-s 192.0.2.4/30", "passes"),
        ("-s 192.0.2.8/30", "INPUT"),
        ("-m iprange --src-range 192.0.2.1-192.0.2.10", "passes"),
        ("-d 192.0.2.1/32", "unknown"),
        ("-p udp -m udp --dport 7000:8000", "passes"),
        ("-p udp -m udp ! --dport 7946", "INPUT"),
        (
            "-p tcp -m tcp --dport 7946 --tcp-flags SYN,ACK SYN",
            "INPUT",
        ),
        ("-p udp -m multiport --dports 53,7946", "passes"),
        ("-p udp -m multiport --dports 53,100:200", "INPUT"),
        ("-m conntrack --ctstate RELATED,ESTABLISHED", "INPUT"),
        ("-m state --state NEW", "passes"),
        ("-m mark --mark 0x1", "INPUT"),
        ("-m socket", "unknown"),
        ("-m recent ! --rcheck -m udp --dport 7946", "unknown"),
        ("-m recent ! --rcheck -m udp --dport 22", "INPUT"),
        (r#"-m comment --comment "a \" -j DROP \\""#, "passes"),
    ] {
        let found = outcome(&format!("-A INPUT {condition} -j ACCEPT"));
        assert_eq!(found, expected, "{condition}");
    }
}

#[test]
fn packets_follow_jumps() {
    for (rules, expected) in [
        ("-j site\n-A site -j REJECT --reject-with tcp-reset", "site"),
        ("-j site\n-A site -j RETURN\n-A INPUT -j ACCEPT", "passes"),
        ("-g site\n-A site -j RETURN\n-A INPUT -j ACCEPT", "INPUT"),
        ("-j LOG --log-prefix \"in: \"", "INPUT"),
        ("-j NFQUEUE --queue-num 1", "unknown"),
    ] {
        assert_eq!(outcome(&format!("-A INPUT {rules}")), expected, "{rules}");
    }
}

const OURS: &str = "-A FORWARD -o ovr-+ -m comment --comment \"us\" -j ACCEPT\n\
                    -A FORWARD -i ovr-+ -m comment --comment \"us\" -j ACCEPT";
const DROP: &str = "-P FORWARD DROP";
const DOCKER: &str = "-N DOCKER-USER\n-A FORWARD -j DOCKER-USER";
const EXCEPTION: &str = "-A FORWARD -d 192.0.2.1/32 -j DROP";
const REJECT: &str = "-A FORWARD -j REJECT --reject-with icmp-host-prohibited";

#[test]
fn our_rules_come_after_the_users_and_before_what_drops_everything() {
    let commented = "-A FORWARD -m comment --comment \"the rest\" -j DROP";
    let new = "-A FORWARD -m conntrack --ctstate INVALID,NEW -j DROP";
    let invalid = "-A FORWARD -m conntrack --ctstate INVALID -j DROP";
    let (jump, inner) = ("-A FORWARD -j site", "-A site -j REJECT");
    for (lines, expected) in [
        (&[EXCEPTION, invalid][..], None),
        (&[DROP, EXCEPTION], Some(1)),
        (&[DROP, DOCKER, EXCEPTION], Some(2)),
        (&[DROP, DOCKER, OURS], None),
        (&[DROP, OURS, DOCKER], Some(2)),
        (&[EXCEPTION, REJECT], Some(2)),
        (&[EXCEPTION, OURS, REJECT], None),
        (&[EXCEPTION, REJECT, OURS], Some(2)),
        (&[commented], Some(1)),
        (&[new], Some(1)),
        (&[EXCEPTION, jump, inner], Some(2)),
        (&[jump, "-A site -j RETURN", inner], None),
        (&[DOCKER, "-A DOCKER-USER -j DROP"], None),
    ] {
        assert_eq!(
            FilterTable::parse(&lines.join("\n"))
                .missing_at("us")
                .unwrap(),
            expected,
            "{lines:#?}"
        );
    }
}
