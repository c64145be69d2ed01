//! Other programs change or delete our nftables table, with an agent and without.

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, LabSpec, Teller, test, wait_until};

use crate::egress::site::{HOST, INSIDE, PORT, Site, is_closed, is_open};
use crate::egress::{BIN, SOON};

#[test]
fn networks_stay_closed_without_the_table() {
    test(BIN, LabSpec::default(), |lab| {
        let site = Site::start(lab, |_| Ok(()))?;
        let host = site.host;
        site.works("at first")?;
        let other = one_more_network_and_port(lab, &site)?;
        changes_are_undone(lab, &site)?;
        for family in [0, 1] {
            lab.router().run(&format!(
                "ip route add {} via {}",
                INSIDE[family], HOST[family]
            ))?;
        }
        let isolated = || is_closed(&other.ns, &INSIDE).and(is_closed(&site.outside.ns, &INSIDE));
        isolated()?;

        Teller::serve(&host.ns, PORT, "host")?;
        site.agent.kill();
        host.ns.run("nft flush ruleset")?;
        is_open(&host.ns, &INSIDE)?;
        isolated()?;
        // The host's loopback, by a frame that is addressed to the host's own port.
        other
            .ns
            .run("sysctl -qw net.ipv4.conf.eth0.route_localnet=1")?;
        other.ns.run(&format!(
            "ip route add 127.9.9.9 via {}",
            host.router_ip(4097)?
        ))?;
        other
            .ns
            .run("ip route del table local 127.0.0.0/8 dev lo")?;
        is_closed(&other.ns, &["127.9.9.9"])?;
        lab.start_agent(1, "--advertise-addr 172.31.1.5")
    });
}

/// Adds a container in another network, which must leave all existing rules as they are.
fn one_more_network_and_port(lab: &Lab, site: &Site<'_>) -> Result<Container> {
    let list = || site.host.ns.run("nft --handle list ruleset");
    let before = list()?;
    site.host.overlay("network create other --ipv6")?;
    let other = Container::attach(
        site.host,
        lab.c(2),
        "b",
        "--network other --publish 53:53/udp --publish 9100-9199:9100-9199",
    )?;
    let after = list()?;
    ensure!(after.contains("port-53-udp-ipv6"), "{after}");
    for line in before.lines().filter(|line| line.contains("# handle")) {
        ensure!(after.contains(line), "'{line}' was replaced: {after}");
    }
    Ok(other)
}

fn changes_are_undone(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let table = format!("inet overlay-dp_{}", site.host.instance);
    let list = || site.host.ns.run(&format!("nft list table {table}"));
    let restorations = || site.agent.log().matches("restored it").count();

    // Operators save the ruleset, and load it again.
    let saved = list()?;
    site.nft(lab, &format!("flush ruleset\n{saved}"))?;
    site.works("after the saved rules were loaded")?;

    let published = "meta nfproto ipv4 meta l4proto tcp dnat ip to 10.0.0.2:22";
    let chain = format!("{table} port-8080-tcp-ipv4");
    for (script, named) in [
        ("flush ruleset".to_owned(), "is gone"),
        (format!("add table {table} {{ flags dormant; }}"), "is gone"),
        (
            format!("insert rule {table} passing accept"),
            "chain passing differs",
        ),
        (
            format!("add chain {table} passing {{ policy drop; }}"),
            "chain passing differs",
        ),
        (
            format!("flush chain {chain}\nadd rule {chain} {published}"),
            "chain port-8080-tcp-ipv4 differs",
        ),
        (
            format!("delete element {table} ports {{ ipv4 . tcp . 8080 }}"),
            "set ports differs",
        ),
    ] {
        let before = restorations();
        site.nft(lab, &script)?;
        wait_until(&format!("'{script}' is undone"), SOON, || {
            restorations() > before
        })?;
        let log = site.agent.log();
        let line = log.lines().rfind(|line| line.contains("restored it"));
        ensure!(
            line.is_some_and(|line| line.contains(named)),
            "{script}: {line:?}"
        );
        ensure!(
            sorted(&list()?) == sorted(&saved),
            "after '{script}': {}",
            list()?
        );
    }
    site.works("after all changes")
}

/// The words of a listing, in which the order of chains and elements varies.
fn sorted(listing: &str) -> Vec<&str> {
    let mut words: Vec<&str> = listing.split([' ', '\t', '\n', ',']).collect();
    words.sort_unstable();
    words
}
