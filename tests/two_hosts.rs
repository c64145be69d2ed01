//! One overlay network over two hosts, in each datapath.
//!
//! ```text
//!   c1 ─┐
//!       host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2
//!   c3 ─┘
//!            uber-net 10.0.0.0/24: c1 .2, c2 and c3 the next ones, gateway .1
//! ```

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{
    Container, Host, LabSpec, Load, NO_REPLY, Overlay, Ping, check_broadcast, check_mtu,
    checksum_errors, emulated, iperf3, ping, test, traceroute, wait_until,
};

use crate::BIN;

#[test]
fn xdp() {
    carries_everything("xdp", "xdp native");
}

#[test]
fn tcx() {
    // "clsact ingress" before Linux 6.6.
    carries_everything("tcx", "ingress");
}

/// c2 passes on to c3 what c1 sends it, in its own name. The kernel takes what has come out of a tunnel for
/// tunnelled ever after, and does not put such packets into another one.
#[test]
fn a_container_that_forwards_needs_no_agent() {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let overlay = Overlay::start_each(lab, &["--datapath tcx"; 2])?;
        let (c1, c2, c3) = (overlay.c(1), overlay.c(2), overlay.c(3));
        for line in [
            "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 \
             net.ipv4.conf.eth0.send_redirects=0",
            "nft add table ip nat",
            "nft add chain ip nat in { type nat hook prerouting priority -100 ; }",
            "nft add chain ip nat out { type nat hook postrouting priority 100 ; }",
            &format!("nft add rule ip nat in tcp dport 5201 dnat to {}", c3.ip),
            "nft add rule ip nat out masquerade",
        ] {
            c2.ns.run(line)?;
        }
        let before = punted(lab.host(2))?;
        let tcp = iperf3(&c1.ns, &c3.ns, c2.ip, Load::Tcp, 2)?;
        let punted = punted(lab.host(2))? - before;
        println!("{tcp:?}, {punted} frames for the agent");
        ensure!(tcp.has_flowed(), "{tcp:?}");
        ensure!(punted < 100, "{punted} frames for the agent");
        for container in &overlay.containers {
            let errors = checksum_errors(&container.ns)?;
            ensure!(errors.is_empty(), "{}: {errors:?}", container.name);
        }
        Ok(overlay)
    });
}

fn punted(host: &Host) -> Result<u64> {
    let status = host.overlay_json("status")?;
    let punted = status["stats"]["punted"].as_u64();
    punted.with_context(|| format!("{:#}", status["stats"]))
}

/// `hook`: how the port and the uplink must be attached. For hosts with different datapaths, see `mixed_hooks`.
fn carries_everything(datapath: &str, hook: &str) {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let overlay = Overlay::start(lab, &format!("--datapath {datapath}"))?;
        let (c1, c2, c3) = (overlay.c(1), overlay.c(2), overlay.c(3));
        for host in lab.hosts() {
            check_hooks(host, hook)?;
        }
        // Over the wire both ways, and from local port to local port.
        let ways = [(c1, c2), (c2, c1), (c1, c3)];
        let ways = if emulated() { &ways[..1] } else { &ways };
        for &(from, to) in ways {
            pings(from, to)?;
            link_local_pings(from, to)?;
            one_hop(from, to)?;
            check_mtu(from, to, 1450)?;
            arp_and_broadcast(from, to)?;
            load(from, to)?;
            ipv6_load(from, to)?;
        }
        nested_tunnel(c1, c2)?;
        for container in &overlay.containers {
            let errors = checksum_errors(&container.ns)?;
            ensure!(errors.is_empty(), "{}: {errors:?}", container.name);
        }
        foreign_addresses_are_not_sent(lab.host(1), c1, c2)?;
        Ok(overlay)
    });
}

fn check_hooks(host: &Host, expected: &str) -> Result<()> {
    let status = host.overlay_json("status")?;
    let hooks = status["hooks"].as_array().context("no hooks in status")?;
    for site in ["port", "uplink"] {
        let mut of_site = hooks.iter().filter(|hook| hook["site"] == site).peekable();
        ensure!(of_site.peek().is_some(), "no {site} hook: {status:#}");
        for hook in of_site {
            let attached = hook["attached"].as_str().unwrap_or_default();
            let is_router = hook["why"] == "XDP sees no packet marks";
            let expected = if is_router { "ingress" } else { expected };
            ensure!(attached.contains(expected), "{hook}, not {expected}");
        }
    }
    Ok(())
}

fn pings(from: &Container, to: &Container) -> Result<()> {
    let stats = ping(&from.ns, to.ip, 100, 56, false)?;
    ensure!(
        stats.lost() == 0 && stats.duplicates == 0,
        "{}",
        stats.output
    );
    // Sent as fragments by the container, and put together by the other one.
    let fragmented = ping(&from.ns, to.ip, 10, 4000, false)?;
    ensure!(
        fragmented.lost() == 0 && fragmented.duplicates == 0,
        "{}",
        fragmented.output
    );
    Ok(())
}

/// Neighbour discovery instead of ARP.
fn link_local_pings(from: &Container, to: &Container) -> Result<()> {
    let address = to.link_local()?;
    let once = format!("ping -6 -n -c 1 -W 1 {address}");
    wait_until(
        "duplicate address detection ends",
        Duration::from_secs(5),
        || from.ns.run(&once).is_ok(),
    )?;
    let pings = Ping {
        interface: Some("eth0"),
        ..Ping::new(address.trim_end_matches("%eth0").parse()?, 50)
    };
    let stats = pings.run(&from.ns)?;
    ensure!(
        stats.received == 50 && stats.duplicates == 0,
        "{}",
        stats.output
    );
    Ok(())
}

fn one_hop(from: &Container, to: &Container) -> Result<()> {
    let hops = traceroute(&from.ns, to.ip)?;
    ensure!(hops == [Some(to.ip)], "{hops:?}");
    Ok(())
}

/// Head-end replication, and ARP from somebody who does not use the kernel's table.
fn arp_and_broadcast(from: &Container, to: &Container) -> Result<()> {
    from.ns
        .run(&format!("/usr/bin/arping -c 3 -w 5 -I eth0 {}", to.ip))?;
    check_broadcast(from, to)
}

/// Checksums and segment sizes: what ping does not show.
fn load(from: &Container, to: &Container) -> Result<()> {
    let tcp = iperf3(&from.ns, &to.ns, to.ip, Load::Tcp, 1)?;
    println!("{tcp:?}");
    ensure!(tcp.has_flowed(), "{tcp:?}");
    for (mbit, payload) in [(100, 1400), (10, 64), (50, 8000)] {
        let udp = iperf3(&from.ns, &to.ns, to.ip, Load::Udp { mbit, payload }, 1)?;
        ensure!(
            udp.datagrams > 0 && udp.uncounted == 0 && udp.lost * 1000 <= udp.datagrams,
            "{payload}: {udp:?}"
        );
    }
    Ok(())
}

/// IPv6 super-packets take another way through the kernel than IPv4 ones.
fn ipv6_load(from: &Container, to: &Container) -> Result<()> {
    let tcp = iperf3(&from.ns, &to.ns, to.link_local()?, Load::Tcp, 1)?;
    println!("{tcp:?} over IPv6");
    ensure!(tcp.has_flowed(), "{tcp:?}");
    Ok(())
}

/// A container's own VXLAN inside of ours: ping, and TCP with its segments.
fn nested_tunnel(from: &Container, to: &Container) -> Result<()> {
    for (here, there, address) in [(from, to, "192.0.2.1"), (to, from, "192.0.2.2")] {
        let (ns, remote) = (&here.ns, there.ip);
        ns.run(&format!(
            "ip link add inner type vxlan id 7 remote {remote} dstport 4789 dev eth0"
        ))?;
        ns.run(&format!("ip addr add {address}/24 dev inner"))?;
        ns.run("ip link set inner up")?;
    }
    let inside = "192.0.2.2".parse()?;
    let stats = ping(&from.ns, inside, 20, 56, false)?;
    ensure!(stats.lost() == 0, "{}", stats.output);
    let tcp = iperf3(&from.ns, &to.ns, inside, Load::Tcp, 1)?;
    ensure!(tcp.has_flowed(), "{tcp:?}");
    for container in [from, to] {
        container.ns.run("ip link delete inner")?;
    }
    Ok(())
}

fn foreign_addresses_are_not_sent(host: &Host, from: &Container, to: &Container) -> Result<()> {
    let drops = || host.drops("spoofed-ip");
    let before = drops()?;
    let foreign: IpAddr = "10.0.0.99".parse()?;
    from.ns.run(&format!("ip addr add {foreign}/32 dev eth0"))?;
    let done = from
        .ns
        .run_any(&format!("ping -n -c 3 -i 0.1 -W 1 -I {foreign} {}", to.ip))?;
    from.ns.run(&format!("ip addr del {foreign}/32 dev eth0"))?;
    ensure!(done.status.code() == Some(NO_REPLY), "{done:?}");
    let counted = drops()? - before;
    ensure!(counted >= 3, "{counted} of 3 counted as spoofed-ip");
    Ok(())
}
