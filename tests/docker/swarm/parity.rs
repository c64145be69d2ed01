//! What also works with Docker's overlay driver. Each step leaves what it has found.

use anyhow::{Result, ensure};
use overlay_lab::IMAGE;

use super::bed::{Bed, DRIVER, SERVER, wait_slowly};
use super::networks;
use super::services::balances_to_others;
use crate::docker::bed::pings;

/// The task of a daemon that doesn't respond gets no connections, although it runs.
pub fn a_hung_daemon(bed: &mut Bed) -> Result<()> {
    let (client, vip) = (bed.enter(1, "test")?, bed.vip(1, "test")?);
    balances_to_others(&client, vip, 1)?;
    bed.dockers[1].set_frozen(true);
    let drained = balances_to_others(&client, vip, 0);
    bed.dockers[1].set_frozen(false);
    drained.and_then(|()| balances_to_others(&client, vip, 1))
}

/// A network is created again with its name and subnet, while a host can't return its address.
pub fn a_network_with_options_is_replaced(bed: &mut Bed) -> Result<()> {
    let (host, unknown) = (bed.lab.host(1), "com.docker.network.bridge.enable_icc");
    let create = format!("network create -d {DRIVER} --subnet 10.78.0.0/24 again");
    bed.docker(1).docker(&format!(
        "{create} -o com.docker.network.driver.mtu=1300 -o {unknown}=false"
    ))?;
    bed.service("old", "--network again --mode global", &[], SERVER)?;
    ensure!(bed.enter(2, "old")?.run("ip link")?.contains("mtu 1250"));
    wait_slowly("the other option is reported", || {
        Ok(host.overlay("status")?.contains(unknown))
    })?;

    bed.kill_agent(2);
    remove(bed, "old")?;
    bed.docker(1).docker(&create)?;
    bed.service("new", "--network again --mode global", &[], SERVER)?;
    let client = bed.enter(1, "new")?;
    bed.start_agent(2, "")?;
    balances_to_others(&client, bed.vip(1, "new")?, 1)?;
    remove(bed, "new")?;
    wait_slowly("nothing is left", || Ok(networks(host)? == ["uber-net"]))
}

/// Docker restarts a container before it serves its API. The network has a policy.
pub fn a_plain_container_restarts(bed: &mut Bed) -> Result<()> {
    let host = bed.lab.host(1);
    host.overlay("policy add p --network uber-net --to service:web --proto tcp --port 80")?;
    bed.docker(3).docker(&format!(
        "run -d --init --restart always --name plain --network uber-net {IMAGE} /busybox sleep 3600"
    ))?;
    bed.dockers[2].stop();
    bed.dockers[2] = bed.start_docker(3)?;
    bed.dockers[2].wait()?;
    wait_slowly("it is back", || {
        pings(bed.docker(3), "plain", &bed.task(1, "test")?).map(|()| true)
    })?;
    let log = bed.lab.host(3).log();
    ensure!(
        !log.contains("with an error: Docker does not answer"),
        "{log}"
    );
    a_failed_attachment_is_repeated(bed)?;
    bed.docker(3).docker("rm -f plain")?;
    host.overlay("policy rm p").map(drop)
}

/// Docker gives up if Swarm is slow to attach the container. On a paused node, that always happens.
fn a_failed_attachment_is_repeated(bed: &mut Bed) -> Result<()> {
    let update = format!("node update {} --availability", bed.lab.host(3).ns.name());
    bed.docker(3).docker("stop plain")?;
    bed.docker(1).docker(&format!("{update} pause"))?;
    let failed = bed.docker(3).docker_any("start plain")?;
    ensure!(failed.stderr.contains("attaching to network"), "{failed:?}");
    bed.docker(1).docker(&format!("{update} active"))?;
    bed.kill_agent(3);
    bed.start_agent(3, "")?;
    wait_slowly("the agent starts it", || {
        pings(bed.docker(3), "plain", &bed.task(1, "test")?).map(|()| true)
    })
}

fn remove(bed: &Bed, service: &str) -> Result<()> {
    let docker = bed.docker(1);
    docker.docker(&format!("service rm {service}"))?;
    wait_slowly("Swarm removes the network", || {
        docker.docker_any("network rm again")?;
        Ok(docker.docker("network ls -q -f name=again")?.is_empty())
    })
}
