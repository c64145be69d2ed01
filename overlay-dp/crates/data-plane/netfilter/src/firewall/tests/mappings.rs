//! Comparisons with the ingress of Docker 29.8 and later, which consists of port mappings and `docker-proxy`.

use super::*;
use OriginKind::{Containers, Host, Outside};
use Publisher::{Agent, Docker};

const BRIDGE: &str = "docker_gwbridge";
/// The rules of a published port. They are missing while its service has no task.
const MAPPING: &str = "nat -A DOCKER ! -i docker_gwbridge -p tcp -m tcp --dport 8081 -j DNAT --to-destination 172.18.0.2:8081
filter -A DOCKER -d 172.18.0.2/32 ! -i docker_gwbridge -o docker_gwbridge -p tcp -m tcp --dport 8081 -j ACCEPT";
/// The same with Docker 29.10.
const HAIRPIN_MAPPING: &str = "nat -A DOCKER -p tcp -m tcp --dport 8081 -j DNAT --to-destination 172.18.0.2:8081
filter -A DOCKER -d 172.18.0.2/32 -i docker_gwbridge -o docker_gwbridge -p tcp -m tcp --dport 8081 -m conntrack ! --ctorigdst 172.18.0.2 -j ACCEPT
filter -A DOCKER -d 172.18.0.2/32 ! -i docker_gwbridge -o docker_gwbridge -p tcp -m tcp --dport 8081 -j ACCEPT";
const WITH_PROXY: &str = "nat -A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER";
const WITHOUT_PROXY: &str = "nat -A OUTPUT -m addrtype --dst-type LOCAL -j DOCKER";
const DOCKERS: &str = "raw -A PREROUTING -d 172.18.0.2/32 ! -i docker_gwbridge -j DROP
nat -N DOCKER
nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
nat -A POSTROUTING -s 172.18.0.0/16 ! -o docker_gwbridge -j MASQUERADE
filter -P FORWARD DROP
filter -N DOCKER-USER
filter -A FORWARD -j DOCKER-USER
filter -A FORWARD -j DOCKER-FORWARD
filter -A DOCKER ! -i docker_gwbridge -o docker_gwbridge -j DROP
filter -A DOCKER-FORWARD -o docker_gwbridge -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
filter -A DOCKER-FORWARD -o docker_gwbridge -j DOCKER
filter -A DOCKER-FORWARD -i docker_gwbridge -o docker_gwbridge -j DROP
filter -A DOCKER-FORWARD -i docker_gwbridge ! -o docker_gwbridge -j ACCEPT";
const CLOSED: &str = "-p tcp -m conntrack --ctorigdstport 8081 --ctdir ORIGINAL -j DROP";

/// Each line begins with its table, whose name ends with a 6 for IPv6.
fn firewall(lines: &[&str]) -> Firewall {
    let (mut firewall, lines) = (Firewall::default(), lines.join("\n"));
    for (family, suffix) in Family::ALL.into_iter().zip([" ", "6 "]) {
        for table in ["raw", "mangle", "nat", FILTER] {
            let prefix = format!("{table}{suffix}");
            let own = lines.lines().filter_map(|line| line.strip_prefix(&prefix));
            firewall.add_listed(family, table, &Vec::from_iter(own).join("\n"));
        }
    }
    firewall
}

fn changes(lines: &[&str], to: Publisher, subnets: &[&str]) -> Vec<Change> {
    changes_with((29, 8), lines, to, subnets)
}

fn changes_with(
    release: DockerRelease,
    lines: &[&str],
    to: Publisher,
    subnets: &[&str],
) -> Vec<Change> {
    let mut firewall = firewall(lines);
    let mut switch = Switch {
        to,
        has_proxy: firewall.find_mappings(BRIDGE, &[WEB], release).unwrap(),
        release,
        ..switch(true)
    };
    firewall.assume_published(BRIDGE, "ovr-+").unwrap();
    for address in ["172.18.0.1/16"].iter().chain(subnets) {
        let (interface, address) = (interface(BRIDGE), subnet(address).addresses);
        switch.outside.excluded.push(address);
        switch.bridges.push(Bridge { interface, address });
    }
    let comparison = firewall.compare(&switch, &[WEB], deadline());
    comparison.unwrap().changes
}

#[test]
fn mappings_are_recognized_by_their_rules_or_by_dockers_version() {
    let other = |from, to| MAPPING.replace(from, to);
    let stale = "nat -N DOCKER-INGRESS\nnat -A OUTPUT -j DOCKER-INGRESS";
    for (rules, are_expected, has_proxy) in [
        (MAPPING, false, true),
        ("", true, true),
        (stale, true, true),
        ("", false, false),
        (&other("8081", "8082"), false, false),
        (&other(":8081", ":80"), false, false),
        (&other("tcp", "udp"), false, false),
        (&other(BRIDGE, "docker0"), false, false),
    ] {
        let mut firewall = firewall(&[rules, WITH_PROXY, DOCKERS]);
        let found =
            firewall.find_mappings(BRIDGE, &[WEB], if are_expected { (29, 8) } else { (0, 0) });
        assert_eq!(found.unwrap(), has_proxy, "{rules}");
    }
}

#[test]
fn mappings_that_are_not_understood_are_an_error() {
    let bound = MAPPING.replace("DOCKER ! -i", "DOCKER -d 192.0.2.1/32 ! -i");
    for lines in [&[][..], &[&bound, WITH_PROXY, DOCKERS]] {
        assert!(
            firewall(lines)
                .find_mappings(BRIDGE, &[WEB], (29, 8))
                .is_err()
        );
    }
}

#[test]
fn equal_verdicts_are_no_change() {
    for rules in [
        String::new(),
        format!("mangle -A PREROUTING -i eth0 {CLOSED}\nmangle6 -A PREROUTING -i eth0 {CLOSED}"),
        // The port is open over IPv6 with both.
        format!("filter -A DOCKER-USER -i eth0 {CLOSED}"),
        "filter -A INPUT -i eth0 -j DROP".to_owned(),
    ] {
        for (mapping, to) in [
            (MAPPING, Agent),
            (MAPPING, Docker),
            ("", Agent),
            ("", Docker),
        ] {
            let found = changes(&[&rules, mapping, WITH_PROXY, DOCKERS], to, &[]);
            assert!(found.is_empty(), "{rules}: {found:?}");
        }
    }
}

#[test]
fn the_proxys_clients_pass_other_chains() {
    let forward = |table, clients| format!("{table} -A FORWARD {clients} {CLOSED}");
    let input = |table, clients| format!("{table} -A INPUT {clients} {CLOSED}");
    let untranslated = |rule| format!("{}\n{rule}", forward("mangle", "-i eth0"));
    // Each row has the ingress that keeps the clients out, and the rules for a switch from it and to it.
    for (rules, closed_by, family, kind, remedies) in [
        (
            forward("mangle6", "-i eth0"),
            Agent,
            Family::Ipv6,
            Outside,
            ["ip6tables -t filter -I INPUT -i eth0", "-I FORWARD -i eth0"],
        ),
        (
            input("filter6", "-i eth0"),
            Docker,
            Family::Ipv6,
            Outside,
            ["ip6tables -t mangle -I FORWARD -i eth0", "-I INPUT -i eth0"],
        ),
        (
            forward("mangle", "-i docker_gwbridge"),
            Agent,
            Family::Ipv4,
            Containers,
            [
                "-I INPUT -i docker_gwbridge",
                "-I FORWARD -i docker_gwbridge",
            ],
        ),
        (
            input("filter", "-i docker_gwbridge"),
            Docker,
            Family::Ipv4,
            Containers,
            [
                "-I DOCKER-USER -i docker_gwbridge",
                "-I INPUT -i docker_gwbridge",
            ],
        ),
        (
            input("filter", "-i lo"),
            Docker,
            Family::Ipv4,
            Host,
            ["-I OUTPUT", "-I INPUT"],
        ),
        (
            untranslated("nat -A PREROUTING -i eth0 -j RETURN"),
            Agent,
            Family::Ipv4,
            Outside,
            ["-I INPUT -i eth0", "-I FORWARD -i eth0"],
        ),
    ] {
        let other = if closed_by == Agent { Docker } else { Agent };
        for (to, remedy) in [other, closed_by].into_iter().zip(remedies) {
            let found = changes(&[&rules, MAPPING, WITH_PROXY, DOCKERS], to, &[]);
            let [change] = found.try_into().expect(&rules);
            let what = (change.opens, change.family, change.origin.kind);
            assert_eq!(what, (to == other, family, kind), "{rules}");
            let commands = change.remedy.expect(&rules).concat().join(" ");
            assert!(commands.contains(remedy), "{rules}: {commands}");
        }
    }
}

#[test]
fn tasks_pass_the_forward_chains_from_29_10_on() {
    let input = format!("filter -A INPUT -i {BRIDGE} {CLOSED}");
    let forward = format!("mangle -A FORWARD -i {BRIDGE} {CLOSED}");
    for mapping in [HAIRPIN_MAPPING, ""] {
        for (rules, to) in [
            ("", Agent),
            ("", Docker),
            (&input, Agent),
            (&forward, Docker),
        ] {
            let lines = [rules, mapping, WITH_PROXY, DOCKERS];
            let found = changes_with((29, 10), &lines, to, &["fd18::1/64"]);
            assert!(found.is_empty(), "{rules} {mapping}: {found:?}");
        }
    }
    let open_bridge = DOCKERS.replace(
        "FORWARD -i docker_gwbridge -o docker_gwbridge -j DROP",
        "FORWARD -i docker_gwbridge -o docker_gwbridge -j ACCEPT",
    );
    let found = changes_with((29, 10), &[&input, WITH_PROXY, &open_bridge], Agent, &[]);
    assert!(
        found
            .iter()
            .any(|change| change.opens && change.origin.kind == Containers)
    );
}

#[test]
fn the_proxys_own_connections_count() {
    let rule = "filter -A OUTPUT -o docker_gwbridge -p tcp -m tcp --dport 8081 -j DROP";
    let found = changes(&[rule, MAPPING, WITH_PROXY, DOCKERS], Agent, &[]);
    let found = Vec::from_iter(found.iter().map(|change| (change.opens, change.family)));
    assert_eq!(found, [(true, Family::Ipv4), (true, Family::Ipv6)]);
}

#[test]
fn a_rule_in_dockers_own_chain_counts() {
    let rule = "filter -A DOCKER -i eth0 -p tcp -m tcp --dport 8081 -j DROP";
    let found = changes(&[rule, MAPPING, WITH_PROXY, DOCKERS], Agent, &[]);
    let [change] = found.try_into().unwrap();
    assert_eq!((change.opens, change.origin.kind), (true, Outside));
}

#[test]
fn ipv6_counts_as_new_unless_the_proxy_certainly_serves_it() {
    let closed = format!("filter -A DOCKER-USER -i eth0 {CLOSED}");
    let opens_ipv6 = |rules: &str, proxy, to, subnets: &[&str]| {
        let found = changes(&[rules, proxy, DOCKERS], to, subnets);
        found
            .iter()
            .any(|change| change.opens && change.family == Family::Ipv6)
    };
    assert!(!opens_ipv6(&closed, WITH_PROXY, Agent, &[]));
    assert!(opens_ipv6(&closed, WITHOUT_PROXY, Agent, &[]));
    assert!(opens_ipv6(&closed, WITH_PROXY, Agent, &["fd18::1/64"]));
    let closed = format!("mangle6 -A FORWARD {CLOSED}");
    assert!(!opens_ipv6(&closed, WITHOUT_PROXY, Docker, &[]));
    assert!(opens_ipv6(&closed, WITH_PROXY, Docker, &["fd18::1/64"]));
}
