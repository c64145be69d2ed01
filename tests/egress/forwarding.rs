//! The host forwards our traffic, and otherwise what it would forward without us.
//!
//! ```text
//!   outside ── router ── eth0 host1 eth1 192.168.7.1 ── db 192.168.7.9
//!                               └── a
//! ```

use anyhow::{Result, ensure};
use overlay_lab::{Host, Lab, LabSpec, Ns, Teller, test, wait_until};

use crate::egress::site::{HOST, PORT, Site, is_closed, is_open};
use crate::egress::{BIN, SOON};

const DB: [&str; 2] = ["192.168.7.9", "2001:db8:7::9"];

#[test]
fn the_host_does_not_become_a_router() {
    test(BIN, LabSpec::default(), |lab| {
        let site = Site::start(lab, |host| private_network(lab, host))?;
        let (host, outside) = (&site.host.ns, &site.outside.ns);
        site.works("at first")?;
        is_open(&site.container.ns, &DB)?;
        is_closed(outside, &DB)?;

        // Its settings follow an interface that gets another name.
        host.run("sysctl -qw net.ipv6.conf.eth1.keep_addr_on_down=1")?;
        host.run("ip link set eth1 down")?;
        host.run("ip link set eth1 name lan up")?;
        is_open(&site.container.ns, &DB)?;
        site.works("after a rename")?;
        is_closed(outside, &DB)?;

        new_interfaces_accept_advertisements(host)?;
        foreign_marks(lab, &site)?;
        policy_routing(lab, &site)?;

        let both = |value| {
            format!("sysctl -qw net.ipv4.ip_forward={value} net.ipv6.conf.all.forwarding={value}")
        };
        host.run(&both(1))?;
        is_open(outside, &DB)?;
        host.run(&both(0))?;
        site.works("after the operator has turned forwarding off")?;
        is_closed(outside, &DB)?;
        Ok(site.agent)
    });
}

fn private_network(lab: &Lab, host: &Host) -> Result<()> {
    let db = lab.c(2);
    host.ns.add_veth("eth1", db, "eth0")?;
    host.ns.run("ip link set eth1 up")?;
    db.run("ip link set eth0 up")?;
    for (family, (prefix, length)) in [("192.168.7.", "24"), ("2001:db8:7::", "64 nodad")]
        .iter()
        .enumerate()
    {
        host.ns
            .run(&format!("ip addr add {prefix}1/{length} dev eth1"))?;
        db.run(&format!("ip addr add {prefix}9/{length} dev eth0"))?;
        db.run(&format!("ip route add default via {prefix}1"))?;
        lab.router()
            .run(&format!("ip route add {} via {}", DB[family], HOST[family]))?;
    }
    Teller::serve(db, PORT, "db").map(drop)
}

/// The kernel accepts router advertisements where `forwarding` is 0 and `accept_ra` is 1.
fn new_interfaces_accept_advertisements(host: &Ns) -> Result<()> {
    host.run("ip link add later type veth peer name later-peer")?;
    let read = |names: &str| host.run(&format!("sysctl -n {names}"));
    wait_until("the agent has seen it", SOON, || {
        read("net.ipv4.conf.later.forwarding").is_ok_and(|value| value == "1\n")
    })?;
    let values = read("net.ipv6.conf.later.forwarding net.ipv6.conf.later.accept_ra")?;
    ensure!(values == "0\n1\n", "{values}");
    Ok(())
}

/// NetBird and Mullvad set the whole mark, and expect it unchanged later.
fn foreign_marks(lab: &Lab, site: &Site<'_>) -> Result<()> {
    for mark in ["0x1bd20", "0x6d6f6c65"] {
        let table = format!(
            "table inet vpn {{
                chain early {{ type filter hook prerouting priority mangle; meta mark set {mark}; }}
                chain late {{ type filter hook postrouting priority 200; iif != 0 meta mark != {mark} drop; }}
            }}"
        );
        site.nft(lab, &table)?;
        site.works(&format!("with the mark {mark}"))?;
        site.nft(lab, "delete table inet vpn")?;
    }
    Ok(())
}

/// Rules as VPNs make them, which send everything elsewhere before the main table is asked.
fn policy_routing(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let host = &site.host.ns;
    for (family, gateway) in [("-4", "172.31.1.1"), ("-6", "2001:db8:0:1::1")] {
        host.run(&format!(
            "ip {family} route add default via {gateway} table 52"
        ))?;
    }
    // Without a priority, a rule goes before all others.
    for priority in ["priority 5270", "priority 10", ""] {
        for action in ["add", "del"] {
            for family in ["-4", "-6"] {
                host.run(&format!("ip {family} rule {action} {priority} lookup 52"))?;
            }
            if action == "add" {
                site.works(&format!("with a VPN's rule ({priority})"))?;
            }
        }
    }
    wait_until("our rules are gone with the VPN's", SOON, || {
        host.run("ip rule").is_ok_and(|it| it.lines().count() == 3)
    })?;
    // wg-quick's rule goes where it would without us, and so behind Tailscale's.
    host.run("ip rule add not fwmark 51820 lookup 51820")?;
    let rules = host.run("ip rule")?;
    ensure!(rules.contains("32765:\tnot"), "{rules}");
    // With VRFs, the rule for the local table comes late.
    let both = |command: &str| {
        ["-4", "-6"]
            .iter()
            .try_for_each(|it| host.run(&format!("ip {it} rule {command}")).map(drop))
    };
    both("add priority 32000 lookup local")?;
    both("del priority 0")?;
    site.works("with a late rule for the local table")?;
    both("add priority 100 lookup 53")?;
    wait_until("our rules have moved", SOON, || {
        host.run("ip rule").is_ok_and(|it| it.contains("\n99:"))
    })?;
    site.works("with a VPN's rule before that one")?;
    both("add priority 0 lookup local")?;
    both("del priority 100")?;
    both("del priority 32000")?;
    host.run("ip rule del lookup 51820")?;
    // A rule for the network itself is the operator's decision.
    host.run("ip rule add priority 1 to 10.0.0.0/24 lookup 52")?;
    lab.host(1).overlay_any("verify").and_then(|found| {
        ensure!(
            found.stdout.contains("does not route 10.0.0.0/24"),
            "{found:?}"
        );
        Ok(())
    })?;
    host.run("ip rule del priority 1 lookup 52").map(drop)
}
