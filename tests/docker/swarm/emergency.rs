//! A PaaS with plain containers moves to our driver. Then the agents fail, and commands that have only Docker's
//! socket bring it and README's stack back.
//!
//! ```text
//!   outside ── router ─┬─ host1: a manager, with `store` and the plain containers; its agent loses the quorum
//!                      └─ host2: a manager, where the commands run; its agent is killed
//! ```

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use overlay_lab::{Done, Teller, Told};

use super::bed::{Bed, DRIVER, EVENTUALLY, SERVER, wait_slowly};
use super::cloud;
use super::install::{TIMEOUT, has_hosts, mirror_image, nothing_is_left, run, swarm, with_nodes};
use super::quick_start::printed;
use crate::docker::bed::{ip, pings};

/// The first address that Swarm would assign to a VIP or a task.
const FIXED_ADDRESS: &str = "10.77.0.2";

#[test]
fn the_way_back_needs_no_agent() {
    with_nodes(2, |bed| {
        // Swarm soon forgets where a failing service has last run.
        bed.init_swarm("--task-history-limit 1")?;
        bed.join_swarm("manager")?;
        let (registry, shared) = (bed.start_registry()?, tempfile::tempdir_in("/tmp")?);
        let image = &registry.image;
        mirror_image(bed)?;
        swarm(bed, image, &format!("install --image {image}"))?.ok()?;
        has_hosts(bed, 2, 2)?;

        deploy_paas(bed, shared.path())?;
        closed_ports_are_found(bed, image)?;
        let moved = swarm(bed, image, "migrate --pause --ipv6 --accept data-loss paas")?;
        says(
            &moved,
            &[
                "proxy on",
                "stopped containers move",
                "don't run again: setup",
                "'cache' has files in /data",
            ],
        )?;
        moved.ok()?;
        check_paas(bed, DRIVER)?;
        let listed = bed
            .docker(1)
            .docker("exec overlay-dp overlay-dp container ls")?;
        ensure!(listed.contains("::2"), "no IPv6: {listed}");
        a_restart_keeps_the_data(bed, image)?;
        a_failed_restart_is_reported(bed, image, shared.path())?;
        cloud::deploy(bed)?;

        bed.docker(2)
            .docker_any("exec overlay-dp overlay-dp trace web db")?
            .fails_with(&["try 'readme_web'"])?;
        imitate_dockers_ingress(bed)?;
        break_agents(bed)?;
        ensure!(reaches_dockers_ingress(bed) == [false; 2]);
        swarm(bed, image, "uninstall")?
            .ok()
            .expect_err("the networks are in use");
        let refused = swarm(bed, image, "migrate --to overlay --all")?;
        says(
            &refused,
            &[
                "firewalls were not checked",
                "this risk: --accept unchecked",
                "'readme_web' runs 0 of 1",
            ],
        )?;
        ensure!(
            refused.ok().is_err() && !bed.docker(2).docker("network ls")?.contains("migration")
        );
        run(bed, &printed(cloud::README, "migrate --to overlay", image)?)?
            .finish(TIMEOUT)?
            .ok()?;
        check_paas(bed, "overlay")?;
        pings(bed.docker(2), &bed.task(2, "readme_web")?, "tasks.db")?;
        pings(bed.docker(2), "failed", "front")?;
        ensure!(reaches_dockers_ingress(bed) == [true; 2]);
        ensure!(fs::read_to_string(shared.path().join("runs"))? == "once\n");

        swarm(bed, image, "uninstall")?.fails_with(&["only with --force", "is down"])?;
        swarm(bed, image, "uninstall --force")?.ok()?;
        nothing_is_left(bed, 1)?;
        bed.docker(1).docker("restart -t 0 proxy wiki")?;
        check_paas(bed, "overlay")
    });
}

fn says(done: &Done, phrases: &[&str]) -> Result<()> {
    ensure!(
        phrases.iter().all(|words| done.stderr.contains(words)),
        "{done:?}"
    );
    Ok(())
}

/// Without its constraint, Swarm would put the next task of `store` on host2, which has fewer.
fn deploy_paas(bed: &Bed, shared: &Path) -> Result<()> {
    let (docker, first) = (
        bed.docker(1),
        format!("node.hostname=={}", bed.lab.host(1).ns.name()),
    );
    docker.docker("network create -d overlay --attachable --subnet 10.77.0.0/24 paas")?;
    docker.run(
        "proxy",
        &format!("--network paas --ip {FIXED_ADDRESS} --network-alias front"),
    )?;
    docker.run("wiki", "--network paas --network-alias docs")?;
    docker.run("idle", "--network paas --network-alias backup")?;
    docker.docker("stop -t 0 idle")?;
    let options =
        format!("--network paas --endpoint-mode dnsrr --update-monitor 1s --constraint {first}");
    bed.service(
        "store",
        &format!("{options} --mount src=rows,dst=/data"),
        &[],
        SERVER,
    )?;
    docker
        .start_docker("commit -c", &["VOLUME /data", "idle", "localhost:0/cache"])?
        .finish(EVENTUALLY)?
        .ok()?;
    docker.docker(&format!(
        "service create -d --no-resolve-image --init --name cache {options} localhost:0/cache"
    ))?;
    docker.docker(&format!(
        "exec {} /busybox touch /data/keys",
        bed.task(1, "cache")?
    ))?;
    let once = format!(
        "{options} --restart-condition on-failure --mount type=bind,src={},dst=/shared",
        shared.display()
    );
    bed.service("setup", &once, &[], "echo once >> /shared/runs")?;
    docker.docker(&format!(
        "exec {} /busybox touch /data/orders",
        bed.task(1, "store")?
    ))?;
    wait_slowly("the setup has finished", || {
        Ok(docker.docker("service ps setup")?.contains("Complete"))
    })
}

fn check_paas(bed: &Bed, driver: &str) -> Result<()> {
    let docker = bed.docker(1);
    ensure!(docker.inspect("paas", ".Driver")? == driver);
    ensure!(ip(docker, "proxy", "paas")?.to_string() == FIXED_ADDRESS);
    has_its_data(bed)?;
    docker.docker("start idle")?;
    pings(docker, "proxy", "backup")?;
    docker.docker("stop -t 0 idle")?;
    bed.docker(2).run("visitor", "--network paas")?;
    for name in ["front", "docs", "store"] {
        wait_slowly(name, || {
            pings(bed.docker(2), "visitor", name).map(|()| true)
        })?;
    }
    bed.docker(2).docker("rm -f visitor").map(drop)
}

fn has_its_data(bed: &Bed) -> Result<()> {
    let docker = bed.docker(1);
    ensure!(bed.tasks(2, "store")?.is_empty(), "it has left its volume");
    docker.docker(&format!(
        "exec {} /busybox ls /data/orders",
        bed.task(1, "store")?
    ))?;
    let constraints =
        docker.docker("service inspect -f {{.Spec.TaskTemplate.Placement.Constraints}} store")?;
    let own = format!("[node.hostname=={}]", bed.lab.host(1).ns.name());
    ensure!(constraints == own, "{constraints}");
    Ok(())
}

/// Each driver has another way to send encrypted traffic.
fn closed_ports_are_found(bed: &Bed, image: &str) -> Result<()> {
    for (from, to, packets, words) in [
        ("overlay", DRIVER, "-p udp --dport 4500", "4500"),
        (DRIVER, "overlay", "-p 50", "IP protocol 50"),
    ] {
        let rule = format!("FORWARD -d {} {packets} -j DROP", bed.lab.host(1).ip);
        bed.docker(2)
            .docker(&format!("network create -d {from} -o encrypted safe"))?;
        bed.lab.router().run(&format!("iptables -I {rule}"))?;
        swarm(bed, image, &format!("migrate --to {to} safe"))?.fails_with(&[words])?;
        bed.lab.router().run(&format!("iptables -D {rule}"))?;
        bed.docker(2).docker("network rm safe")?;
    }
    Ok(())
}

/// The new task fails while a file exists, and Swarm rolls the restart back or pauses it. The next restart works.
fn a_failed_restart_is_reported(bed: &Bed, image: &str, shared: &Path) -> Result<()> {
    let (docker, marker) = (bed.docker(1), shared.join("broken"));
    for (action, error) in [
        ("rollback", "Swarm has rolled the restart back"),
        ("pause", "Swarm has paused the restart"),
    ] {
        let options = format!(
            "--constraint node.id=={} --mount type=bind,src={},dst=/shared,ro --update-order start-first \
             --update-failure-action {action} --update-monitor 10s --stop-grace-period 0s",
            bed.node_id(1)?,
            shared.display()
        );
        let command = format!("[ ! -e /shared/broken ] && {SERVER}");
        bed.service(action, &options, &[], &command)?;
        let first = bed.task(1, action)?;
        let restart = format!("restart --accept faults {action}");
        fs::write(&marker, "")?;
        swarm(bed, image, &restart)?.fails_with(&[error, "docker service ps"])?;
        fs::remove_file(&marker)?;
        swarm(bed, image, &restart)?.ok()?;
        ensure!(bed.task(1, action)? != first, "{action}");
        docker.docker(&format!("service rm {action}"))?;
    }
    Ok(())
}

fn a_restart_keeps_the_data(bed: &Bed, image: &str) -> Result<()> {
    let before = bed.task(1, "store")?;
    swarm(bed, image, "restart store")?.ok()?;
    has_its_data(bed)?;
    ensure!(bed.task(1, "store")? != before);
    let reset = format!(
        "run --rm -v /run/docker.sock:/run/docker.sock {image} swarm reset {}",
        bed.lab.host(1).ns.name()
    );
    bed.docker(1)
        .docker_any(&reset)?
        .fails_with(&["only with --force", "'store' has data here"])
        .map(drop)
}

/// Leaves the rules of a dead agent on host2, and an agent that can't follow Swarm on host1.
fn break_agents(bed: &Bed) -> Result<()> {
    let docker = bed.docker(2);
    docker.run("failed", "--network paas --restart always")?;
    docker.docker("service rm overlay-dp")?;
    wait_slowly("nothing repairs the agent", || {
        Ok(bed.tasks(2, "overlay-dp")?.is_empty())
    })?;
    docker.docker("rm -f overlay-dp")?;
    docker.docker(&format!("kill {}", bed.task(2, "readme_web")?))?;
    // As after a reboot. Docker then keeps an attachment, which prevents the removal of the network.
    let restart = docker.start_docker("restart -t 0 failed", &[])?;
    ensure!(restart.finish(EVENTUALLY)?.ok().is_err());
    docker.docker(&format!("plugin disable -f {DRIVER}"))?;
    wait_slowly("the site is down", || {
        Ok(docker
            .docker("service ls -f name=readme_web")?
            .contains("0/1"))
    })
}

/// Docker's ingress needs IPVS, so a rule of the same priority leads the port to a server on each node.
fn imitate_dockers_ingress(bed: &Bed) -> Result<()> {
    for host in bed.lab.hosts() {
        Teller::serve(&host.ns, 7080, "ingress")?;
        host.ns.run(
            "nft add table ip ingress_of_docker { chain ports { type nat hook prerouting priority -100; \
             tcp dport 8080 redirect to :7080; }; }",
        )?;
    }
    Ok(())
}

/// For each node, whether its published port leads to Docker's ingress.
fn reaches_dockers_ingress(bed: &Bed) -> [bool; 2] {
    [1, 2].map(|number| {
        let told = Told::connect(&bed.outside.ns, (bed.lab.host(number).ip, 8080));
        told.is_ok_and(|told| told.server == "ingress")
    })
}
