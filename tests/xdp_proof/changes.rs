//! The hooks follow changes of the host and its containers, and traffic goes on.
//!
//! ```text
//!   c1 ─ host1 (xdp) eth0 ── router ── eth0 (tcx) host2 ─ c2
//!          └─ br0 ─ lan ─────────────── lan ─────────┘   for a while
//! ```

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Lab, LabSpec, Ns, Overlay, test, wait_checksums, wait_until};

use super::{NOTICED, why};
use crate::BIN;

/// Half of the time after which the other host's regular checksum probes would notice another hook.
const ANNOUNCED: Duration = Duration::from_secs(15);

#[test]
fn hooks_follow_the_interfaces() {
    test(BIN, LabSpec::default(), |lab| {
        let mut overlay = Overlay::start(lab, "--on-exit keep")?;
        let (host, other) = (lab.host(1), lab.host(2));
        wait_checksums(other, "ok")?;
        overlay.agents.remove(0).kill();
        overlay
            .agents
            .insert(0, lab.start_agent(1, "--datapath xdp")?);
        settles_on(lab, &overlay, ["xdp", "xdp"], "AF_XDP socket on ovl-agent")?;
        has_a_queue_per_cpu(&overlay.c(1).ns)?;

        overlay.c(1).ns.run("ethtool -K eth0 gro off tx on")?;
        host.ns
            .run("tc qdisc add dev eth0 root tbf rate 1gbit burst 1m latency 50ms")?;
        settles_on(lab, &overlay, ["xdp", "xdp"], "XDP bypasses its tbf qdisc")?;
        let link = overlay.c(1).ns.run("ip -d link show eth0")?;
        ensure!(link.contains("gro_max_size 0"), "{link}");

        host.ns.add_veth("lan", &other.ns, "lan")?;
        host.ns.run("ip link add br0 up type bridge")?;
        host.ns.run("ip link set lan up master br0")?;
        other.ns.run("ip link set lan up")?;
        other.ns.run(&format!("ip route add {} dev lan", host.ip))?;
        host.ns.run(&format!("ip route add {} dev br0", other.ip))?;
        settles_on(lab, &overlay, ["xdp", "tcx"], "uses br0, which has no XDP")?;
        ensure!(!host.overlay("status")?.contains("qdisc"));
        host.ns.run("ip link del lan")?;
        host.ns.run("ip link del br0")?;
        settles_on(lab, &overlay, ["xdp", "xdp"], "--datapath xdp")?;

        for command in [
            "ip link add br1 up type bridge".to_owned(),
            "ip -4 addr flush dev eth0".to_owned(),
            "ip link set eth0 master br1".to_owned(),
            format!("ip addr add {}/24 dev br1", host.ip),
            format!("ip route replace default via {}", host.gateway()),
        ] {
            host.ns.run(&command)?;
        }
        settles_on(
            lab,
            &overlay,
            ["tcx", "tcx"],
            "can't attach native XDP to br1",
        )?;
        Ok(overlay)
    });
}

#[test]
fn xdp_on_the_uplink_alone_gives_containers_their_queues() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start(lab, "")?;
        lab.host(1).prefer_xdp_on_uplink()?;
        settles_on(lab, &overlay, ["xdp", "tcx"], "xdp native")?;
        has_a_queue_per_cpu(&overlay.c(1).ns)?;
        Ok(overlay)
    });
}

#[test]
fn a_closed_port_is_not_blamed_on_xdp() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start_each(lab, &["--datapath xdp", ""])?;
        let (host, router) = (lab.host(1), lab.router());
        router.run(&format!(
            "nft add table ip wall ; add chain ip wall pass {{ type filter hook forward priority 0 ; }} ; \
             add rule ip wall pass ip daddr {} udp dport 4789 drop",
            host.ip
        ))?;
        wait_until("the watchdog tries tcx", NOTICED, || {
            why(host).is_ok_and(|why| why.contains("comparing"))
        })?;
        router.run("nft delete table ip wall")?;
        settles_on(lab, &overlay, ["xdp", "xdp"], "--datapath xdp")?;
        Ok(overlay)
    });
}

fn has_a_queue_per_cpu(container: &Ns) -> Result<()> {
    let queues = container.run("ethtool -l eth0")?;
    let (most, current) = queues
        .split_once("Current hardware settings:")
        .context("no queues")?;
    ensure!(
        most.trim().ends_with(current.trim()) || current.contains("32"),
        "not a queue for each CPU: {queues}"
    );
    Ok(())
}

/// Waits until host1's uplink and ports have these hooks and TCP works, and expects `words` in its status.
pub fn settles_on(
    lab: &Lab,
    overlay: &Overlay,
    [uplink, ports]: [&str; 2],
    words: &str,
) -> Result<()> {
    let (host, server) = (lab.host(1), overlay.c(1));
    let status = || host.overlay("status").unwrap_or_default();
    wait_until(words, NOTICED, || {
        host.ensure_hooks(uplink, ports).is_ok() && status().contains(words)
    })
    .with_context(status)?;
    let listener = server
        .ns
        .within(|| Ok(TcpListener::bind((server.ip, 0))?))?;
    let connect = || {
        Ok(TcpStream::connect_timeout(
            &listener.local_addr()?,
            Duration::from_millis(500),
        )?)
    };
    wait_until("TCP works", ANNOUNCED, || {
        overlay.c(2).ns.within(connect).is_ok()
    })
    .with_context(status)
}
