//! A host's address: which one it takes, and what happens when that moves or changes.
//!
//! ```text
//!   c1 ─ host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2
//!                                       ├───── 192.168.11.5/24 eth1 ─┤  (one test only)
//!                                       └───── 192.168.12.5/24 eth2 ─┘
//! ```

mod nat;

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{
    Background, Container, Host, Lab, LabSpec, Ns, Overlay, all_reach_each_other, test, token,
    wait_until,
};
use rustix::process::Signal;

use crate::BIN;

const SOON: Duration = Duration::from_secs(40);
const KEEP: &str = "--on-exit keep";

#[test]
fn the_uplink_follows_its_address() {
    test(BIN, LabSpec::default(), |lab| {
        let mut overlay = Overlay::start(lab, KEEP)?;
        let (host, router) = (lab.host(2), lab.router());
        let carries = |name: &str| {
            wait_uplink(host, "interface", name)?;
            all_reach_each_other(&overlay.containers, SOON)
        };
        ip(
            &host.ns,
            "link add br0 up type bridge; addr flush dev eth0; link set eth0 master br0
             addr add 192.168.1.5/24 dev br0; route add default via 192.168.1.1",
        )?;
        ip(router, "neigh flush dev to-host2")?;
        carries("br0")?;
        overlay.agents.pop().context("no agent")?.stop()?;
        overlay.agents.push(lab.start_agent(2, KEEP)?);
        carries("br0")?;

        // Routing to the host: the address is on lo, and either NIC leads to the others.
        ip(&host.ns, "addr add 192.168.1.5/32 dev lo; link del br0")?;
        for n in [1, 2] {
            host.ns
                .add_veth(&format!("eth{n}"), router, &format!("far{n}"))?;
            ip(
                router,
                &format!("addr add 192.168.1{n}.1/24 dev far{n}; link set far{n} up"),
            )?;
            ip(
                &host.ns,
                &format!(
                    "addr add 192.168.1{n}.5/24 dev eth{n}; link set eth{n} up
                     route add default via 192.168.1{n}.1 metric {n}"
                ),
            )?;
            ip(
                router,
                &format!("route add 192.168.1.5 via 192.168.1{n}.5 metric {n}"),
            )?;
        }
        ip(&host.ns, "link del eth0")?;
        carries("eth1")?;
        ip(&host.ns, "link del eth1")?;
        carries("eth2")?;
        wait_uplink(host, "address", "192.168.1.5")?;
        Ok(overlay)
    });
}

#[test]
fn the_address_keeps_its_family_and_its_vpn() {
    let spec = LabSpec {
        hosts: 1,
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let host = lab.host(1);
        let vpn = "tuntap add tap0 mode tap; link set tap0 up; addr add fd00::1/64 dev tap0 nodad";
        let lease = "addr add 10.8.0.1/24 dev tap0";
        ip(&host.ns, &format!("{vpn}; {lease}"))?;
        let agent = attach(host, host.overlay_cmd("attach --iface tap0"))?;
        ip(&host.ns, "-4 addr flush dev tap0")?;
        wait_uplink(host, "problem", "tap0 has no IPv4 address")?;
        ip(&host.ns, "link del tap0; addr add 10.8.0.1/32 dev eth0")?;
        wait_uplink(host, "problem", "was on the VPN tap0")?;
        ip(&host.ns, &format!("{vpn}; {lease}"))?;
        // No program has opened it.
        wait_uplink(host, "problem", "tap0 has no carrier")?;
        stop(agent)?;

        ip(&host.ns, "-4 addr flush dev tap0")?;
        host.overlay_fails("attach", &["tap0 has no IPv4 address"])?;
        ip(&host.ns, "link del tap0")?;
        host.overlay_fails("attach", &["was on the VPN tap0", "--iface"])?;
        let agent = lab.start_agent(1, "")?;
        wait_uplink(host, "address", "172.31.1.5")?;
        Ok(agent)
    });
}

#[test]
fn a_renumbered_cluster_finds_together_by_the_name_it_was_joined_at() {
    test(BIN, LabSpec::default(), |lab| {
        let (hosts, wrapper) = (lab.dir().join("hosts"), lab.dir().join("with-hosts"));
        let script = format!("mount --bind {} /etc/hosts && exec \"$@\"", hosts.display());
        fs::write(&wrapper, script)?;
        let wrapper = format!("unshare --mount sh {}", wrapper.display());
        let start_worker = |join: &str| {
            let line = format!("attach --host-name host2 {KEEP} {join}");
            attach(lab.host(2), lab.host(2).overlay_cmd_under(&wrapper, &line))
        };
        fs::write(&hosts, "172.31.1.5 managers.test\n")?;
        let manager = lab.start_agent(1, KEEP)?;
        let token = token(lab.host(1), false)?;
        let worker = start_worker(&format!("--join managers.test --token {token}"))?;
        lab.host(1).overlay("network create uber-net")?;
        let add = |n| Container::add(lab, n, lab.c(n), &format!("test.{n}"));
        let containers = [add(1)?, add(2)?];
        all_reach_each_other(&containers, SOON)?;

        stop(worker)?;
        manager.stop()?;
        renumber(lab, 1, "172.31.1")?;
        renumber(lab, 2, "192.168.1")?;
        let manager = lab.spawn_agent(1, KEEP)?;
        let worker = start_worker("")?;
        fs::write(&hosts, "172.31.1.99 managers.test\n")?;
        all_reach_each_other(&containers, SOON)?;
        Ok((manager, worker))
    });
}

fn renumber(lab: &Lab, host: usize, net: &str) -> Result<()> {
    let lines = format!(
        "addr flush dev eth0; addr add {net}.99/24 dev eth0; route add default via {net}.1"
    );
    ip(&lab.host(host).ns, &lines)
}

/// Runs `ip` once for each line, or each part of one between semicolons.
fn ip(ns: &Ns, lines: &str) -> Result<()> {
    let mut lines = lines.split([';', '\n']);
    lines.try_for_each(|line| ns.run(&format!("ip {line}")).map(drop))
}

/// Starts an agent without the `--iface eth0` that the lab's agents have.
fn attach(host: &Host, mut command: Command) -> Result<Background> {
    command.env("OVERLAY_DP_SMALL_MAPS", "true");
    let mut agent = Background::start(command)?;
    wait_until("the agent answers", SOON, || {
        host.has_agent() || !agent.is_running()
    })?;
    ensure!(agent.is_running(), "{:?}", agent.finish(SOON));
    Ok(agent)
}

fn stop(mut agent: Background) -> Result<()> {
    agent.signal(Signal::TERM);
    agent.finish(SOON)?.ok().map(drop)
}

/// Waits until a field of the uplink in `status` contains these words.
fn wait_uplink(host: &Host, field: &str, words: &str) -> Result<()> {
    let mut seen = String::new();
    let found = wait_until(&format!("the uplink's {field} is {words}"), SOON, || {
        let status = host.overlay_json("status");
        seen = status.map_or(String::new(), |it| it["uplink"][field].to_string());
        seen.contains(words)
    });
    found.context(seen)
}
