//! Which task Swarm forgets when a slot's history is full, shown without our agent and driver.
//!
//! Swarm orders a history by the time at which a manager has last stored each task's status. The nodes report all
//! their tasks again to a new leader, so that order is random afterwards. A task's anonymous volumes and logs go with it.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::swarm::force_election;
use crate::BIN;
use crate::docker::swarm::bed::{Bed, wait_slowly, with_hosts};

/// The tasks that Swarm remembers for each slot, including the running one.
const HISTORY: usize = 3;
/// After an election, each slot loses its newer volume with a chance of about one half.
const REPLICAS: usize = 16;

#[test]
fn docker_alone_deletes_recent_anonymous_volumes_after_an_election() {
    with_hosts(BIN, 2, None, |bed| {
        bed.init_swarm(&format!(
            "--task-history-limit {HISTORY} --dispatcher-heartbeat 30s"
        ))?;
        bed.join_swarm("manager")?;
        let options = format!(
            "--replicas {REPLICAS} --constraint node.id=={} --mount dst=/data --network host \
             --update-parallelism 0 --update-monitor 1s --stop-grace-period 0s",
            bed.node_id(1)?
        );
        bed.service("db", &options, &[], "exec /busybox sleep 3600")?;
        let mut generations = vec![await_new_volumes(bed, &[])?];
        for _ in 0..HISTORY {
            replace_tasks(bed, &mut generations)?;
        }
        ensure!(
            count_volumes(bed, &generations)? == [0, REPLICAS, REPLICAS, REPLICAS],
            "without an election, the oldest volumes go"
        );

        force_election(bed)?;
        replace_tasks(bed, &mut generations)?;
        let left = count_volumes(bed, &generations)?;
        println!("volumes of each generation, oldest first: {left:?}");
        ensure!(left[1] > 0 && left[2] < REPLICAS, "{left:?}");
        Ok(())
    });
}

/// Updates the service, and adds its new tasks' volumes to the `generations`.
fn replace_tasks(bed: &Bed, generations: &mut Vec<BTreeSet<String>>) -> Result<()> {
    bed.docker(1).docker("service update -d --force db")?;
    generations.push(await_new_volumes(bed, generations)?);
    let kept = REPLICAS * generations.len().min(HISTORY);
    wait_slowly("Swarm has pruned the history", || {
        Ok(volumes(bed)?.len() == kept)
    })
}

fn await_new_volumes(bed: &Bed, known: &[BTreeSet<String>]) -> Result<BTreeSet<String>> {
    let mut new = BTreeSet::new();
    wait_slowly("all new tasks run", || {
        let running = bed.docker(1).docker("ps --no-trunc --format {{.Mounts}}")?;
        new = running.lines().map(str::to_owned).collect();
        new.retain(|volume| !known.iter().any(|older| older.contains(volume)));
        Ok(new.len() == REPLICAS)
    })?;
    Ok(new)
}

/// How many volumes of each generation still exist.
fn count_volumes(bed: &Bed, generations: &[BTreeSet<String>]) -> Result<Vec<usize>> {
    let existing = volumes(bed)?;
    let count = |generation: &BTreeSet<String>| generation.intersection(&existing).count();
    Ok(generations.iter().map(count).collect())
}

fn volumes(bed: &Bed) -> Result<BTreeSet<String>> {
    let listed = bed.docker(1).docker("volume ls -q")?;
    Ok(listed.lines().map(str::to_owned).collect())
}
