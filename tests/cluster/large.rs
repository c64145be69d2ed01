//! A network with so many hosts that the managers reflect it, while the cluster is upgraded.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Cluster, Container, Lab, join_args, released, test, wait_until};

use crate::cluster::{BIN, HEALED, column, spec};

/// A network is large from 33 on.
const HOSTS: usize = 35;
const MANAGERS: usize = 3;
/// The manager and the worker that run the release at first.
const OLD: [usize; 2] = [3, 4];
/// A worker that comes when the network is large. Earlier ones keep their connections for a minute.
const NEW: usize = HOSTS;

#[test]
fn a_large_network_works_with_hosts_of_the_release_and_while_they_are_upgraded() {
    test(BIN, spec(HOSTS), |lab| {
        for number in OLD {
            lab.host(number).install(Path::new(&released()));
        }
        let mut cluster = Cluster::start_on(lab, MANAGERS, MANAGERS, "")?;
        cluster.join_all(MANAGERS + 1..=HOSTS, &join_args(lab.host(1), false)?)?;
        lab.host(1).overlay("network create uber-net")?;
        let add = |number| Container::add(lab, number, lab.c(number), &format!("test.{number}"));
        let containers = (1..=HOSTS).map(add).collect::<Result<Vec<_>>>()?;
        let reaches_all = |number: usize| {
            let from = &containers[number - 1];
            containers
                .iter()
                .try_for_each(|to| from.wait_reaches(to, HEALED))
        };

        for number in [OLD[0], OLD[1], NEW] {
            reaches_all(number)?;
        }
        lab.verify_clean(HEALED)?;

        for number in OLD {
            cluster.kill(number);
            lab.host(number).install(Path::new(BIN));
            cluster.restart(number)?;
            reaches_all(number)?;
        }

        let strangers = strangers(lab, NEW)?;
        ensure!(
            strangers.len() > HOSTS / 2,
            "only {strangers:?} are not connected"
        );
        let name = format!("test.{}", strangers[0]);
        lab.host(strangers[0])
            .overlay(&format!("container rm {name}"))?;
        wait_until("a stranger's container is withdrawn", HEALED, || {
            column(lab, NEW, "container ls", "name").is_ok_and(|names| !names.contains(&name))
        })?;
        containers[NEW - 1].wait_reaches(&add(strangers[0])?, HEALED)?;
        lab.verify_clean(HEALED)
    });
}

/// The hosts with which host `number` has no connection.
fn strangers(lab: &Lab, number: usize) -> Result<Vec<usize>> {
    let rows = lab.host(number).overlay_json("host ls")?;
    let rows = rows.as_array().context("not a list of hosts")?;
    let is_stranger = |other: &usize| {
        let name = lab.host(*other).ns.label();
        *other != number
            && rows
                .iter()
                .any(|row| row["name"] == name && row["rtt_us"].is_null())
    };
    Ok((1..=HOSTS).filter(is_stranger).collect())
}
