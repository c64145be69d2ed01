//! Bulk TCP works on every path with every setting of the offloads, and no NIC gets a packet with the
//! wrong GSO type.
//!
//! ```text
//!   client ═TAP═ eth1 host1 eth0 ─veth─ router ═TAP═ eth0 host2 ─ tasks
//!                                         └─ outside
//! ```

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Container, Lab, LabSpec, Ns, Outside, Overlay, TapCable, Teller, Told, test, wait_until,
};

use crate::uplinks::shape::run;
use crate::uplinks::{BIN, NOTICED};

/// The settings of the router's port to host1, and of host1's uplink. Each adds to those before.
const RECEIVING: [[&str; 2]; 5] = [
    ["tx on", "gro off rx-gro-list off rx-udp-gro-forwarding off"],
    ["tx off", "gro off"],
    ["tx off", "gro on"],
    ["tx off", "rx-udp-gro-forwarding on"],
    ["tx off", "rx-gro-list on"],
];
/// Likewise for the hosts' TAP devices.
const SENDING: [&str; 3] = [
    "tx on",
    "tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off",
    "tx off",
];

#[test]
fn all_paths_carry_bulk_tcp_with_all_offloads() {
    check_all_paths("");
}

#[test]
fn so_they_do_as_on_older_kernels() {
    check_all_paths("--keep-tunnel-gso");
}

fn check_all_paths(attach_args: &str) {
    test(BIN, LabSpec::default(), |lab| {
        let (one, two, client) = (lab.host(1), lab.host(2), lab.add_container("client")?);
        let cables = connect(lab, &client)?;
        let outside = Outside::connect(lab)?;
        outside.with_ipv6(lab)?;
        let overlay = Overlay::start(lab, attach_args)?;
        let mut paths = Vec::new();
        for (name, option, port) in [("clear", "", 8080), ("secret", "--encrypted", 8081)] {
            one.overlay(&format!("network create {name} --ipv6 {option}"))?;
            one.overlay(&format!(
                "service create {name} --network {name} --publish {port}:80"
            ))?;
            let (server, peer) = (
                lab.add_container(name)?,
                lab.add_container(&format!("to-{name}"))?,
            );
            let task = Container::attach(
                two,
                &server,
                &format!("{name}.1"),
                &format!("--network {name} --service {name}"),
            )?;
            Container::attach(one, &peer, peer.label(), &format!("--network {name}"))?;
            Teller::serve(&server, 80, name)?;
            paths.push((peer, SocketAddr::new(task.ip, 80)));
            for ip in [one.ip.into(), "2001:db8:0:1::5".parse::<IpAddr>()?] {
                paths.extend(
                    [&client, &outside.ns].map(|from| (from.clone(), SocketAddr::new(ip, port))),
                );
            }
        }
        for (from, to) in &paths {
            wait_until("the server answers", NOTICED, || {
                Told::connect(from, *to).is_ok()
            })?;
        }
        if !cables[0].offloads_tunnels {
            eprintln!(
                "this kernel's TAP devices don't offload tunnels, so GSO types are not checked"
            );
        }
        // Kernels that can't clear the GSO type depend on this.
        let link = one.ns.run("ip -br link show ovr-4096")?;
        let port = link.split(['@', ' ']).nth(1).context("no peer")?;
        let features = one.ns.run(&format!("ethtool -k {port}"))?;
        ensure!(
            features
                .lines()
                .filter(|line| line.starts_with("tx-udp_tnl-") && line.ends_with("off"))
                .count()
                == 2,
            "{features}"
        );
        for sending in SENDING {
            one.ns.run(&format!("ethtool -K eth1 {sending}"))?;
            two.ns.run(&format!("ethtool -K eth0 {sending}"))?;
            for [wire, receiving] in RECEIVING {
                lab.router().run(&format!("ethtool -K to-host1 {wire}"))?;
                one.ns.run(&format!("ethtool -K eth0 {receiving}"))?;
                for (from, to) in &paths {
                    let case = format!(
                        "{} to {to} with '{sending}', '{wire}' and '{receiving}'",
                        from.label()
                    );
                    Told::connect(from, *to)?
                        .echo(500_000)
                        .context(case.clone())?;
                    ensure!(
                        cables.iter().all(|cable| cable.mislabelled() == 0),
                        "wrong GSO types: {case}"
                    );
                }
                // TCP would hide lost GSO packets by repeating them one by one.
                ensure!(
                    one.drops("not-punted")? + one.drops("helper-failed")? == 0,
                    "drops with '{receiving}'"
                );
            }
        }
        Ok(overlay)
    });
}

fn connect(lab: &Lab, client: &Ns) -> Result<[TapCable; 2]> {
    let (one, two, router) = (&lab.host(1).ns, &lab.host(2).ns, lab.router());
    two.run("ip link del eth0")?;
    let cables = [
        TapCable::connect([(one, "eth1"), (client, "eth0")])?,
        TapCable::connect([(two, "eth0"), (router, "to-host2")])?,
    ];
    run(
        router,
        &[
            "ip link set to-host2 up",
            "ip addr add 192.168.1.1/24 dev to-host2",
        ],
    )?;
    run(
        two,
        &[
            "ip link set eth0 up",
            "ip addr add 192.168.1.5/24 dev eth0",
            "ip route add default via 192.168.1.1",
        ],
    )?;
    run(
        one,
        &[
            "ip link set eth1 up",
            "ip addr add 192.0.2.1/24 dev eth1",
            "ip addr add 2001:db8:1::1/64 dev eth1 nodad",
        ],
    )?;
    run(
        client,
        &[
            "ip link set eth0 up",
            "ip addr add 192.0.2.2/24 dev eth0",
            "ip addr add 2001:db8:1::2/64 dev eth0 nodad",
            "ip route add default via 192.0.2.1",
            "ip route add default via 2001:db8:1::1",
        ],
    )?;
    Ok(cables)
}
