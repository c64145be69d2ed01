//! Both methods of `swarm migrate` in both directions, with Docker's real VIPs and ingress.

use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{DOCKERS, at, get, wait_for_client};
use crate::machines::guest::Guest;
use crate::machines::steps::{step, wait};

/// A second port of `mesh`, which the manager's firewall closes.
const CLOSED: u16 = 8089;

pub fn check(guests: &[Guest; 2]) -> Result<()> {
    let [manager, worker] = guests;
    let works = |sees_client| {
        wait_for_client(guests, DOCKERS, sees_client)?;
        wait(
            manager,
            "the worker's port answers",
            &get(&worker.ip, CLOSED),
        )?;
        let closed = at(manager, CLOSED)?;
        let connected = manager
            .router()
            .within(|| Ok(TcpStream::connect_timeout(&closed, Duration::from_secs(5))?));
        ensure!(connected.is_err(), "the firewall no longer closes {closed}");
        wait(
            worker,
            "the VIP answers",
            &format!(
                "docker exec $(docker ps -q -f name=mesh) {}",
                get("mesh", 80)
            ),
        )
    };
    step("a migration that would open a port is refused", || {
        manager.run(&format!(
            "iptables -I DOCKER-USER -p tcp --dport {CLOSED} -j DROP && docker service update -q \
             --no-resolve-image --update-monitor 1s --publish-add {CLOSED}:80 mesh"
        ))?;
        works(false)?;
        let remedy =
            manager.run("overlay-dp swarm migrate dockers 2>&1 | grep -o 'iptables -t .*'")?;
        manager.run(remedy.trim())
    })?;
    for options in ["--pause", "--pause --to overlay", "", "--to overlay"] {
        let command = format!("overlay-dp swarm migrate dockers {options}");
        step(&command, || {
            manager.run(&command)?;
            works(!options.contains("--to"))
        })?;
    }
    Ok(())
}
