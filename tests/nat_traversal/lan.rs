//! Who gets cleartext.
//!
//! ```text
//!   host1 ── router ── site ─┬─ switch ─┬─ host2
//!                            │          ├─ host3 (a laptop)
//!                            │          └─ guest
//!                            └─ host4
//! ```

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    AgentProc, Cluster, Container, Lab, Nat, Ns, PacketSocket, Site, all_reach_each_other,
    join_args, test, wait_until,
};

use super::{BIN, SOON, path, spec, wait_path};

#[test]
fn cleartext_only_goes_to_a_proven_neighbour() {
    test(BIN, spec(4), |lab| {
        let site = lab.put_behind_nat(2, Nat::KeepsPorts)?;
        let (manager, laptop, guest) = (lab.host(1), &lab.host(3).ns, lab.add_container("guest")?);
        laptop.run("ip link del eth0")?;
        site.plug(laptop, "wlan0", 6)?;
        site.plug(&guest, "eth0", 9)?;
        site.add_routed_neighbour(lab.host(4))?;
        let args = format!("--on-exit keep {}", AgentProc::ANY_UPLINK);
        let mut cluster = Cluster::start_on(lab, 1, 1, &args)?;
        manager.overlay("cluster nat-traversal on")?;
        cluster.join_all(2..=4, &join_args(manager, false)?)?;
        manager.overlay("network create uber-net")?;
        let add = |n: usize| Container::add(lab, n, lab.c(n), &format!("c{n}"));
        let all = [add(2)?, add(3)?, add(4)?];
        let [server, client, routed] = &all;
        wait_in_lan(lab, &all)?;
        ensure!(is_readable(&site.ns, "port6", client, server)?);
        wait_path(lab, (3, 4), "address", "192.168.78.5")?;
        ensure!(!is_readable(&site.ns, "port6", client, routed)?);

        // Another machine answers for the server's address.
        let mac = guest
            .mac("eth0")?
            .map(|byte| format!("{byte:02x}"))
            .join(":");
        laptop.run(&format!(
            "ip neigh replace {} lladdr {mac} dev wlan0",
            Site::PRIVATE
        ))?;
        ensure!(!is_readable(&guest, "eth0", client, server)?);
        wait_path(lab, (3, 2), "kind", "relayed")?;
        all_reach_each_other(&all, SOON)?;

        // The laptop goes from Wi-Fi to a cable while its agent runs.
        laptop.run("ip link set wlan0 down")?;
        site.plug(laptop, "eth0", 7)?;
        wait_in_lan(lab, &all)?;

        // After a loss of the carrier, the same addresses need a new proof.
        let closed = "chain drops { type filter hook forward priority 0; udp dport 7946 drop; };";
        site.ns
            .run(&format!("nft add table bridge closed {{ {closed} }}"))?;
        site.ns.run("ip link set port7 down")?;
        wait_until("the laptop has no carrier", SOON, || {
            lab.host(3).log().contains("has no carrier")
        })?;
        site.ns.run("ip link set port7 up")?;
        ensure!(!is_readable(&site.ns, "port7", client, server)?);
        site.ns.run("nft delete table bridge closed")?;
        wait_in_lan(lab, &all)?;

        // Nobody would notice a move while the agent is down.
        cluster.kill(3);
        for (port, from, to) in [("port7", client, server), ("lan", server, client)] {
            wait_until("cleartext ends", SOON, || {
                is_readable(&site.ns, port, from, to).is_ok_and(|it| !it)
            })
            .context(port)?;
        }
        laptop.run("ip link set eth0 down")?;
        site.plug(laptop, "eth1", 8)?;
        cluster.restart(3)?;
        wait_in_lan(lab, &all)?;

        lab.host(2)
            .overlay_fails("cluster encryption on", &["manager"])?;
        cluster.wait_settled(SOON)?;
        ensure!(
            manager
                .overlay("cluster encryption on")?
                .contains("uber-net")
        );
        ensure!(!is_readable(&site.ns, "port8", client, server)?);
        cluster.restart_with(1, "")?;
        cluster.wait_settled(SOON)?;
        all_reach_each_other(&all, SOON)?;
        for _ in 0..2 {
            ensure!(
                lab.host(4)
                    .overlay_json("network create on --if-not-exists")?["encrypted"]
                    == true
            );
        }
        manager.overlay("cluster encryption off")?;
        ensure!(lab.host(4).overlay_json("network create off")?["encrypted"] == false);
        lab.verify_clean(SOON)
    });
}

fn wait_in_lan(lab: &Lab, all: &[Container]) -> Result<()> {
    wait_until(
        "host2 and host3 use their private addresses",
        2 * SOON,
        || {
            [(2, 3), (3, 2)]
                .iter()
                .all(|(from, to)| path(lab.host(*from), *to).is_ok_and(|it| it.is_null()))
        },
    )?;
    all_reach_each_other(all, SOON)
}

/// Whether pings can be read as they arrive at an interface, be they answered or not.
fn is_readable(ns: &Ns, port: &str, from: &Container, to: &Container) -> Result<bool> {
    let wire = PacketSocket::open(ns, port)?;
    from.ns
        .run_any(&format!("ping -c 20 -i 0.05 -W 0.1 -p 6f64 {}", to.ip))?;
    while let Some(frame) = wire.receive(Instant::now())? {
        if frame.windows(10).any(|it| it == b"ododododod") {
            return Ok(true);
        }
    }
    Ok(false)
}
