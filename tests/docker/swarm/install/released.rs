//! A swarm that the last release has installed is upgraded under traffic.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{http, released};

use super::{
    TIMEOUT, has_hosts, join, mirror_image, next_image, nothing_is_left, run, swarm, with_nodes,
};
use crate::docker::swarm::bed::{Bed, DRIVER, SERVER, wait_slowly};
use crate::docker::swarm::services::balances_at;

#[test]
fn an_upgrade_fails_no_request_and_replaces_the_plugins() {
    with_nodes(3, |bed| {
        bed.init_swarm("")?;
        join(bed, 2, "manager")?;
        join(bed, 3, "worker")?;
        let registry = bed.start_registry()?;
        mirror_image(bed)?;
        let old = next_image(bed, &registry.image, Some(&with_other_relay(bed)?))?;
        swarm(bed, &old, &format!("install --image {old}"))?.ok()?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} net"))?;
        deploy(bed)?;
        upgrade(bed, &registry.image)?;
        has_hosts(bed, 3, 2)?;

        let reports_old_plugin = |number| {
            anyhow::Ok(
                bed.docker(number)
                    .docker("exec overlay-dp overlay-dp status")?
                    .contains("plugin is older"),
            )
        };
        wait_slowly("the old plugin is reported", || reports_old_plugin(3))?;
        bed.docker(1).docker("service rm web")?;
        for number in 1..=3 {
            wait_slowly("the plugin is replaced", || {
                let plugin = bed
                    .docker(number)
                    .docker(&format!("plugin inspect {DRIVER}"))?;
                Ok(plugin.contains("relay of")
                    && plugin.contains(r#""Enabled": true"#)
                    && !reports_old_plugin(number)?)
            })?;
        }
        // The leader must find the new plugin too.
        bed.docker(1).docker("network rm net")?;
        wait_slowly("Docker has removed the node's copy too", || {
            let names = bed.docker(1).docker("network ls --format {{.Name}}")?;
            Ok(names.lines().all(|name| name != "net"))
        })?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} net"))?;
        deploy(bed)?;
        bed.docker(1).docker("service rm web")?;
        wait_slowly("the tasks are gone", || {
            Ok(!bed
                .docker(1)
                .docker("exec overlay-dp overlay-dp container ls")?
                .contains("web"))
        })?;
        swarm(bed, &registry.image, "uninstall")?.ok()?;
        nothing_is_left(bed, 1)
    });
}

/// Returns a copy of the released program whose plugin counts as outdated, even if the relay has not changed since.
fn with_other_relay(bed: &Bed) -> Result<String> {
    let copy = bed.lab.dir().join("other-relay");
    let status = Command::new("sed")
        .env("LC_ALL", "C")
        .args(["s/relay of overlay-dp/Relay of overlay-dp/g", &released()])
        .stdout(File::create(&copy)?)
        .status()?;
    ensure!(status.success(), "sed: {status}");
    Ok(copy.display().to_string())
}

fn deploy(bed: &Bed) -> Result<()> {
    bed.service("web", "--network net --mode global -p 8080:80", &[], SERVER)?;
    bed.lab
        .hosts()
        .iter()
        .try_for_each(|host| balances_at(&bed.outside.ns, (host.ip, 8080).into(), 3))
}

fn upgrade(bed: &Bed, image: &str) -> Result<()> {
    let mut command = run(
        bed,
        &format!(
            "run --rm -v /run/docker.sock:/run/docker.sock {image} swarm install --image {image}"
        ),
    )?;
    let mut requests = 0;
    for host in bed
        .lab
        .hosts()
        .iter()
        .cycle()
        .take(6000)
        .take_while(|_| command.is_running())
    {
        http::get(&bed.outside.ns, &format!("{}:8080", host.ip), "/hostname")?.ok()?;
        requests += 1;
        std::thread::sleep(Duration::from_millis(100));
    }
    command.finish(TIMEOUT)?.ok()?;
    println!("{requests} requests during the upgrade");
    for docker in &bed.dockers {
        ensure!(docker.inspect("overlay-dp", ".Image")? == docker.inspect(image, ".Id")?);
    }
    Ok(())
}
