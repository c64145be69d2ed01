//! Where a kernel vxlan device between two hosts works, the overlay works, also without its agents.

mod offloads;
mod shape;

use std::net::{IpAddr, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use overlay_frames::{Ends, tagged};
use overlay_lab::{
    AgentProc, Container, Lab, LabSpec, Load, Overlay, PacketSocket, emulated, iperf3, parse_mac,
    ping, test, token, wait_until,
};

use shape::{Shape, run};

use crate::BIN;

const NOTICED: Duration = Duration::from_secs(20);
/// After this, the programs no longer use the next hops of an agent that has died.
const LEASE: Duration = Duration::from_millis(2100);

/// Runs the checks that every shape must pass, and then `more` while host2 has no agent.
fn on(shape: Shape, datapath: &str, more: impl FnOnce(&Lab, &Overlay) -> Result<()>) {
    test(BIN, LabSpec::default(), |lab| {
        let vteps = shape.build(lab)?;
        kernel_vxlan_works(lab, vteps.map(|(address, _)| address))?;
        let args = vteps.map(|(_, iface)| format!("--iface {iface} --datapath {datapath}"));
        let mut overlay = start(lab, &args, vteps[0].0)?;
        carries_tcp(overlay.c(1), overlay.c(2))?;

        lab.host(1).overlay("network create secret --encrypted")?;
        let [c3, c4] = [(1, "c3"), (2, "c4")].map(|(host, name)| {
            let ns = lab.add_container(name)?;
            Container::attach(lab.host(host), &ns, name, "--network secret")
        });
        carries_tcp(&c3?, &c4?)?;
        lab.host(1).overlay("trace test.1 test.2")?;

        overlay
            .agents
            .pop()
            .map(AgentProc::kill)
            .context("no agent")?;
        sleep(LEASE);
        carries_tcp(overlay.c(2), overlay.c(1))?;
        more(lab, &overlay)?;
        overlay.agents.push(lab.start_agent(2, &args[1])?);
        overlay.c(1).wait_reaches(overlay.c(2), NOTICED)?;
        Ok(overlay)
    });
}

fn start(lab: &Lab, args: &[String; 2], manager: &str) -> Result<Overlay> {
    let first = lab.start_agent(1, &args[0])?;
    let join = format!(
        "{} --join {manager} --token {}",
        args[1],
        token(lab.host(1), false)?
    );
    let agents = vec![first, lab.start_agent(2, &join)?];
    let network = lab.host(1).overlay_json("network create uber-net")?;
    let add = |number| Container::add(lab, number, lab.c(number), &format!("test.{number}"));
    let containers = vec![add(1)?, add(2)?];
    Ok(Overlay {
        agents,
        containers,
        network,
    })
}

fn kernel_vxlan_works(lab: &Lab, vteps: [&str; 2]) -> Result<()> {
    for (number, local, remote) in [(1, vteps[0], vteps[1]), (2, vteps[1], vteps[0])] {
        let add =
            format!("ip link add vx up type vxlan id 9 local {local} remote {remote} dstport 8472");
        let address = format!("ip addr add 192.0.2.{number}/24 dev vx");
        run(&lab.host(number).ns, &[&add, &address])?;
    }
    wait_until("kernel vxlan works", NOTICED, || {
        let pinged = ping(&lab.host(1).ns, [192, 0, 2, 2].into(), 1, 56, false);
        pinged.is_ok_and(|stats| stats.lost() == 0)
    })?;
    let mut hosts = lab.hosts().iter();
    hosts.try_for_each(|host| run(&host.ns, &["ip link del vx"]))
}

fn carries_tcp(from: &Container, to: &Container) -> Result<()> {
    from.wait_reaches(to, NOTICED)?;
    let tcp = iperf3(&from.ns, &to.ns, to.ip, Load::Tcp, 1)?;
    // More than the first window, which is all that is sent if large packets are lost.
    ensure!(tcp.has_flowed() || emulated(), "{tcp:?}");
    Ok(())
}

/// Checks that host2 sends no tunnel packet on eth0, although only the default route is left.
fn stays_in_the_vpn(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let ns = &lab.host(2).ns;
    let wire = PacketSocket::open(lab.router(), "to-host2")?;
    ns.run("ip route del 100.64.0.0/24 dev vpn0")?;
    ping(&overlay.c(2).ns, overlay.c(1).ip, 3, 56, false)?;
    while let Some(frame) = wire.receive(Instant::now())? {
        let is_vxlan = frame.get(36..38) == Some(&4789_u16.to_be_bytes());
        ensure!(!is_vxlan, "outside the VPN: {frame:02x?}");
    }
    run(ns, &["ip route add 100.64.0.0/24 dev vpn0"])
}

#[test]
fn tun() {
    on(Shape::Tun, "auto", |lab, overlay| {
        // 1280 bytes leave too few for IPv6.
        let host = lab.host(1);
        host.overlay("network create six --ipv6")?;
        let add = format!(
            "container add six --network six --netns {}",
            lab.add_container("six")?.name()
        );
        host.overlay_fails(&add, &["MTU", "1280"])?;
        stays_in_the_vpn(lab, overlay)
    });
}

#[test]
fn tun_over_ipv6_with_xdp() {
    on(Shape::TunV6, "xdp", |lab, _| {
        lab.host(1).ensure_hooks("tcx", "tcx")?;
        Ok(())
    });
}

#[test]
fn a_host_behind_a_tunnel_is_not_believed_on_the_lan() {
    on(Shape::BehindTun, "auto", |lab, overlay| {
        let (one, two) = (lab.host(1), &lab.host(2).ns);
        let before = one.drops("wrong-interface")?;
        let spoofer = PacketSocket::open(lab.router(), "to-host1")?;
        spoofer.send(&datagram(lab, overlay)?)?;
        wait_until("it is refused", NOTICED, || {
            one.drops("wrong-interface")
                .is_ok_and(|count| count > before)
        })?;
        // Once the routes say so, the LAN is the way, and the tunnel needs no program.
        two.run("ip route del 172.31.1.5 dev vpn0")?;
        one.ns.run("ip route del 192.168.1.5 dev vpn0")?;
        wait_until("vpn0 has no hook", NOTICED, || {
            let status = one.overlay_json("status");
            status.is_ok_and(|status| !status["hooks"].to_string().contains("vpn0"))
        })
    });
}

#[test]
fn links_and_gateways_fail_over_without_the_agent() {
    on(Shape::TwoNics, "auto", |lab, overlay| {
        let (two, router) = (&lab.host(2).ns, lab.router());
        let works = || overlay.c(1).wait_reaches(overlay.c(2), NOTICED);
        // Whichever NIC the agent has chosen, it is down in one of these.
        for (down, left) in [("eth1", 1), ("eth0", 2)] {
            router.run(&format!(
                "ip route replace 198.51.100.2 via 192.168.{left}.5"
            ))?;
            two.run(&format!("ip link set {down} down"))?;
            works()?;
            two.run(&format!("ip link set {down} up"))?;
        }
        // Another router takes the gateway's address, and says nothing.
        run(
            two,
            &[
                "ip link set eth0 down",
                "sysctl -qw net.ipv4.neigh.eth1.base_reachable_time_ms=500",
                "sysctl -qw net.ipv4.neigh.eth1.delay_first_probe_time=1",
                "sysctl -qw net.ipv4.neigh.eth1.retrans_time_ms=200",
            ],
        )?;
        let mac = two.mac("eth1")?.map(|byte| format!("{byte:02x}")).join(":");
        run(
            router,
            &[
                "sysctl -qw net.ipv4.neigh.to-host2b.mcast_solicit=0",
                "ip link set to-host2b address 02:00:00:00:00:aa",
                &format!("ip neigh replace 192.168.2.5 lladdr {mac} dev to-host2b nud permanent"),
            ],
        )?;
        works()?;
        run(two, &["ip link set eth0 up"])
    });
}

/// A VXLAN frame from the router to host1, with a datagram from test.2 to port 9 of test.1.
fn datagram(lab: &Lab, overlay: &Overlay) -> Result<Vec<u8>> {
    let end = |it: &Container| anyhow::Ok((parse_mac(&it.mac)?, it.ip));
    let inner = Ends::new(end(overlay.c(2))?, end(overlay.c(1))?).udp_frame((9, 9), b"hello");
    let from = (lab.router().mac("to-host1")?, IpAddr::from(lab.host(2).ip));
    let to = (lab.host(1).ns.mac("eth0")?, IpAddr::from(lab.host(1).ip));
    let vni = overlay.network["vni"].as_u64().context("no VNI")?;
    Ok(Ends::new(from, to).vxlan_frame(0, vni.try_into()?, &inner))
}

#[test]
fn a_priority_tag_is_no_vlan() {
    for datapath in ["--datapath tcx", "--datapath xdp"] {
        test(BIN, LabSpec::default(), |lab| {
            let overlay = Overlay::start_each(lab, &[datapath, ""])?;
            let socket = overlay
                .c(1)
                .ns
                .within(|| Ok(UdpSocket::bind("0.0.0.0:9")?))?;
            socket.set_read_timeout(Some(NOTICED))?;
            let wire = PacketSocket::open(lab.router(), "to-host1")?;
            let mut frame = tagged(&datagram(lab, &overlay)?, 0x8100);
            wire.send(&frame)?;
            // Priority 5, and no VLAN.
            frame[14..16].copy_from_slice(&[0xa0, 0]);
            wire.send(&frame)?;
            socket.recv(&mut [0; 8])?;
            socket.set_nonblocking(true)?;
            ensure!(socket.recv(&mut [0; 8]).is_err(), "VLAN 5 is not ours");
            Ok(overlay)
        });
    }
}

#[test]
fn a_kernel_is_judged_by_its_features_and_shaping_is_reported() {
    let spec = LabSpec {
        hosts: 1,
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let host = lab.host(1);
        run(
            &host.ns,
            &[
                "tc qdisc add dev eth0 ingress",
                "tc filter add dev eth0 ingress u32 match u32 0 0 flowid 1:1",
            ],
        )?;
        // The kernel calls itself 2.6 to this process.
        let script = lab.dir().join("old-release");
        std::fs::write(
            &script,
            format!("#!/bin/sh\nexec setarch --uname-2.6 {BIN} \"$@\"\n"),
        )?;
        host.ns.run(&format!("chmod +x {}", script.display()))?;
        host.install(&script);
        let agent = lab.start_agent(1, "")?;
        wait_until("status names the filters", NOTICED, || {
            host.overlay("status")
                .is_ok_and(|status| status.contains("tc ingress filters"))
        })?;
        Ok(agent)
    });
}

#[test]
#[ignore = "needs a kernel with WireGuard: `cargo xtask kernels` boots one"]
fn wireguard() {
    on(Shape::WireGuard, "auto", stays_in_the_vpn);
}

#[test]
#[ignore = "needs a kernel with bonds and VLANs: `cargo xtask kernels` boots one"]
fn vlan_on_bond() {
    on(Shape::VlanOnBond, "auto", |_, _| Ok(()));
}
