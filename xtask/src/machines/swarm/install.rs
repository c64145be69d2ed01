//! `swarm --install`: the installation from one manager, and a power cut, on machines with
//! systemd, IPVS and AppArmor.

use std::path::Path;

use anyhow::Result;
use overlay_lab::Registry;

use super::{CLIENT, OURS, get, losses, wait_for_client};
use crate::machines::guest::Guest;
use crate::machines::steps::{boot, both, no_warnings, step, wait};
use crate::{engines, packages};

/// Runs the steps on a swarm without agents.
pub fn check(guests: &mut [Guest; 2], binary: &Path) -> Result<()> {
    packages::ensure(&[&packages::BASIC_TESTS, &packages::EXTENDED_TESTS])?;
    let registry = Registry::start(
        guests[0].router(),
        CLIENT,
        &binary.canonicalize()?,
        &engines::build()?,
    )?;
    let image = &registry.image;
    let swarm = format!("docker run --rm -v /run/docker.sock:/run/docker.sock {image} swarm");
    step("the daemons have AppArmor, and accept the registry", || {
        both(guests, |guest| {
            guest.run(&format!(
                "docker info | grep -w apparmor && echo '{{\"insecure-registries\": \
                 [\"{CLIENT}:5000\"]}}' > /etc/docker/daemon.json && systemctl reload docker"
            ))
        })
    })?;
    step("the nodes pull the image", || {
        both(guests, |guest| {
            guest.run(&format!("docker pull -q {image}"))
        })
    })?;
    step("overlay-dp swarm install", || {
        guests[0].run(&format!("{swarm} install --image {image}"))
    })?;
    step("the agents are protected from the OOM killer", || {
        both(guests, |guest| {
            guest.run(
                "grep -x -e -500 /proc/$(docker inspect -f '{{.State.Pid}}' \
                 overlay-dp)/oom_score_adj",
            )
        })
    })?;
    step("a task runs", || {
        guests[0].run(&format!(
            "docker network create -d overlay-dp:swarm net && docker service create -d \
             --no-resolve-image --name web --network net -p {OURS}:80 web"
        ))?;
        wait_for_client(guests, OURS, true)
    })?;
    step("the service works with our driver", || works(guests))?;
    losses::check(guests)?;
    both(guests, |guest| guest.run("sync"))?;
    guests.iter_mut().for_each(Guest::cut_power);
    boot(guests)?;
    step("all comes back after a power cut", || works(guests))?;
    guests[0].run("docker service rm web")?;
    both(guests, |guest| {
        wait(
            guest,
            "the task is gone",
            "! docker exec overlay-dp overlay-dp container ls | grep web",
        )
    })?;
    step("overlay-dp swarm uninstall", || {
        guests[0].run(&format!("{swarm} uninstall"))?;
        both(guests, |guest| {
            wait(
                guest,
                "all is gone",
                "! (ip -d link; nft list tables; docker ps -a; docker plugin ls; ls /run /var/lib \
                 /sys/fs/bpf) | grep overlay-dp",
            )
        })
    })?;
    step("no warnings of the kernels", || both(guests, no_warnings))
}

/// The task sees its clients, and reaches its service's VIP by name.
fn works(guests: &[Guest; 2]) -> Result<String> {
    wait_for_client(guests, OURS, true)?;
    both(guests, |guest| {
        guest.run(&format!(
            "docker ps -q -f name=web | xargs -r -I TASK docker exec TASK {}",
            get("web", 80)
        ))?;
        wait(
            guest,
            "verify finds nothing",
            "docker exec overlay-dp overlay-dp verify",
        )
    })
}
