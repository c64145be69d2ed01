//! A stack goes from no policies, through audit mode and `policy suggest`, to enforced labels.

mod closed;
mod forgery;
mod mesh;
pub mod peers;

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, NameServer};

use super::bed::{Bed, DRIVER, RESOLVER, wait_slowly};
use super::reports;
use crate::docker::bridge::connects;
use crate::docker::shop::{self, Client, OTHER, PORT, World};

/// Returns the options that name the stack's files.
fn write_files(bed: &Bed, more: &str) -> Result<String> {
    let services = shop::services(|name| {
        let node = bed.lab.host(if name == "api" { 2 } else { 1 }).ns.name();
        format!(
            "    networks: [net]
    deploy:
      placement: {{constraints: [node.hostname=={node}]}}
      update_config: {{order: start-first, monitor: 1s, failure_action: rollback}}
"
        )
    });
    shop::write_files(
        bed.lab,
        "-c",
        [
            &format!("networks:\n  net:\n    driver: {DRIVER}\n{services}"),
            more,
        ],
    )
}

fn deploy(bed: &Bed, labels: &str) -> Result<()> {
    bed.docker(1)
        .docker(&format!(
            "stack deploy --resolve-image never {} shop",
            write_files(bed, labels)?
        ))
        .map(drop)
}

pub fn policies_are_adopted(bed: &mut Bed) -> Result<()> {
    let resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
    let _world = World::start(bed.lab, &bed.outside, &resolver, &bed.dockers[..2])?;
    deploy(bed, "")?;
    let mut client = Client::new(&bed.outside, bed.lab.host(2));
    wait_slowly("the stack answers", || client.request().map(|()| true))?;
    client.during(|| {
        audit_and_enforce(bed)?;
        a_mistake_is_rolled_back(bed)
    })?;
    ignored_changes_are_reported(bed)?;

    let (host, api) = (bed.lab.host(2), bed.enter(2, "shop_api")?);
    ensure!(
        api.run("dig @127.0.0.11 +short +tcp pay.example.test")?
            .contains("203.0.113.9")
    );
    ensure!(!connects(&api, (OTHER, PORT).into()));
    let flow = host.first_monitored("--reason policy", || {
        connects(&api, (bed.outside.ip, PORT + 1).into());
    })?;
    ensure!(
        flow["domain"] == "pay.example.test" && flow["policy"] == "no egress policy allows it",
        "{flow}"
    );
    bed.kill_agent(2);
    bed.start_agent(2, "")?;
    wait_slowly("the next agent has loaded its rules", || {
        host.overlay("verify").map(|_| true)
    })?;
    ensure!(connects(&api, (bed.outside.ip, PORT).into()));

    labels_of_a_service(bed)?;
    bed.docker(1).docker("stack rm shop")?;
    wait_slowly("the policies have gone with the stack", || {
        Ok(!host.overlay("policy ls")?.contains("shop")
            && !host.overlay("network ls")?.contains("shop"))
    })?;
    host.overlay("policy default shop_net allow").map(drop)
}

fn audit_and_enforce(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    let labels = shop::audit(host)?;
    let services = [(1, "shop_db"), (2, "shop_api"), (1, "shop_proxy")];
    let before = services.map(|(number, name)| bed.task(number, name).unwrap_or_default());
    deploy(bed, &labels)?;
    for ((number, name), old) in services.into_iter().zip(before) {
        wait_slowly(&format!("{name} is updated"), || {
            Ok(!bed.tasks(number, name)?.contains(&old))
        })?;
    }
    shop::follow_manual(host, &["policy rm try", "policy default shop_net deny"])?;
    let listed = host.overlay("policy ls --network shop_net")?;
    ensure!(listed.matches("stack:shop").count() == 5, "{listed}");
    Ok(())
}

fn a_mistake_is_rolled_back(bed: &Bed) -> Result<()> {
    let docker = bed.docker(1);
    docker.docker(
        "service update -d --no-resolve-image --container-label-add \
         overlay-dp.policy.typo=--form=any shop_db",
    )?;
    wait_slowly("Swarm has rolled back", || {
        Ok(docker.inspect("shop_db", ".UpdateStatus.State")? == "rollback_completed")
    })?;
    let tasks = docker.docker("service ps --no-trunc shop_db")?;
    ensure!(
        tasks.contains("label overlay-dp.policy.typo: '--form=any' is invalid"),
        "{tasks}"
    );
    Ok(())
}

fn ignored_changes_are_reported(bed: &Bed) -> Result<()> {
    let socket = Dockerd::dir(bed.lab, 1).join("docker.sock");
    for (network, code, words) in [
        ("attachable: true", 1, "replaces its definition"),
        (
            "driver: 'overlay-dp:swarm', driver_opts: {overlay-dp.policy-default: deny}",
            0,
            "no mistakes",
        ),
        (
            "driver: 'overlay-dp:swarm', driver_opts: {encrypted: ''}",
            1,
            "run 'overlay-dp network update --encrypted shop_net'",
        ),
        (
            "driver: overlay",
            1,
            "run 'overlay-dp swarm migrate --to overlay shop_net'",
        ),
    ] {
        let files = write_files(bed, &format!("networks: {{net: {{{network}}}}}"))?;
        let done = bed.lab.host(1).overlay_any(&format!(
            "stack check --docker-socket {} {files} shop",
            socket.display()
        ))?;
        ensure!(
            done.status.code() == Some(code) && done.stdout.contains(words),
            "{done:?}"
        );
    }
    Ok(())
}

/// They change without a restart of the tasks, unless they have a mistake.
fn labels_of_a_service(bed: &Bed) -> Result<()> {
    let (proxy, db) = (
        bed.enter(1, "shop_proxy")?,
        (bed.vip(1, "shop_db")?, 80).into(),
    );
    ensure!(!connects(&proxy, db));
    let update = |value| {
        bed.docker(1).docker(&format!(
            "service update -d --no-resolve-image --label-add overlay-dp.policy.more={value} \
             shop_db"
        ))
    };
    update("--from=service:proxy")?;
    wait_slowly("the label applies", || Ok(connects(&proxy, db)))?;
    update("--from=proxy")?;
    reports(
        bed.lab.host(1),
        &["previous policies, because of label overlay-dp.policy.more"],
    )?;
    ensure!(connects(&proxy, db));
    update("--from=service:shop_proxy")?;
    wait_slowly("the wrong name applies, and is reported", || {
        Ok(!connects(&proxy, db)
            && bed
                .lab
                .host(1)
                .overlay_any("verify")?
                .stdout
                .contains("no service:shop_shop_proxy"))
    })
}
