//! `stack:NAME` admits a stack's services, and not what inherits their names' prefix or their addresses.
//!
//! ```text
//!   team_api, team_late, team_fake, successor ── host1 ─ router ─ host2 ── vault_db
//! ```

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, IMAGE};

use crate::docker::bed::ip;
use crate::docker::bridge::connects;
use crate::docker::swarm::bed::{Bed, DRIVER, SERVER, wait_slowly};

const NETWORK: &str = "teams";

fn placement(bed: &Bed, host: usize) -> String {
    format!("node.hostname=={}", bed.lab.host(host).ns.name())
}

fn deploy(bed: &Bed, stack: &str, host: usize, services: &[&str]) -> Result<()> {
    let mut file =
        format!("version: '3.8'\nnetworks: {{{NETWORK}: {{external: true}}}}\nservices:\n");
    for service in services {
        file += &format!(
            "  {service}:
    image: {IMAGE}
    command: [/bin/sh, -c, '{SERVER}']
    stop_grace_period: 0s
    networks: [{NETWORK}]
    deploy: {{placement: {{constraints: [{}]}}}}
",
            placement(bed, host)
        );
    }
    let path = Dockerd::dir(bed.lab, 1).join(format!("{stack}.yml"));
    std::fs::write(&path, file)?;
    let deploy = format!(
        "stack deploy --resolve-image never -c {} {stack}",
        path.display()
    );
    bed.docker(1).docker(&deploy).map(drop)
}

pub fn a_stack_is_admitted_as_a_whole(bed: &mut Bed) -> Result<()> {
    let host = bed.lab.host(2);
    bed.docker(1).docker(&format!(
        "network create -d {DRIVER} --attachable {NETWORK}"
    ))?;
    deploy(bed, "vault", 2, &["db"])?;
    deploy(bed, "team", 1, &["api"])?;
    let options = format!("--network {NETWORK} --constraint {}", placement(bed, 1));
    bed.service("team_fake", &options, &[], SERVER)?;
    let (api, fake) = (bed.enter(1, "team_api")?, bed.enter(1, "team_fake")?);
    let db = bed.task(2, "vault_db")?;
    let server = SocketAddr::new(ip(bed.docker(2), &db, NETWORK)?, 80);
    wait_slowly("both reach the server", || {
        Ok(connects(&api, server) && connects(&fake, server))
    })?;

    let add = format!("policy add team --network {NETWORK} --to stack:vault --from");
    host.overlay_any(&format!("{add} stack:teem"))?
        .fails_with(&["there is no stack:teem"])?;
    host.overlay(&format!("{add} stack:team"))?;
    ensure!(connects(&api, server) && !connects(&fake, server));
    deploy(bed, "team", 1, &["api", "late"])?;
    let late = bed.enter(1, "team_late")?;
    wait_slowly("a later service is admitted", || {
        Ok(connects(&late, server))
    })?;

    let task = bed.task(1, "team_late")?;
    let trace = format!("trace {task} {db} --proto tcp --port 80");
    host.overlay(&trace)?;
    let deny = "--egress --from stack:team --to stack:vault --action deny";
    bed.lab
        .host(1)
        .overlay(&format!("policy add no --network {NETWORK} {deny}"))?;
    let traced = host.overlay_any(&trace)?;
    ensure!(
        traced.stdout.contains("policy 'no' denies it"),
        "{traced:?}"
    );
    ensure!(!connects(&late, server));
    bed.lab.host(1).overlay("policy rm no")?;

    let address = ip(bed.docker(1), &task, NETWORK)?;
    bed.kill_agent(2);
    bed.docker(1).docker("service rm team_late")?;
    let options = format!("--network {NETWORK} --ip {address}");
    wait_slowly("Swarm has given the address to a container", || {
        bed.docker(1).docker_any("rm -f successor")?;
        bed.docker(1).run("successor", &options).map(|()| true)
    })?;
    let (successor, _) = bed.docker(1).adopt(bed.lab, "successor", NETWORK)?;
    let neighbour = ip(bed.docker(1), &bed.task(1, "team_api")?, NETWORK)?;
    ensure!(connects(&successor, (neighbour, 80).into()) && connects(&api, server));
    ensure!(
        !connects(&successor, server),
        "it passes for the removed task"
    );
    bed.start_agent(2, "")?;

    host.overlay("policy rm team")?;
    wait_slowly("the container is admitted", || {
        Ok(connects(&successor, server))
    })?;
    for line in [
        "rm -f successor",
        "service rm team_fake",
        "stack rm team vault",
    ] {
        bed.docker(1).docker(line)?;
    }
    wait_slowly("the network is gone", || {
        bed.docker(1).docker_any(&format!("network rm {NETWORK}"))?;
        Ok(!host.overlay("network ls")?.contains(NETWORK))
    })
}
