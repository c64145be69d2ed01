//! Policies on the interface that a task has in Docker's ingress network.
//!
//! ```text
//!   outside ── docker_gwbridge ── client ── ingress ── web
//! ```

use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Debian, NO_REPLY, NameServer};

use crate::BIN;
use crate::docker::bed::ip;
use crate::docker::swarm::bed::{Bed, DRIVER, RESOLVER, SERVER, wait_slowly, with_hosts};

#[test]
fn policies_hold_in_the_ingress_network() {
    with_hosts(BIN, 1, None, all_steps);
}

#[test]
fn policies_hold_in_the_ingress_network_of_todays_docker() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_hosts(BIN, 1, Some(&debian), all_steps);
}

fn all_steps(bed: &mut Bed) -> Result<()> {
    bed.init_swarm("")?;
    bed.start_agents()?;
    bed.wait_for_driver()?;
    let docker = bed.docker(1);
    // Installers do this without a pause.
    docker.docker("swarm leave --force")?;
    bed.init_swarm("")?;
    docker.docker(&format!("network create -d {DRIVER} net"))?;
    bed.service("web", "--network net -p 8080:80", &[], SERVER)?;
    let web = ip(docker, &bed.task(1, "web")?, "ingress")?;
    let ping = format!("ping -c 1 -W 2 {web}");
    the_first_packets_are_filtered(bed, &ping)?;
    the_table_is_checked(bed, &ping)?;
    docker.docker("service rm client web")?;
    wait_slowly("the tasks are gone", || {
        Ok(docker.docker("ps -q")?.is_empty())
    })
}

fn the_first_packets_are_filtered(bed: &Bed, ping: &str) -> Result<()> {
    const TASKS: usize = 4;
    let outside = "pay.example.test";
    let resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
    resolver.set(outside, [bed.outside.ip]);
    let label = format!("overlay-dp.policy.out=--egress --to dns:{outside}");
    bed.service(
        "client",
        &format!("--network net -p 8081:80 --replicas {TASKS}"),
        &["--container-label", &label],
        &format!(
            "({ping}; echo $? >/denied) & ping -n -c 1 -W 2 {outside}; echo $? >/allowed; {SERVER}"
        ),
    )?;
    wait_slowly("the clients run", || {
        Ok(bed.tasks(1, "client")?.len() == TASKS)
    })?;
    for task in bed.tasks(1, "client")? {
        for (file, result) in [("denied", NO_REPLY), ("allowed", 0)] {
            let read = || {
                bed.docker(1)
                    .docker(&format!("exec {task} /busybox cat /{file}"))
            };
            wait_slowly("ping has ended", || Ok(!read()?.is_empty()))?;
            ensure!(read()?.parse() == Ok(result), "{task}: {}", read()?);
        }
    }
    ensure!(bed.lab.host(1).drops("policy")? >= TASKS as u64);
    Ok(())
}

fn the_table_is_checked(bed: &Bed, ping: &str) -> Result<()> {
    let (host, task) = (bed.lab.host(1), bed.enter(1, "client")?);
    host.overlay("verify")?;
    let tables = task.run("nft list tables")?;
    let table = tables.lines().find(|line| line.contains("overlay-dp"));
    let table = table.context("the task has no table")?;
    task.run(&format!("nft delete {table}"))?;
    wait_slowly("the table is back", || {
        Ok(task.run("nft list tables")?.contains(table))
    })?;
    ensure!(task.run(ping).is_err());

    // A table with the flag `owner` can only be changed by the process that has created it.
    let mut nft = task.cmd("nft", ["--interactive"]);
    let mut owner = nft.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let mut input = owner.stdin.take().context("no standard input")?;
    writeln!(input, "delete {table}; add {table} {{ flags owner; }}")?;
    wait_slowly("the table has an owner", || {
        Ok(task
            .run(&format!("nft list {table}"))?
            .contains("flags owner"))
    })?;
    task.run(ping)?;
    let found = host.overlay_any("verify")?.stdout;
    ensure!(found.contains("nftables table"), "{found}");
    let add = "policy add no --network net --to service:client --action deny";
    host.overlay_fails(add, &["does not enforce it", "nftables table"])?;
    drop(input);
    owner.wait()?;
    host.overlay("policy rm no")?;
    ensure!(task.run(ping).is_err());
    Ok(())
}
