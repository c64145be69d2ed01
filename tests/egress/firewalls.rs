//! Hosts with a firewall of their own: Debian's firewalld and ufw, and handwritten rules.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Host, Lab, LabSpec, test, wait_until};

use crate::egress::site::{Site, is_closed};
use crate::egress::{BIN, SOON};

const OUTSIDE: [&str; 2] = ["203.0.113.9", "2001:db8:0:9::9"];
const BUS: &str = r#"<busconfig><listen>unix:path=SOCKET</listen><policy context="default">
    <allow user="*"/><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
    </policy></busconfig>"#;

#[test]
fn handwritten_rules_and_ufw() {
    test(BIN, LabSpec::default(), |lab| {
        let site = Site::start(lab, |host| {
            for program in ["iptables", "ip6tables", "iptables-legacy"] {
                host.ns
                    .run(&format!("{program} -A FORWARD -p tcp --dport 25 -j DROP"))?;
                host.ns.run(&format!("{program} -A FORWARD -j REJECT"))?;
            }
            Ok(())
        })?;
        site.works("with a final REJECT")?;
        let rules = site.host.ns.run("iptables -S FORWARD")?;
        let first = rules.lines().nth(1).unwrap_or_default();
        ensure!(
            first.contains("--dport 25"),
            "the operator's exception is bypassed: {rules}"
        );
        site.host.ns.run("nft flush ruleset")?;
        site.host.ns.run("iptables-legacy -F FORWARD")?;
        native_rules_in_the_filter_table(lab, &site)?;
        a_legacy_table(&site)?;
        a_table_of_the_operator(lab, &site)?;
        ufw(lab, &site)?;
        Ok(site.agent)
    });
}

/// iptables can't list a table with native rules, such as Tailscale's, or delete a rule behind one.
fn native_rules_in_the_filter_table(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let ns = &site.host.ns;
    let mark = "iifname vpn0 meta mark set meta mark and 0xff00ffff xor 0x40000";
    site.nft(
        lab,
        &format!(
            "table ip filter {{
                chain vpn {{ {mark}; }}
                chain DOCKER-USER {{ }}
                chain FORWARD {{ type filter hook forward priority 0; policy drop; jump vpn; }}
            }}
            table ip6 filter {{
                chain rest {{ reject; }}
                chain FORWARD {{ type filter hook forward priority 0; {mark}; jump rest; }}
            }}"
        ),
    )?;
    ensure!(ns.run("iptables -S").is_err() && ns.run("ip6tables -S").is_err());
    site.works("with native rules")?;

    // Our rules move behind the jump, and leave no copies.
    site.nft(
        lab,
        &format!(
            "insert rule ip filter FORWARD {mark}
             add rule ip filter FORWARD jump DOCKER-USER"
        ),
    )?;
    wait_until("our rules follow the users' chain", SOON, || {
        ns.run("nft list chain ip filter FORWARD")
            .is_ok_and(|rules| {
                let ours = |part: &str| part.matches("ovr-").count();
                rules.split("DOCKER-USER").map(ours).eq([0, 2])
            })
    })?;
    site.works("with a native rule in FORWARD")?;
    ns.run("nft delete table ip filter")?;
    ns.run("nft delete table ip6 filter").map(drop)
}

/// The agent only adds rules to iptables' filter table. `verify` and `trace` name the others.
fn a_legacy_table(site: &Site<'_>) -> Result<()> {
    let host = site.host;
    site.works("before")?;
    host.ns.run("ip6tables-legacy -t mangle -P FORWARD DROP")?;
    is_closed(&site.container.ns, &OUTSIDE[1..])?;
    let (found, chain) = (
        host.differences()?,
        "ip6tables-legacy chain 'mangle FORWARD'",
    );
    ensure!(found.len() == 1 && found[0].contains(chain), "{found:?}");
    host.overlay(&format!("trace a {}", OUTSIDE[0]))?;
    let stopped = host.overlay_any(&format!("trace a {}", OUTSIDE[1]))?;
    ensure!(stopped.stdout.contains(chain), "{stopped:?}");
    let (_, commands) = found[0].split_once("run: ").context("no remedy")?;
    shell(host, commands)?;
    site.works("after following the advice")
}

/// The table is left alone. `verify` and `trace` name its chain, and the rules that help.
fn a_table_of_the_operator(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let host = site.host;
    site.nft(
        lab,
        r#"table inet site {
            set offices { type ipv4_addr; flags interval; elements = { 192.168.0.0/16 } }
            chain rest { reject with icmpx admin-prohibited; }
            chain transit {
                type filter hook forward priority 10
                ct state vmap { established : accept, related : accept, invalid : drop }
                ct status dnat accept
                ip saddr @offices accept
                iifname { "lan0", "lan1" } accept
                udp dport 120-125 accept
                limit rate 1/second log
                jump rest
            }
        }"#,
    )?;
    let before = host.ns.run("nft list table inet site")?;
    is_closed(&site.container.ns, &OUTSIDE)?;
    host.overlay_any("verify --repair")?;
    let found = host.differences()?;
    ensure!(
        found.len() == 1 && found[0].contains("'inet site transit'"),
        "{found:?}"
    );
    ensure!(host.ns.run("nft list table inet site")? == before);
    for to in OUTSIDE {
        let stopped = host.overlay_any(&format!("trace a {to} --proto udp --port 126"))?;
        ensure!(
            !stopped.status.success() && stopped.stdout.contains("chain 'rest'"),
            "{stopped:?}"
        );
        let passes = host.overlay(&format!("trace a {to} --proto udp --port 123"))?;
        ensure!(
            passes.contains("Not checked") && !passes.contains("It arrives"),
            "{passes}"
        );
    }
    let (_, commands) = found[0].split_once("run: ").context("no remedy")?;
    shell(host, commands)?;
    site.works("after following the advice")?;

    // An exception for the network itself is as good.
    site.nft(lab, &format!("delete table inet site\n{before}"))?;
    host.ns
        .run("nft add element inet site offices { 10.0.0.0/8 }")?;
    host.ns
        .run("nft insert rule inet site transit ip6 saddr fd00::/8 accept")?;
    site.works("with an exception")?;
    host.ns.run("nft delete table inet site").map(drop)
}

/// ufw runs with copies of its configuration, so that nothing is enabled on this machine.
fn ufw(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let copy = lab.dir().join("ufw").display().to_string();
    let mounts = format!("mount --bind {copy} /etc/ufw && mount -t tmpfs run /run");
    shell(site.host, &format!("cp -a /etc/ufw {copy}"))?;
    for command in ["--force enable", "reload"] {
        shell(
            site.host,
            &format!("unshare --mount sh -c '{mounts} && ufw {command}'"),
        )?;
        let rules = site.host.ns.run("iptables -S FORWARD")?;
        ensure!(
            rules.contains("-P FORWARD DROP") && rules.contains("ufw-"),
            "{rules}"
        );
        site.works(&format!("after ufw {command}"))?;
    }
    Ok(())
}

#[test]
fn firewalld() {
    test(BIN, LabSpec::default(), |lab| {
        let dir = lab.dir().display().to_string();
        let bus = format!("DBUS_SYSTEM_BUS_ADDRESS=unix:path={dir}/bus");
        let site = Site::start(lab, |host| {
            let wrapper = lab.dir().join("overlay-dp");
            fs::write(&wrapper, format!("#!/bin/sh\n{bus} exec {BIN} \"$@\"\n"))?;
            fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
            host.install(&wrapper);
            Ok(())
        })?;
        let host = site.host;
        let _daemons = start_firewalld(host, &dir, &bus)?;
        let command = |line: &str| host.ns.run(&format!("env {bus} firewall-cmd {line}"));
        let is_trusted =
            || command("--zone=trusted --list-interfaces").map(|it| it.contains("ovr-+"));
        wait_until("the agent has used firewalld", 6 * SOON, || {
            is_trusted().unwrap_or(false)
        })?;
        site.works("after firewalld has started")?;
        command("--complete-reload")?;
        site.works("after a reload")?;

        // The operator's choice of a zone stays.
        command("--zone=block --change-interface=ovr-+")?;
        is_closed(&site.container.ns, &OUTSIDE)?;
        let found = host.differences()?.concat();
        let (_, advice) = found
            .split_once("run: firewall-cmd ")
            .context(found.clone())?;
        command(advice)?;
        site.works("after following the advice")?;

        site.container.detach(host)?;
        wait_until("firewalld is as it was", 3 * SOON, || {
            !is_trusted().unwrap_or(true)
        })?;
        Ok(site.agent)
    });
}

/// Starts firewalld with its default configuration, on a bus of its own.
fn start_firewalld(host: &Host, dir: &str, bus: &str) -> Result<[Background; 2]> {
    fs::write(
        format!("{dir}/bus.conf"),
        BUS.replace("SOCKET", &format!("{dir}/bus")),
    )?;
    let daemon = host.ns.start(&format!(
        "dbus-daemon --nofork --config-file={dir}/bus.conf"
    ))?;
    wait_until("the bus is there", SOON, || {
        Path::new(dir).join("bus").exists()
    })?;
    shell(host, &format!("cp -a /etc/firewalld {dir}/firewalld"))?;
    let firewalld = host.ns.start(&format!(
        "env {bus} firewalld --nofork --nopid --system-config {dir}/firewalld --log-file \
         {dir}/firewalld.txt"
    ))?;
    Ok([firewalld, daemon])
}

fn shell(host: &Host, script: &str) -> Result<()> {
    let done = Background::start(host.ns.cmd("sh", ["-ec", script]))?.finish(6 * SOON)?;
    done.ok().map(drop)
}
