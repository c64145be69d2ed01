//! The manual's recipe for Prometheus, with an image of this machine's program.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::http::get;
use overlay_lab::{Dockerd, IMAGE, require_program};
use serde_json::Value;

use crate::docker::swarm::bed::{Bed, EVENTUALLY, RESOLVER, SERVER, wait_slowly};
use crate::docker::swarm::quick_start::printed;

pub const PAGE: &str = include_str!("../../../../overlay-dp/docs/observability.md");

pub fn deploy(bed: &Bed) -> Result<()> {
    let (docker, dir) = (bed.docker(2), Dockerd::dir(bed.lab, 2));
    fs::copy(require_program("prometheus"), dir.join("prometheus"))?;
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/dist/prometheus"))? {
        let file = file?;
        fs::copy(file.path(), dir.join(file.file_name()))?;
    }
    let (dir, mirrored) = (
        dir.display().to_string(),
        format!("{RESOLVER}:5000/prom/prometheus"),
    );
    for command in [
        format!(
            "create --name base {IMAGE} /bin/prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus"
        ),
        format!("cp {dir}/prometheus base:/bin"),
        format!("commit base {mirrored}"),
        format!("push {mirrored}"),
        printed(PAGE, "stack deploy", "")?.replace("overlay-dp/dist/prometheus", &dir),
    ] {
        docker
            .start_docker(&command, &[])?
            .finish(EVENTUALLY)?
            .ok()?;
    }
    Ok(())
}

pub fn scrapes_all_agents(bed: &Bed) -> Result<()> {
    bed.service(
        "counted",
        "--network back --replicas 3 --constraint node.labels.disk==ssd",
        &[],
        SERVER,
    )?;
    wait_slowly("Prometheus has scraped each node", || {
        let query = |number| {
            get(
                bed.lab.router(),
                &format!("{}:9090", bed.lab.host(number).ip),
                "/api/v1/query?query=up==1",
            )
        };
        let response: Value = serde_json::from_str(&query(1).or_else(|_| query(2))?.body)?;
        let series = response["data"]["result"].as_array().context("no result")?;
        for host in bed.lab.hosts() {
            ensure!(
                series
                    .iter()
                    .any(|one| one["metric"]["instance"] == host.ns.name()),
                "{response}"
            );
        }
        let metrics = get(
            bed.lab.router(),
            &format!("{}:9478", bed.lab.host(2).ip),
            "/metrics",
        )?
        .body;
        ensure!(
            metrics.contains("overlay_dp_service_wanted_tasks{service=\"counted\"} 3"),
            "{metrics}"
        );
        Ok(true)
    })
    .with_context(|| {
        format!(
            "{:?}",
            bed.docker(2).docker("stack ps --no-trunc monitoring")
        )
    })?;
    let status = bed
        .docker(2)
        .docker("exec overlay-dp overlay-dp swarm status")?;
    ensure!(
        status.contains("warning: service counted: 0 of its 3 tasks run"),
        "{status}"
    );
    bed.docker(2).docker("service rm counted")?;
    bed.docker(2).docker("stack rm monitoring").map(drop)
}
