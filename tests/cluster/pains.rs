//! What users of other overlays suffer from, one test for each.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use overlay_lab::{
    Cluster, Container, Lab, all_reach_each_other, ping, start_ping, test, wait_until,
};

use crate::cluster::{BIN, HEALED, SECOND, SOON, column, one_on_each, spec};

/// The goal is 2 s; a machine with other things to do may need more once, but not each time.
const WITHDRAWN: Duration = Duration::from_secs(2);
const WITHDRAWN_BY_A_BUSY_MACHINE: Duration = Duration::from_secs(6);

#[test]
fn stale_fdb_and_arp_after_host_restart() {
    test(BIN, spec(3), |lab| {
        let mut cluster = Cluster::start(lab, 1, "")?;
        let containers = one_on_each(lab, &cluster)?;
        let (c1, c2, c3) = (&containers[0], &containers[1], &containers[2]);

        // The host restarts, and with it its container is gone. Nobody believes that it is there.
        cluster.power_off(3)?;
        cluster.power_on(3)?;
        cluster.wait_settled(HEALED)?;
        for number in 1..=3 {
            wait_until("the container is forgotten", SOON, || {
                !knows(lab, number, &c3.mac).unwrap_or(true)
            })?;
        }
        // Another one gets its name, and (being the next that is free there) its address.
        let again = Container::add(lab, 3, lab.c(3), "test.3")?;
        for c in [c1, c2] {
            c.wait_reaches(&again, 4 * SECOND)?;
        }
        lab.verify_clean(HEALED)?;

        // The host is lost for good, and the address moves: others have its MAC in their ARP
        // caches, and a host behind it.
        cluster.power_off(3)?;
        wait_until("host3 is down", SOON, || {
            cluster.states(1).is_ok_and(|states| states[&3] == "down")
        })?;
        lab.host(1).overlay("host rm host3")?;
        let ns = lab.add_container("moved")?;
        let options = format!("--network uber-net --ip {}", again.ip);
        let moved = Container::attach(lab.host(2), &ns, "test.3", &options)?;
        for c in [c1, c2] {
            c.wait_reaches(&moved, 4 * SECOND)?;
        }
        // Its old owner returns, and disturbs nobody.
        let run = start_ping(&c1.ns, moved.ip, 500, SECOND / 100)?;
        lab.power_on(3)?;
        if let Ok(mut agent) = lab.start_agent(3, "") {
            agent.ended().context("a removed host's agent runs on")?;
        }
        let stats = run.finish()?;
        ensure!(
            stats.lost() == 0 && stats.duplicates == 0,
            "{}",
            stats.output
        );
        lab.verify_clean(HEALED)
    });
}

#[test]
fn duplicate_ip() {
    test(BIN, spec(5), |lab| {
        let cluster = Cluster::start(lab, 3, "")?;
        let mut containers = one_on_each(lab, &cluster)?;
        let attach = |host: usize, n: usize, options: &str| -> Result<Container> {
            let ns = lab.add_container(&format!("h{host}n{n}"))?;
            let options = format!("--network uber-net {options}");
            Container::attach(lab.host(host), &ns, &format!("h{host}n{n}"), &options)
        };

        lab.partition(&[1, 2, 4], &[3, 5])?;
        wait_until("the small part can't agree", SOON, || {
            let status = lab.host(5).overlay_json("cluster status");
            status.is_ok_and(|status| status["quorum"] == false)
        })?;
        // The same address on both sides: only those who can agree may give it.
        containers.push(attach(4, 0, "--ip 10.0.0.100")?);
        let refused = attach(5, 0, "--ip 10.0.0.100");
        ensure!(refused.is_err(), "both sides have 10.0.0.100");
        // The next free one on both sides: the small part has what was leased to it, then no more.
        let mut given = 0;
        for n in 1..=12 {
            containers.push(attach(4, n, "")?);
            match attach(5, n, "") {
                Ok(container) => {
                    containers.push(container);
                    given += 1;
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    ensure!(error.contains("manager"), "{error}");
                    break;
                }
            }
        }
        ensure!(given > 0, "nothing was leased to host5");
        lab.heal()?;
        cluster.wait_settled(HEALED)?;

        let unique = |values: Vec<String>| values.into_iter().collect::<BTreeSet<_>>().len();
        for (field, count) in [("ip", containers.len()), ("mac", containers.len())] {
            for number in 1..=5 {
                wait_until("each host knows each container", SOON, || {
                    column(lab, number, "container ls", field)
                        .is_ok_and(|values| values.len() == count && unique(values) == count)
                })?;
            }
        }
        let ends: Vec<&Container> = containers.iter().rev().take(4).collect();
        all_reach_each_other(ends, SOON)?;
        lab.verify_clean(HEALED)
    });
}

#[test]
fn network_not_found_until_used() {
    test(BIN, spec(3), |lab| {
        let _cluster = Cluster::start(lab, 1, "")?;
        for round in 0..9 {
            let [here, there, third] = [round % 3 + 1, (round + 1) % 3 + 1, (round + 2) % 3 + 1];
            let name = format!("net{round}");
            lab.host(here).overlay(&format!("network create {name}"))?;
            // At once, where nobody has used it.
            lab.host(third)
                .overlay(&format!("network inspect {name}"))?;
            let ns = lab.add_container(&format!("n{round}"))?;
            let options = format!("--network {name}");
            let container = Container::attach(lab.host(there), &ns, "only", &options)?;
            container.detach(lab.host(there))?;
        }
        for number in 1..=3 {
            ensure!(column(lab, number, "network ls", "name")?.len() == 9);
        }
        lab.verify_clean(HEALED)
    });
}

#[test]
fn dead_host_withdrawn_and_back() {
    test(BIN, spec(3), |lab| {
        let mut cluster = Cluster::start(lab, 1, "")?;
        let containers = one_on_each(lab, &cluster)?;
        let (c1, c3) = (&containers[0], &containers[2]);
        // On a busy machine, starting the commands that show the tables would add a second.
        let has_entry = |number| {
            let request = "GET /v1/fdb HTTP/1.1\r\nhost: agent\r\nconnection: close\r\n\r\n";
            anyhow::Ok(lab.host(number).request(request)?.contains(&c3.mac))
        };
        let mut took = Vec::new();
        for _ in 0..3 {
            ensure!(has_entry(1)? && has_entry(2)?);
            let died = Instant::now();
            cluster.die(3)?;
            wait_until(
                "both hosts withdraw it",
                WITHDRAWN_BY_A_BUSY_MACHINE,
                || {
                    [1, 2]
                        .into_iter()
                        .all(|number| matches!(has_entry(number), Ok(false)))
                },
            )?;
            took.push(died.elapsed());
            for number in [1, 2] {
                ensure!(!knows(lab, number, &c3.mac)?, "host{number} still lists it");
            }
            cluster.revive(3)?;
            cluster.wait_settled(HEALED)?;
            for number in [1, 2] {
                wait_until("its containers are back", SOON, || {
                    knows(lab, number, &c3.mac).unwrap_or(false)
                })?;
            }
            all_reach_each_other([c1, c3], SOON)?;
        }
        println!("dead host withdrawn after {took:?}");
        let best = took.iter().min().context("no round")?;
        ensure!(*best < WITHDRAWN, "withdrawn after {took:?}");
        lab.verify_clean(HEALED)
    });
}

#[test]
fn agent_death_is_not_host_death() {
    test(BIN, spec(3), |lab| {
        let mut cluster = Cluster::start(lab, 1, "")?;
        let containers = one_on_each(lab, &cluster)?;
        let (c1, c2) = (&containers[0], &containers[1]);
        let run = start_ping(&c1.ns, c2.ip, 800, SECOND / 100)?;
        cluster.kill(2);
        wait_until("the agent's death is noticed", SOON, || {
            cluster.states(1).is_ok_and(|states| states[&2] == "down")
        })?;
        let warnings = crate::doctor::findings(lab.host(1), "", "hosts", "warning")?;
        ensure!(warnings.matches("UDP port 7946").count() == 1, "{warnings}");
        // For longer than a dead host is known.
        for _ in 0..8 {
            for number in [1, 3] {
                ensure!(
                    knows(lab, number, &c2.mac)?,
                    "host{number} forgets a live host"
                );
            }
            sleep(SECOND / 2);
        }
        // New flows, too, and to a container that never talked with it.
        let stats = ping(&containers[2].ns, c2.ip, 10, 56, false)?;
        ensure!(stats.lost() == 0, "{}", stats.output);
        cluster.restart(2)?;
        let stats = run.finish()?;
        ensure!(
            stats.lost() == 0 && stats.duplicates == 0,
            "{}",
            stats.output
        );
        cluster.wait_settled(HEALED)?;
        lab.verify_clean(HEALED)
    });
}

/// Whether a host has a container in its tables.
fn knows(lab: &Lab, number: usize, mac: &str) -> Result<bool> {
    let host = lab.host(number);
    Ok(host.overlay("fdb show --json")?.contains(mac)
        || host.overlay("container ls --json")?.contains(mac))
}
