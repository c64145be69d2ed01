//! The hosts' own IPsec, which applies to tunnels as it does to those of Linux's vxlan device.
//!
//! ```text
//!   c1 ─ host1 (tcx) eth0 ── router ── eth0 host2 (XDP) ─ c2
//!                              └─ a packet socket
//! ```

use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Container, Host, Lab, LabSpec, Load, Overlay, PacketSocket, check_broadcast, checksum_errors,
    iperf3, ping, test, wait_until,
};

use crate::BIN;
use crate::encrypted::datagrams_at_once;
use crate::ipv6_underlay::{add_ipv6, address};

const DEVICE: &str = "ovl-gro-4789";
const TUNNELS: &str = "proto udp dport 4789";
const ESP: &str = "tmpl proto esp mode transport";
const DATAPATHS: [&str; 2] = ["--datapath tcx", "--datapath xdp"];
const MARKER: &[u8] = b"-- this line is for the other container alone --";
/// Much less than the 15 s after which the agent would read the policies anyway.
const PROMPTLY: Duration = Duration::from_secs(5);
const HANG: Duration = Duration::from_secs(30);

#[test]
fn policies_hold_in_both_directions() {
    test(BIN, LabSpec::default(), |lab| {
        let mut overlay = Overlay::start_network(lab, &DATAPATHS, "--ipv6")?;
        let (c1, c2) = (&overlay.c(1).clone(), &overlay.c(2).clone());
        ensure!(leaks(lab, c1, c2)? == (true, true), "the test is blind");
        for (number, own, other) in [(1, c1, c2), (2, c2, c1)] {
            let (host, peer) = (lab.host(number), lab.host(3 - number).ip);
            // There is no association, so nothing may pass.
            policy(host, &format!("dst {peer} {TUNNELS} dir out {ESP}"))?;
            wait_for_stack(host, true)?;
            let leaked = leaks(lab, own, other)?;
            ensure!(leaked == (false, false), "from host{number}: {leaked:?}");
            host.ns.run("ip xfrm policy flush")?;
            wait_for_stack(host, false)?;
            own.wait_reaches(other, PROMPTLY)?;

            policy(host, &format!("src {peer} {TUNNELS} dir in {ESP}"))?;
            wait_for_stack(host, true)?;
            let leaked = leaks(lab, other, own)?;
            ensure!(leaked == (true, false), "to host{number}: {leaked:?}");
            host.ns.run("ip xfrm policy flush")?;
            wait_for_stack(host, false)?;
            own.wait_reaches(other, PROMPTLY)?;
        }

        // An optional policy lets cleartext pass, which takes the same path as ESP would.
        let (host, peer) = (lab.host(1), lab.host(2).ip);
        policy(
            host,
            &format!("src {peer} {TUNNELS} dir in {ESP} level use"),
        )?;
        wait_for_stack(host, true)?;
        probes_are_answered(lab)?;
        policy(lab.host(2), &format!("{TUNNELS} dir in {ESP} level use"))?;
        carries_everything(lab, c1, c2)?;

        host.ns.run(&format!("ip link del {DEVICE}"))?;
        c1.wait_reaches(c2, HANG)?;
        let device = host.ns.run(&format!("ip -o link show {DEVICE}"))?;
        overlay.agents.remove(0).kill();
        ensure!(c1.reaches(c2), "IPsec's path needs the agent");
        overlay.agents.push(lab.start_agent(1, DATAPATHS[0])?);
        lab.verify_clean(HANG)?;
        let after = host.ns.run(&format!("ip -o link show {DEVICE}"))?;
        ensure!(after == device, "a restart has replaced the device");
        Ok(overlay)
    });
}

#[test]
fn tunnels_over_ipv6_pass_through_the_stack() {
    test(BIN, LabSpec::default(), |lab| {
        for host in lab.hosts() {
            policy(host, &format!("src ::/0 {TUNNELS} dir in {ESP} level use"))?;
        }
        let overlay = start_over_ipv6(lab)?;
        carries_everything(lab, overlay.c(1), overlay.c(2))?;
        Ok(overlay)
    });
}

#[test]
#[ignore = "needs a kernel with ESP: `cargo xtask kernels` boots one"]
fn esp_carries_tunnels_over_ipv4() {
    test(BIN, LabSpec::default(), |lab| {
        let vteps = [1, 2].map(|number| lab.host(number).ip.into());
        require_esp(lab, vteps, TUNNELS, "transport")?;
        let overlay = Overlay::start_network(lab, &DATAPATHS, "--ipv6")?;
        esp_carries_everything(lab, &overlay)?;
        Ok(overlay)
    });
}

/// This policy covers all traffic between the hosts, and its decrypted packets pass tc again.
#[test]
#[ignore = "needs a kernel with ESP: `cargo xtask kernels` boots one"]
fn esp_in_tunnel_mode_carries_tunnels_over_ipv6() {
    test(BIN, LabSpec::default(), |lab| {
        require_esp(lab, [address(1)?.into(), address(2)?.into()], "", "tunnel")?;
        let overlay = start_over_ipv6(lab)?;
        esp_carries_everything(lab, &overlay)?;
        Ok(overlay)
    });
}

fn start_over_ipv6(lab: &Lab) -> Result<Overlay> {
    for number in [1, 2] {
        add_ipv6(lab, number)?;
        lab.host(number).ns.run("ip -4 addr flush dev eth0")?;
    }
    let first = lab.start_agent(1, DATAPATHS[0])?;
    let shown = lab.host(1).overlay_json("token show")?;
    let token = shown["token"].as_str().unwrap_or_default();
    let join = format!("{} --join [{}] --token {token}", DATAPATHS[1], address(1)?);
    let agents = vec![first, lab.start_agent(2, &join)?];
    let network = lab.host(1).overlay_json("network create uber-net")?;
    let add = |number| Container::add(lab, number, lab.c(number), &format!("test.{number}"));
    Ok(Overlay {
        agents,
        containers: vec![add(1)?, add(2)?],
        network,
    })
}

fn policy(host: &Host, what: &str) -> Result<()> {
    host.ns.run(&format!("ip xfrm policy add {what}")).map(drop)
}

/// Gives both hosts associations and policies for both directions.
fn require_esp(lab: &Lab, [one, two]: [IpAddr; 2], selector: &str, mode: &str) -> Result<()> {
    let key = "5a".repeat(20);
    for (spi, from, to, directions) in [(1, one, two, ["out", "in"]), (2, two, one, ["in", "out"])]
    {
        let (ends, esp) = (
            format!("src {from} dst {to}"),
            format!("proto esp mode {mode}"),
        );
        for (host, direction) in lab.hosts().iter().zip(directions) {
            host.ns.run(&format!(
                "ip xfrm state add {ends} proto esp spi 0x100{spi} mode {mode} aead rfc4106(gcm(aes)) 0x{key} 128"
            ))?;
            policy(
                host,
                &format!("{ends} {selector} dir {direction} tmpl {ends} {esp}"),
            )?;
        }
    }
    Ok(())
}

/// Waits until the host's tunnels pass through the kernel's device, or no longer do.
fn wait_for_stack(host: &Host, is_used: bool) -> Result<()> {
    wait_until("the agent follows the policies", PROMPTLY, || {
        let shown = host.ns.run(&format!("ip -d link show up dev {DEVICE}"));
        shown.is_ok_and(|link| !link.is_empty() && link.contains("vnifilter") != is_used)
    })
}

/// Sends a unicast and a broadcast. Returns whether any crosses the router in the clear, and whether
/// any arrives.
fn leaks(lab: &Lab, from: &Container, to: &Container) -> Result<(bool, bool)> {
    let wires = lab.hosts().iter();
    let wires = wires.map(|host| PacketSocket::open(lab.router(), &host.router_port()));
    let wires = wires.collect::<Result<Vec<_>>>()?;
    let inbox = to.ns.within(|| Ok(UdpSocket::bind("0.0.0.0:7000")?))?;
    let outbox = from.ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    outbox.set_broadcast(true)?;
    for ip in [to.ip, [10, 0, 0, 255].into()] {
        outbox.send_to(MARKER, (ip, 7000))?;
    }
    let wait = if overlay_lab::emulated() { 5000 } else { 700 };
    inbox.set_read_timeout(Some(Duration::from_millis(wait)))?;
    let arrived = (0..2).filter(|_| inbox.recv(&mut [0; 64]).is_ok()).count();
    let mut is_clear = false;
    for wire in wires {
        while let Some(frame) = wire.receive(Instant::now())? {
            is_clear |= frame.windows(MARKER.len()).any(|part| part == MARKER);
        }
    }
    Ok((is_clear, arrived > 0))
}

fn probes_are_answered(lab: &Lab) -> Result<()> {
    let (closed, unchecked) = lab.host(1).check_paths(false)?;
    ensure!(
        closed.is_empty() && unchecked.is_empty(),
        "{closed:?} {unchecked:?}"
    );
    for host in lab.hosts() {
        let answers =
            || -> Result<_> { Ok(host.overlay_json("status")?["probes"]["answers"].as_u64()) };
        let before = answers()?;
        wait_until("regular probes are answered", HANG, || {
            answers().is_ok_and(|now| now > before)
        })?;
    }
    Ok(())
}

fn carries_everything(lab: &Lab, c1: &Container, c2: &Container) -> Result<()> {
    for host in lab.hosts() {
        wait_for_stack(host, true)?;
    }
    for (from, to) in [(c1, c2), (c2, c1)] {
        // Without IPsec, XDP on a veth spoils offloaded checksums until the sender's probe has noticed it.
        let without_ipsec = checksum_errors(&to.ns)?;
        from.wait_reaches(to, HANG)?;
        check_broadcast(from, to)?;
        for ip in &to.ips {
            // The containers' MTU has no room for ESP, so the sender has to learn the path's.
            wait_until("large packets pass", HANG, || {
                ping(&from.ns, *ip, 1, 3000, false).is_ok_and(|stats| stats.lost() == 0)
            })?;
        }
        let mut routable = to.ips.iter().filter(|ip| !is_link_local(ip));
        let last = routable.next_back().context("no address")?;
        let tcp = iperf3(&from.ns, &to.ns, *last, Load::Tcp, 1)?;
        ensure!(tcp.has_flowed(), "{tcp:?}");
        let errors = checksum_errors(&to.ns)?;
        ensure!(
            errors == without_ipsec,
            "{without_ipsec:?}, then {errors:?}"
        );
    }
    // With XDP, a container has no checksum offload, and Linux 6.1 then refuses such a call.
    datagrams_at_once(c1, c2)?;
    probes_are_answered(lab)
}

fn is_link_local(ip: &IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

fn esp_carries_everything(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let (c1, c2) = (overlay.c(1), overlay.c(2));
    carries_everything(lab, c1, c2)?;
    for (from, to) in [(c1, c2), (c2, c1)] {
        let leaked = leaks(lab, from, to)?;
        ensure!(leaked == (false, true), "from {}: {leaked:?}", from.name);
    }
    Ok(())
}
