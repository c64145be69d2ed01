//! A swarm with a stack on Docker's driver gets overlay-dp, and gets rid of it again, under traffic.
//!
//! ```text
//!   outside ── router, with the registry ─┬─ host1, host2, host3: managers
//!                                         └─ host4: joins later
//! ```
//!
//! Docker's VIPs and ingress need IPVS, so `web` finds `db` by DNS round robin, and its published port is
//! only checked with our driver.

mod data_path;
mod released;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Background, Debian, Dockerd, Done, IMAGE, Lab, Registry};
use serde_json::Value;

use super::bed::{Bed, DRIVER, RESOLVER, SERVER, wait_slowly, with_prepared_hosts};
use crate::BIN;
use crate::docker::bed::pings;
use crate::docker::bridge::connects;

pub const TIMEOUT: Duration = Duration::from_secs(600);
/// The tasks' directory is the same on all nodes, so they may move.
const MIGRATE: &str =
    "exec overlay-dp overlay-dp swarm migrate --accept unpinned-data shop_default";

#[test]
fn one_command_installs_and_swarm_manages_the_rest() {
    with_nodes(4, all_steps);
}

#[test]
fn the_last_step_removes_the_job_containers_that_the_oldest_docker_keeps() {
    with_prepared_hosts(BIN, 1, None, Dockerd::host_agent, |bed| {
        bed.lab.ends_without_agents();
        bed.init_swarm("")?;
        let registry = bed.start_registry()?;
        let (image, docker) = (&registry.image, &bed.dockers[0]);
        let sweep = format!(
            r#"swarm step {{"Job":{{"step":"Sweep","release":{{"image":"{image}","options":[]}},"underlay":"data-path","swarm":""}}}}"#
        );
        for (job, command, left) in [
            ("overlay-dp", "--version", 1),
            ("overlay-dp-step", "--version", 2),
            ("overlay-dp-step", &sweep, 0),
        ] {
            docker.docker(&format!(
                "service create -d --no-resolve-image --mode global-job --restart-condition none \
                 --name {job} --network host --mount type=bind,src=/run,dst=/run {image} {command}"
            ))?;
            wait_slowly("the job has ended", || {
                let state =
                    docker.docker(&format!("service ps --format {{{{.CurrentState}}}} {job}"))?;
                ensure!(
                    state.contains("Complete") || state.contains("Failed"),
                    "{state}"
                );
                let containers = docker.docker("ps -aq")?;
                ensure!(containers.lines().count() == left, "{containers}");
                Ok(true)
            })?;
            docker.docker(&format!("service rm {job}"))?;
        }
        Ok(())
    });
}

#[test]
fn all_nodes_pull_from_a_private_registry_with_the_login_of_one_manager() {
    with_nodes(3, |bed| {
        bed.init_swarm("")?;
        join(bed, 2, "manager")?;
        let router = bed.lab.router();
        let registry = bed.start_registry()?.into_private(router)?;
        let login = format!("login {} {RESOLVER}:5000", Registry::LOGIN);
        wait_slowly("the registry accepts the login", || {
            bed.docker(2).docker(&login).map(|_| true)
        })?;

        let image = &registry.image;
        let without_login = format!("install --image {image}");
        swarm(bed, image, &without_login)?.fails_with(&[bed.lab.host(1).ns.name(), "image"])?;
        let with_login = format!("{without_login} --with-registry-auth");
        swarm(bed, image, &with_login)?.fails_with(&["config.json has no password"])?;
        ensure!(agents(bed).is_empty());

        let config = Dockerd::dir(bed.lab, 2).join("client");
        let with_config = format!("-v {}:/root/.docker:ro {image}", config.display());
        swarm(bed, &with_config, &with_login)?.ok()?;
        has_hosts(bed, 2, 2)?;
        join(bed, 3, "worker")?;
        has_hosts(bed, 3, 2)?;
        swarm(bed, image, "uninstall")?.ok()?;
        nothing_is_left(bed, 2)
    });
}

/// Runs a test with current Docker daemons that can run agents in containers. A failure shows their logs.
pub fn with_nodes(nodes: usize, body: impl FnOnce(&mut Bed) -> Result<()>) {
    with_prepared_nodes(nodes, Dockerd::host_agent, body);
}

/// Same as [`with_nodes`], and calls `prepare` before each daemon starts.
pub fn with_prepared_nodes(
    nodes: usize,
    prepare: fn(&Lab, usize) -> Result<()>,
    body: impl FnOnce(&mut Bed) -> Result<()>,
) {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_prepared_hosts(BIN, nodes, Some(&debian), prepare, |bed| {
        bed.lab.ends_without_agents();
        body(bed).inspect_err(|error| {
            // A shortened log keeps its first lines.
            eprintln!("{error:?}");
            let logs = bed
                .dockers
                .iter()
                .filter_map(|docker| docker.docker_any("logs -n 60 overlay-dp").ok());
            logs.for_each(|log| eprintln!("--- an agent\n{}", log.stderr));
        })
    });
}

fn all_steps(bed: &mut Bed) -> Result<()> {
    bed.init_swarm("--task-history-limit 1")?;
    [2, 3]
        .into_iter()
        .try_for_each(|number| join(bed, number, "manager"))?;
    let shared = tempfile::tempdir_in("/tmp")?;
    let registry = bed.start_registry()?;
    deploy(bed, shared.path())?;
    let (image, log, started) = (
        &registry.image,
        shared.path().join("requests"),
        Instant::now(),
    );
    let no_request_has_failed = |step| {
        println!("{:4} s: {step}", started.elapsed().as_secs());
        let requests = fs::read_to_string(&log)?;
        let failure = requests.lines().find(|line| *line != "ok");
        ensure!(
            failure.is_none() && !requests.is_empty(),
            "during the {step}: {failure:?}"
        );
        Ok(fs::write(&log, "")?)
    };
    settle(bed, &log)?;
    install(bed, image)?;
    no_request_has_failed("installation")?;
    let before = settings(bed)?;
    migrate(bed)?;
    ensure!(settings(bed)? == before, "{:#?}", settings(bed)?);
    no_request_has_failed("migration")?;
    swarm(bed, image, "uninstall")?.fails_with(&["migrate --to overlay shop_default"])?;

    join(bed, 4, "worker")?;
    upgrade(bed, image)?;
    no_request_has_failed("upgrade")?;
    lose_the_first_manager(bed)?;
    settle(bed, &log)?;
    run(bed, &format!("{MIGRATE} --to overlay"))?
        .finish(TIMEOUT)?
        .ok()?;
    ensure!(settings(bed)? == before);
    swarm(bed, image, "uninstall")?.ok()?;
    no_request_has_failed("way back")?;
    nothing_is_left(bed, 2)
}

/// `role` may be followed by options of `swarm join`.
pub fn join(bed: &Bed, number: usize, role: &str) -> Result<()> {
    let (role, options) = role.split_once(' ').unwrap_or((role, ""));
    let token = bed
        .docker(1)
        .docker(&format!("swarm join-token -q {role}"))?;
    bed.docker(number)
        .docker(&format!(
            "swarm join --token {token} {options} {}",
            bed.lab.host(1).ip
        ))
        .map(drop)
}

/// Pushes the tasks' image to the registry, which the daemons have as their mirror.
pub fn mirror_image(bed: &Bed) -> Result<()> {
    let mirrored = format!("{RESOLVER}:5000/library/{IMAGE}");
    bed.docker(1).docker(&format!("tag {IMAGE} {mirrored}"))?;
    bed.docker(1).docker(&format!("push {mirrored}")).map(drop)
}

/// Pushes a copy of our image with the label `version=2`, and possibly with another program. Returns its name.
pub fn next_image(bed: &Bed, image: &str, program: Option<&str>) -> Result<String> {
    let docker = bed.docker(2);
    docker.docker(&format!("create --name next -l version=2 {image}"))?;
    if let Some(program) = program {
        let copy = Dockerd::dir(bed.lab, 2)
            .join("program")
            .display()
            .to_string();
        docker
            .host()
            .ns
            .run(&format!("strip -o {copy} {program}"))?;
        docker.docker(&format!("cp {copy} next:/usr/bin/overlay-dp"))?;
    }
    docker.docker(&format!("commit next {image}:2"))?;
    docker.docker("rm next")?;
    docker.docker(&format!("push {image}:2"))?;
    Ok(format!("{image}:2"))
}

/// Starts a command of Docker on host2, which stays a manager.
pub fn run(bed: &Bed, command: &str) -> Result<Background> {
    bed.docker(2).start_docker(command, &[])
}

pub fn swarm(bed: &Bed, image: &str, command: &str) -> Result<Done> {
    run(
        bed,
        &format!(
            "run --rm -q --network none -v /run/docker.sock:/run/docker.sock {image} swarm \
             {command}"
        ),
    )?
    .finish(TIMEOUT)
}

fn deploy(bed: &Bed, shared: &Path) -> Result<()> {
    let image = format!("{RESOLVER}:5000/{IMAGE}");
    bed.docker(1).docker(&format!("tag {IMAGE} {image}"))?;
    bed.docker(1).docker(&format!("push {image}"))?;
    let request = "/busybox timeout 20 /busybox wget -qO /dev/null http://db/passwd && echo ok || \
                   /busybox date";
    let stack = format!(
        "x-task: &task
  image: {image}
  init: true
  volumes: ['{}:/shared']
x-update: &update {{order: start-first, parallelism: 0, monitor: 1s}}
services:
  web:
    <<: *task
    command: [/bin/sh, -c, '/busybox httpd -h /etc; for i in $$(/busybox seq 9000); do /busybox sleep 0.3; {request}; done >> /shared/requests 2>&1']
    ports: ['8080:80']
    deploy: {{replicas: 2, update_config: *update}}
  db:
    <<: *task
    command: [/bin/sh, -c, '{SERVER}']
    deploy: {{replicas: 2, endpoint_mode: dnsrr, update_config: *update}}
networks:
  default:
    attachable: true
    labels: {{team: red}}
    driver_opts: {{com.docker.network.driver.mtu: '1400'}}
    # Swarm would choose host1's subnet. Docker's driver doesn't reach a task that has its node's address.
    ipam: {{config: [{{subnet: 10.99.0.0/24}}]}}
",
        shared.display()
    );
    let file = Dockerd::dir(bed.lab, 1).join("shop.yml");
    fs::write(&file, stack)?;
    bed.docker(1)
        .docker(&format!(
            "stack deploy --resolve-image never -c {} shop",
            file.display()
        ))
        .map(drop)
}

/// Waits until the stack works, and forgets the failures until then.
fn settle(bed: &Bed, log: &Path) -> Result<()> {
    wait_slowly("the stack works", || {
        let services = bed.docker(2).docker("stack services shop")?;
        ensure!(
            services.matches(" 2/2 ").count() == 2,
            "{}",
            bed.docker(2).docker("stack ps --no-trunc shop")?
        );
        let requests = fs::read_to_string(log)?;
        let failure = requests.lines().rev().take(101).find(|line| *line != "ok");
        ensure!(failure.is_none(), "{failure:?}");
        Ok(requests.lines().count() > 100)
    })?;
    Ok(fs::write(log, "")?)
}

/// What a migration must keep.
fn settings(bed: &Bed) -> Result<Vec<Value>> {
    let network: Value =
        serde_json::from_str(&bed.docker(2).docker("network inspect shop_default")?)?;
    let kept = [
        "/0/Labels",
        "/0/Attachable",
        "/0/IPAM/Config",
        "/0/Options/com.docker.network.driver.mtu",
    ];
    kept.into_iter()
        .map(|part| network.pointer(part).cloned().context(part))
        .collect()
}

/// Waits until the cluster has so many hosts and managers. This command only observes.
pub fn has_hosts(bed: &Bed, hosts: usize, managers: usize) -> Result<()> {
    wait_slowly("the hosts follow the nodes", || {
        let listed = bed.docker(2).docker("exec overlay-dp overlay-dp host ls")?;
        ensure!(
            (
                listed.lines().count() - 1,
                listed.matches(" manager").count()
            ) == (hosts, managers),
            "{listed}"
        );
        Ok(true)
    })
}

/// The ids of the agents' containers.
fn agents(bed: &Bed) -> Vec<String> {
    bed.dockers
        .iter()
        .filter_map(|docker| {
            docker
                .docker("container inspect -f {{.Id}} overlay-dp")
                .ok()
        })
        .collect()
}

fn install(bed: &Bed, image: &str) -> Result<()> {
    let command = format!("install --image {image}");
    let rule = format!(
        "FORWARD -d {} -p udp --dport 4790 -j DROP",
        bed.lab.host(3).ip
    );
    bed.lab.router().run(&format!("iptables -I {rule}"))?;
    let refused = swarm(bed, image, &command)?;
    let expected = format!("{}: UDP port 4790", bed.lab.host(3).ns.name());
    ensure!(
        refused.stderr.contains(&expected) && agents(bed).is_empty(),
        "{refused:?}"
    );
    bed.lab.router().run(&format!("iptables -D {rule}"))?;

    let socket = Dockerd::dir(bed.lab, 1).join("docker.sock");
    let binary = bed.lab.host(1).overlay_cmd(&format!(
        "swarm --docker-socket {} {command}",
        socket.display()
    ));
    Background::start(binary)?.finish(TIMEOUT)?.ok()?;
    let first = agents(bed);
    swarm(bed, image, &command)?.ok()?;
    ensure!(first.len() == 3 && agents(bed) == first);
    has_hosts(bed, 3, 3)
}

fn migrate(bed: &Bed) -> Result<()> {
    let docker = bed.docker(2);
    bed.docker(3).run("plain", "--network shop_default")?;
    docker
        .host()
        .ns
        .run("iptables -I DOCKER-USER -s 192.0.2.1 -p tcp --dport 8080 -j DROP")?;
    let dry_run = format!("{MIGRATE} --dry-run");
    let refused = docker.docker_any(&dry_run)?;
    ensure!(
        refused.stderr.contains("--ctorigdstport 8080"),
        "{refused:?}"
    );
    let remedy = refused
        .stderr
        .lines()
        .find_map(|line| line.split_once("add to the firewall: "));
    let (_, remedy) = remedy.with_context(|| format!("{refused:?}"))?;
    Background::start(docker.host().ns.cmd("sh", ["-c", remedy]))?
        .finish(TIMEOUT)?
        .ok()?;
    wait_slowly("nothing is in the way", || {
        docker.docker(&dry_run).map(|_| true)
    })?;
    let is_under_way = || anyhow::Ok(docker.docker("network ls")?.contains("migration"));
    ensure!(!is_under_way()?);
    wait_slowly("a migration is interrupted", || {
        docker.docker_any(&MIGRATE.replace("overlay-dp swarm", "timeout 15 overlay-dp swarm"))?;
        is_under_way()
    })?;
    run(bed, MIGRATE)?.finish(TIMEOUT)?.ok()?;
    ensure!(docker.inspect("shop_default", ".Driver")? == DRIVER && !is_under_way()?);
    pings(bed.docker(3), "plain", "db")?;
    bed.docker(3).docker("rm -f plain").map(drop)
}

/// The node that has just joined takes part.
fn upgrade(bed: &Bed, image: &str) -> Result<()> {
    for host in bed.lab.hosts() {
        wait_slowly("the port answers", || {
            Ok(connects(&bed.outside.ns, (host.ip, 8080).into()))
        })?;
    }
    has_hosts(bed, 4, 3)?;
    let before = agents(bed);
    let failed = swarm(
        bed,
        image,
        &format!("install --image {image} -- --iface nonesuch"),
    )?;
    ensure!(
        failed.stderr.contains("the previous agent runs again") && agents(bed)[1..] == before[1..],
        "{failed:?}"
    );
    let next = next_image(bed, image, None)?;
    swarm(bed, image, &format!("install --image {next}"))?.ok()?;
    for docker in &bed.dockers {
        ensure!(docker.inspect("overlay-dp", ".Config.Labels.version")? == "2");
    }
    Ok(())
}

fn lose_the_first_manager(bed: &mut Bed) -> Result<()> {
    let token = |bed: &Bed| {
        anyhow::Ok(
            bed.docker(2)
                .docker("exec overlay-dp overlay-dp token show")?
                .lines()
                .next()
                .map(str::to_owned),
        )
    };
    let (before, [first, fourth]) = (
        token(bed)?,
        [1, 4].map(|number| bed.lab.host(number).ns.name()),
    );
    bed.lab.host(1).ns.run("ip link set eth0 down")?;
    bed.dockers[0].stop();
    for (command, hosts, managers) in [
        (format!("demote {first}"), 4, 2),
        (format!("rm {first}"), 3, 2),
        (format!("promote {fourth}"), 3, 3),
    ] {
        wait_slowly(&command, || {
            bed.docker(2)
                .docker(&format!("node {command}"))
                .map(|_| true)
        })?;
        has_hosts(bed, hosts, managers)?;
    }
    ensure!(token(bed)? != before, "the removed node could join again");
    Ok(())
}

/// Checks a manager, and the hosts after it.
pub fn nothing_is_left(bed: &Bed, manager: usize) -> Result<()> {
    let files = format!(
        "run --rm --network none -v /run:/r -v /var/lib:/l -v /sys/fs/bpf:/b {IMAGE} /busybox ls \
         /r /l /b"
    );
    wait_slowly("nothing is left", || {
        for command in ["service ls", "secret ls", "config ls"] {
            let listed = bed.docker(manager).docker(command)?;
            ensure!(!listed.contains("overlay-dp"), "{listed}");
        }
        for docker in &bed.dockers[manager - 1..] {
            let in_docker =
                ["ps -a", "plugin ls", "network ls", &files].map(|command| docker.docker(command));
            let on_host = ["ip -d link", "nft list tables", "iptables -S"]
                .map(|command| docker.host().ns.run(command));
            for listed in in_docker.into_iter().chain(on_host) {
                let listed = listed?;
                ensure!(!listed.contains("overlay-dp"), "{listed}");
            }
        }
        Ok(true)
    })
}
