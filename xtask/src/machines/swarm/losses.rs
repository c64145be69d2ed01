//! Counts what the clients of host1's published ports lose while host2 restarts, with our driver and with Docker's mesh.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Requests, Target, wait_until};

use super::at;
use crate::machines::guest::Guest;
use crate::machines::steps::{FOUND, step, wait};

/// The name, the driver and the port of each service.
const SERVICES: [(&str, &str, u16); 2] = [
    ("ours", "overlay-dp:swarm", 8090),
    ("dockers", "overlay", 8091),
];
/// How long a request may take on emulated CPUs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the clients send before an event, and after the tasks are back.
const MARGIN: Duration = Duration::from_secs(10);

/// Runs the steps on a swarm with agents.
pub fn check(guests: &mut [Guest; 2]) -> Result<()> {
    step("a service with each driver runs on both nodes", || {
        for (name, driver, port) in SERVICES {
            guests[0].run(&format!(
                "docker network create -d {driver} {name} && docker service create -d \
                 --no-resolve-image --name {name} --network {name} --mode global -p {port}:80 web"
            ))?;
        }
        wait_for_tasks(guests)
    })?;
    step("host2: systemctl restart docker", || {
        count(guests, |worker| {
            worker.run("systemctl restart docker").map(drop)
        })
    })?;
    step("host2: systemctl reboot", || {
        count(guests, |worker| worker.reboot())
    })?;
    guests[0].run("docker service rm ours dockers").map(drop)
}

fn wait_for_tasks(guests: &[Guest; 2]) -> Result<String> {
    for (name, _, port) in SERVICES {
        for guest in guests {
            wait(
                guest,
                "the task runs",
                &format!("docker ps -q -f name=^{name} | grep ."),
            )?;
            let target = Target::Address(at(guest, port)?);
            wait_until("the port answers", FOUND, || {
                let all =
                    || (0..20).try_for_each(|turn| target.get(turn, REQUEST_TIMEOUT).map(drop));
                guest.router().within(all).is_ok()
            })?;
        }
    }
    Ok(String::new())
}

fn count(guests: &mut [Guest; 2], event: impl FnOnce(&mut Guest) -> Result<()>) -> Result<String> {
    let [ours, dockers] = SERVICES.map(|(.., port)| {
        let target = Target::Address(at(&guests[0], port)?);
        Requests::start(guests[0].router(), target, REQUEST_TIMEOUT)
    });
    let (ours, dockers) = (ours?, dockers?);
    sleep(MARGIN);
    event(&mut guests[1])?;
    wait_for_tasks(guests)?;
    sleep(MARGIN);
    let (ours, dockers) = (ours.finish()?, dockers.finish()?);
    let shown = format!("ours: {ours}; Docker's: {dockers}");
    ensure!(ours.is_at_most(&dockers), "{shown}");
    Ok(shown)
}
