//! An operator who only has a manager's shell proves an installation, and finds its faults.
//!
//! ```text
//!   router, with the registry and a DNS server ─┬─ host1, host2: managers; the commands run on host2
//!                                               └─ host3: a worker, which joins after the installation
//! ```

mod page;
mod prometheus;
mod self_test;
mod trace;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::bed::{Bed, wait_slowly};
use super::install::{TIMEOUT, join, mirror_image, nothing_is_left, run, swarm, with_nodes};
use super::quick_start::printed;

#[test]
fn a_managers_shell_is_enough() {
    with_nodes(3, |bed| {
        bed.init_swarm("")?;
        join(bed, 2, "manager")?;
        let registry = bed.start_registry()?;
        let image = &registry.image;
        mirror_image(bed)?;
        let checked = swarm(bed, image, &format!("install --image {image} --dry-run"))?;
        ensure!(
            checked.stderr.matches("would get an agent").count() == 2,
            "{checked:?}"
        );
        checked.ok()?;
        nothing_is_left(bed, 1)?;

        run(bed, &printed(prometheus::PAGE, "swarm install", image)?)?
            .finish(TIMEOUT)?
            .ok()?;
        join(bed, 3, "worker")?;
        swarm(bed, image, "status --wait")?.ok()?;
        self_test::passes_and_leaves_nothing(bed, image)?;
        prometheus::deploy(bed)?;
        trace::names_the_cause(bed)?;
        prometheus::scrapes_all_agents(bed)?;
        let report = bed
            .docker(2)
            .docker_any("exec overlay-dp overlay-dp doctor --all-hosts --report -")?
            .stdout;
        ensure!(
            report.matches("## log").count() == 3 && !report.contains(": not available"),
            "{report}"
        );
        self_test::names_each_fault(bed, image)?;
        status_needs_no_agent(bed, image)
    });
}

fn status_needs_no_agent(bed: &Bed, image: &str) -> Result<()> {
    let docker = bed.docker(2);
    docker.docker(
        r#"network create -d overlay --label overlay-dp.migration={"Name":"old"} old-migration"#,
    )?;
    // The service's task would start the agent again.
    docker.docker("service rm overlay-dp")?;
    wait_slowly("its task has ended", || {
        Ok(bed.tasks(2, "overlay-dp")?.is_empty())
    })?;
    docker.docker("stop overlay-dp")?;
    let done = swarm(bed, image, "status --json --wait --timeout 1s")?;
    let status: Value = serde_json::from_str(&done.stdout).with_context(|| format!("{done:?}"))?;
    let nodes = status["nodes"].as_array().context("no nodes")?;
    ensure!(
        !done.status.success() && nodes.len() == 3 && status["migrations"][0] == "old",
        "{done:?}"
    );
    for node in nodes {
        if node["name"] == docker.host().ns.name() {
            ensure!(
                node["agent"] == "no-answer" && node["findings"].to_string().contains("exited"),
                "{node}"
            );
        } else {
            ensure!(
                node["agent"] == "running" && node["version"] == env!("CARGO_PKG_VERSION"),
                "{node}"
            );
        }
    }
    Ok(())
}
