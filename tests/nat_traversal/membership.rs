//! Two hosts of one site, and their only manager.
//!
//! ```text
//!   host1 ── router ── site ─┬─ host2
//!                            └─ host3
//! ```

use anyhow::{Context, ensure};
use overlay_lab::{
    Cluster, Container, Host, Nat, all_reach_each_other, join_args, test, wait_until,
};

use super::{BIN, SOON, path, spec, wait_path};

#[test]
fn hosts_behind_nat_are_full_members() {
    test(BIN, spec(3), |lab| {
        let site = lab.put_behind_nat(2, Nat::KeepsPorts)?;
        lab.host(3).ns.run("ip link del eth0")?;
        site.plug(&lab.host(3).ns, "eth0", 6)?;
        let mut cluster = Cluster::start_on(lab, 1, 1, "--on-exit keep")?;
        let manager = lab.host(1);
        manager.overlay("cluster nat-traversal on")?;
        let backup = lab.dir().join("backup").display().to_string();
        manager.overlay(&format!("cluster backup {backup}"))?;
        cluster.join_all(2..=3, &join_args(manager, false)?)?;
        manager.overlay("network create uber-net")?;
        let add = |n: usize| Container::add(lab, n, lab.c(n), &format!("c{n}"));
        let mut containers = vec![add(2)?, add(3)?];

        // They use the programs' own path with each other, for as long as it works.
        wait_until("host2 sends to host3's private address", SOON, || {
            path(lab.host(2), 3).is_ok_and(|path| path.is_null())
        })?;
        all_reach_each_other(&containers, SOON)?;
        let closed = "chain drops { type filter hook forward priority 0; udp dport 4789 drop; };";
        site.ns
            .run(&format!("nft add table bridge closed {{ {closed} }}"))?;
        wait_path(lab, (2, 3), "address", "192.168.77.6")?;
        all_reach_each_other(&containers, SOON)?;

        // A host that is cut off names the ports that its paths take.
        let closed =
            "chain drops { type filter hook forward priority 0; th dport { 443, 4501 } drop; };";
        lab.router()
            .run(&format!("nft add table inet closed {{ {closed} }}"))?;
        let remedy = format!("allow 4501/udp or 443/tcp to {}", manager.ip);
        wait_until(&remedy, SOON, || {
            let found = lab.host(2).differences();
            found.is_ok_and(|found| found.concat().contains(&remedy))
        })?;
        lab.router().run("nft delete table inet closed")?;
        all_reach_each_other(&containers, SOON)?;

        // The backup knows neither these hosts nor their network.
        cluster.power_off(1)?;
        manager.wipe_disk()?;
        lab.power_on(1)?;
        manager.overlay(&format!("cluster restore {backup}"))?;
        cluster.restart(1)?;
        cluster.wait_settled(SOON)?;
        containers.push(add(1)?);
        all_reach_each_other(&containers, SOON)?;

        // A reinstalled host takes its old place.
        let id =
            |host: &Host| anyhow::Ok(host.overlay_json("host inspect host3")?[0]["id"].clone());
        let old = id(manager)?;
        cluster.kill(3);
        lab.host(3).overlay("detach --force")?;
        wait_until("host3 is down", SOON, || {
            cluster.states(1).is_ok_and(|it| it[&3] == "down")
        })?;
        cluster.join(3, &join_args(manager, false)?)?;
        ensure!(id(manager)? != old);
        let fixed = format!("--network uber-net --ip {}", containers[1].ip);
        containers[1] = Container::attach(lab.host(3), lab.c(3), "c3", &fixed)?;
        all_reach_each_other(&containers, SOON)?;

        // A host leaves, and another learns that it was removed while it was off.
        lab.host(2).overlay("detach")?;
        cluster.take(2).context("no agent")?.ended()?;
        cluster.kill(3);
        manager.overlay("host rm host3 --force")?;
        let mut removed = lab.spawn_agent(3, "")?;
        removed.ended()?;
        ensure!(removed.log().contains("removed from its cluster"));
        manager.overlay("cluster nat-traversal off")?;
        lab.verify_clean(SOON)
    });
}
