//! Comparisons for clients on the host, and for addresses that it doesn't have yet.

use super::*;

/// Docker 28's rules for two bridges and an internal network, before any service publishes a port.
const DOCKERS: [(&str, &str); 3] = [
    (
        "raw",
        "-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP
-A PREROUTING -d 172.18.0.2/32 ! -i docker_gwbridge -j DROP
-A PREROUTING -d 127.0.0.1/32 ! -i lo -p tcp -m tcp --dport 32768 -j DROP",
    ),
    (
        "nat",
        "-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
-A POSTROUTING -s 172.18.0.0/16 ! -o docker_gwbridge -j MASQUERADE
-A DOCKER -i docker0 -j RETURN
-A DOCKER -i docker_gwbridge -j RETURN",
    ),
    (
        FILTER,
        "-N DOCKER-USER
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-FORWARD
-A DOCKER-FORWARD -j DOCKER-ISOLATION-STAGE-1
-A DOCKER-FORWARD -i docker_gwbridge -o docker_gwbridge -j DROP
-A DOCKER-ISOLATION-STAGE-1 ! -s 172.19.0.0/16 -o br-internal -j DROP
-A DOCKER-ISOLATION-STAGE-1 ! -d 172.19.0.0/16 -i br-internal -j DROP",
    ),
];

/// The changes that these rules of the table `filter` cause next to Docker's.
fn changes(rules: &str, to: Publisher) -> Vec<Change> {
    let mut firewall = Firewall::default();
    for (table, dockers) in DOCKERS {
        let own = if table == FILTER { rules } else { "" };
        firewall.add_listed(Family::Ipv4, table, &format!("{dockers}\n{own}"));
    }
    firewall
        .assume_published("docker_gwbridge", "ovr-+")
        .unwrap();
    let mut switch = Switch {
        to,
        ..switch(false)
    };
    for (name, address) in [
        ("docker0", "172.17.0.1/16"),
        ("docker_gwbridge", "172.18.0.1/16"),
        ("br-internal", "172.19.0.1/16"),
    ] {
        let (interface, address) = (interface(name), subnet(address).addresses);
        switch.outside.excluded.push(address);
        switch.bridges.push(Bridge { interface, address });
    }
    firewall
        .compare(&switch, &[WEB], deadline())
        .unwrap()
        .changes
}

#[test]
fn ordinary_hosts_have_no_changes() {
    for rules in [
        "",
        "-P FORWARD DROP",
        "-P INPUT DROP\n-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        "-P OUTPUT DROP\n-A OUTPUT -o lo -j ACCEPT",
        "-A OUTPUT -m owner --uid-owner 33 -j REJECT",
        "-A INPUT -d 127.0.0.0/8 ! -i lo -j REJECT",
    ] {
        for to in [Publisher::Agent, Publisher::Docker] {
            let found = changes(rules, to);
            assert!(found.is_empty(), "{rules}: {found:?}");
        }
    }
}

#[test]
fn each_kind_of_client_gets_one_rule_that_keeps_the_port_closed() {
    use OriginKind::{Containers, Host, OtherAddress, Outside};
    for (rule, kind, remedy) in [
        ("DOCKER-USER", Outside, "DOCKER-USER -p tcp"),
        ("DOCKER-USER -i eth0", Outside, "DOCKER-USER -i eth0"),
        ("DOCKER-USER -s 172.17.0.0/16", Containers, "-i docker0"),
        ("OUTPUT", Host, "OUTPUT -p tcp"),
        ("OUTPUT -s 127.0.0.1/32", Host, "--ctorigsrc 127.0.0.1 "),
        (
            "DOCKER-USER -m conntrack --ctorigdst 192.0.2.100",
            OtherAddress,
            "DNAT --ctorigdst 192.0.2.100 ",
        ),
        (
            "DOCKER-USER -m conntrack ! --ctorigdst 192.0.2.1",
            OtherAddress,
            "! --ctorigdst 192.0.2.1 ",
        ),
    ] {
        let rule = format!("-A {rule} -p tcp -m tcp --dport 8081 -j DROP");
        let [change] = changes(&rule, Publisher::Agent).try_into().expect(&rule);
        assert_eq!((change.opens, change.origin.kind), (true, kind), "{rule}");
        let [command] = change.remedy.expect(&rule).try_into().expect(&rule);
        assert!(command.join(" ").contains(remedy), "{rule}: {command:?}");
    }
}
