//! Two hosts of one LAN behind NAT are upgraded before their relay, and one goes back.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use overlay_lab::{
    Cluster, Container, LabSpec, Nat, Teller, Told, all_reach_each_other, join_args, released,
    test, wait_until,
};

use super::BIN;

const SOON: Duration = Duration::from_secs(40);

#[test]
fn connections_through_nat_survive() {
    let released = released();
    let spec = LabSpec {
        hosts: 3,
        containers: 3,
        ..LabSpec::default()
    };
    test(&released, spec, |lab| {
        let site = lab.put_behind_nat(2, Nat::KeepsPorts)?;
        lab.host(3).ns.run("ip link del eth0")?;
        site.plug(&lab.host(3).ns, "eth0", 6)?;
        let (mut cluster, manager) = (Cluster::start_on(lab, 1, 1, "--on-exit keep")?, lab.host(1));
        manager.overlay("cluster nat-traversal on")?;
        cluster.join_all(2..=3, &join_args(manager, false)?)?;
        manager.overlay("network create uber-net")?;
        let add = |n: usize| Container::add(lab, n, lab.c(n), &format!("c{n}"));
        let all = [add(1)?, add(2)?, add(3)?];
        all_reach_each_other(&all, SOON)?;
        Teller::serve(&all[1].ns, 80, "c2")?;
        let connect = |from: &Container| Told::connect(&from.ns, (all[1].ip, 80));
        let mut connections = [connect(&all[0])?, connect(&all[2])?];
        for (step, (number, bin)) in [(2, BIN), (3, BIN), (1, BIN), (2, &released), (2, BIN)]
            .into_iter()
            .enumerate()
        {
            lab.host(number).install(Path::new(bin));
            cluster.restart_with(number, "")?;
            all_reach_each_other(&all, SOON).context(step)?;
            let ping = format!("ping -c 1 -W 1 -s 1420 {}", all[1].ip);
            wait_until("large pings pass", SOON, || all[0].ns.run(&ping).is_ok()).context(step)?;
            connections
                .iter_mut()
                .try_for_each(|it| it.echo(300_000))
                .context(step)?;
        }
        lab.verify_clean(SOON)
    });
}
