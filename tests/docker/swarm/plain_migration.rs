//! Plain containers keep their addresses in a migration, and no node keeps the old network.
//!
//! ```text
//!   router ─┬─ host1: a manager, with the containers `first` and `third`
//!           └─ host2: a manager, with `second`
//! ```

use anyhow::{Result, ensure};

use super::bed::{Bed, DRIVER, wait_slowly};
use super::install::{has_hosts, mirror_image, swarm, with_nodes};
use crate::docker::bed::{ip, pings};

#[test]
fn addresses_stay_and_unused_copies_go() {
    with_nodes(2, |bed| {
        bed.init_swarm("")?;
        bed.join_swarm("manager")?;
        let registry = bed.start_registry()?;
        let image = &registry.image;
        mirror_image(bed)?;
        swarm(bed, image, &format!("install --image {image}"))?.ok()?;
        has_hosts(bed, 2, 2)?;

        // With our driver, their addresses leave no gap for the nodes.
        let containers = [(1, "first"), (2, "second"), (1, "third")];
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} --attachable apps"))?;
        for (host, name) in containers {
            bed.docker(host).run(name, "--network apps")?;
        }
        let addresses = || -> Result<Vec<_>> {
            containers
                .iter()
                .map(|(host, name)| ip(bed.docker(*host), name, "apps"))
                .collect()
        };
        let before = addresses()?;
        let old = leave_unused_copy(bed)?;
        for options in ["--pause --to overlay", ""] {
            swarm(bed, image, &format!("migrate {options} apps batch"))?.ok()?;
            ensure!(addresses()? == before);
            wait_slowly("the containers reach each other", || {
                pings(bed.docker(1), "first", "second").map(|()| true)
            })?;
            for host in [1, 2] {
                let listed = bed.docker(host).docker("network ls --no-trunc")?;
                ensure!(
                    !listed.contains(&old) && !listed.contains("migration"),
                    "{listed}"
                );
            }
        }
        Ok(())
    });
}

/// A task that ends by itself leaves its network on the node. Returns that network's id.
fn leave_unused_copy(bed: &Bed) -> Result<String> {
    let docker = bed.docker(1);
    let id = docker.docker(&format!("network create -d {DRIVER} batch"))?;
    bed.service(
        "once",
        "--network batch --restart-condition none",
        &[],
        "true",
    )?;
    wait_slowly("the task has finished", || {
        Ok(docker.docker("service ps once")?.contains("Complete"))
    })?;
    docker.docker("service update -d --no-resolve-image --network-rm batch once")?;
    Ok(id)
}
