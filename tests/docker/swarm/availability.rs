//! Tasks start and find each other whenever Swarm itself works. host1 is the only manager of both.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::Dockerd;

use super::bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly, with_hosts};
use super::reports;
use super::services::balances;
use crate::BIN;

#[test]
fn the_cluster_is_as_available_as_swarm() {
    with_hosts(BIN, 3, None, |bed| {
        bed.start_swarm_with_driver("")?;
        // It has five addresses: two VIPs, the client, and two tasks of `web`.
        bed.docker(1).docker(&format!(
            "network create -d {DRIVER} --subnet 10.77.0.0/29 small"
        ))?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} other"))?;
        bed.service(
            "client",
            &format!("--network small --constraint {}", on(bed, 2)),
            &[],
            SERVER,
        )?;
        bed.service(
            "web",
            &format!(
                "--network name=small,alias=www --replicas 2 --constraint {}",
                on(bed, 1)
            ),
            &[],
            SERVER,
        )?;
        a_full_subnet_is_reported(bed)?;
        tasks_move_without_quorum_or_dockers_gossip(bed)?;
        a_manager_without_an_agent_is_reported(bed)?;
        tasks_from_before_a_detach_are_reported(bed)
    });
}

fn on(bed: &Bed, number: usize) -> String {
    format!("node.hostname=={}", bed.lab.host(number).ns.name())
}

fn a_full_subnet_is_reported(bed: &Bed) -> Result<()> {
    balances(&bed.enter(2, "client")?, bed.vip(1, "web")?, 2)?;
    bed.lab.verify_clean(EVENTUALLY)?;
    bed.lab.host(2).overlay("trace client www --port 80")?;
    bed.docker(1).docker("service scale -d web=3")?;
    reports(
        bed.lab.host(1),
        &["state New", "'small' uses 5 of its 5 addresses"],
    )
}

/// host1 keeps the leases of its tasks and goes on announcing them, while host3 gets their addresses.
fn tasks_move_without_quorum_or_dockers_gossip(bed: &mut Bed) -> Result<()> {
    bed.kill_agent(1);
    for protocol in ["tcp", "udp"] {
        bed.lab.host(3).ns.run(&format!(
            "iptables -I OUTPUT -p {protocol} -m multiport --ports 7946 -j DROP"
        ))?;
    }
    let docker = bed.docker(1);
    bed.service(
        "unknown",
        &format!("--network other --constraint {}", on(bed, 2)),
        &[],
        SERVER,
    )?;
    docker.docker("service scale -d web=0")?;
    wait_slowly("the tasks are gone", || {
        Ok(docker.docker("service ps -q web")?.is_empty())
    })?;
    docker.docker(&format!("service update -d --no-resolve-image --replicas 2 --constraint-rm {} --constraint-add {} web", on(bed, 1), on(bed, 3)))?;
    let (client, vip) = (bed.enter(2, "client")?, bed.vip(1, "web")?);
    balances(&client, vip, 2)?;
    let look_up = |name| client.run(&format!("dig @127.0.0.11 +short {name}"));
    for name in ["web", "www", "web.small", "+tcp web"] {
        ensure!(look_up(name)?.trim() == vip.to_string(), "{name}");
    }
    ensure!(look_up("tasks.www")?.lines().count() == 2);
    wait_slowly("a task whose policies are unknown fails to start", || {
        Ok(docker
            .docker("service ps --no-trunc unknown")?
            .contains("labels of service 'unknown' have not reached this node"))
    })?;

    bed.start_agent(1, "")?;
    for _ in 0..20 {
        ensure!(
            overlay_lab::http::get(&client, &format!("{vip}:80"), "/hostname")?
                .ok()
                .is_ok()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    bed.task(2, "unknown")?;
    bed.lab.verify_clean(EVENTUALLY)
}

fn a_manager_without_an_agent_is_reported(bed: &mut Bed) -> Result<()> {
    let node = bed.lab.host(3).ns.name();
    bed.docker(1).docker(&format!("node promote {node}"))?;
    bed.lab.host(3).overlay("detach --force")?;
    reports(
        bed.lab.host(1),
        &[&format!("manager '{node}' has no agent")],
    )?;
    bed.agents[2]
        .take()
        .map(|mut agent| agent.ended())
        .transpose()?;
    bed.docker(1)
        .docker(&format!("node demote {node}"))
        .map(drop)
}

fn tasks_from_before_a_detach_are_reported(bed: &mut Bed) -> Result<()> {
    bed.start_agent(3, &overlay_lab::join_args(bed.lab.host(1), false)?)?;
    wait_slowly("the tasks are reported", || {
        Ok(bed
            .lab
            .host(3)
            .differences()?
            .concat()
            .contains("has lost its interface on network 'small'"))
    })?;
    bed.docker(1).docker("service scale -d web=0")?;
    bed.lab.verify_clean(EVENTUALLY)
}

/// Swarm has three managers, and the cluster one.
pub fn managers_follow_swarm(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    let is_reported = || {
        anyhow::Ok(
            host.overlay("status")?
                .contains("overlay-dp swarm follow on"),
        )
    };
    wait_slowly("the weaker quorum is reported", is_reported)?;
    let follow = format!(
        "swarm --docker-socket {}/docker.sock follow",
        Dockerd::dir(bed.lab, 1).display()
    );
    ensure!(host.overlay(&follow)?.trim() == "off");
    host.overlay(&format!("{follow} on"))?;
    wait_slowly("all hosts are managers", || {
        Ok(host.overlay("host ls")?.matches(" manager").count() == 3 && !is_reported()?)
    })
}
