//! The ordinary events. Each returns when the operator has nothing more to do.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use rustix::process::Signal;

use super::super::TIMEOUT;
use super::swarm::Swarm;
use crate::docker::swarm::bed::wait_slowly;
use crate::docker::swarm::install::join;

/// How long Docker or a machine stays off. Swarm notices that after about 15 seconds.
const DOWNTIME: Duration = Duration::from_secs(20);

/// What our clients may lose.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// No request: the event is planned.
    NoLoss,
    /// No connect, and no more requests than with Docker's driver.
    AsDocker,
    /// The same at the published port. The clients' own agent encrypts, and it answers their lookups until
    /// Docker's resolver takes over.
    AsDockerAfterTakeover,
    /// No connect, and no more requests than with Docker's driver or through a proxy that retries.
    AsProxy,
}

/// An event on one host.
#[derive(Clone, Copy)]
pub struct Event {
    pub name: &'static str,
    pub goal: Goal,
    pub run: fn(&mut Swarm, usize) -> Result<()>,
}

const fn event(name: &'static str, goal: Goal, run: fn(&mut Swarm, usize) -> Result<()>) -> Event {
    Event { name, goal, run }
}

/// The host is not a node yet.
pub const JOIN: Event = event("a node joins", Goal::NoLoss, |swarm, host| {
    swarm.servers.push(host);
    join(swarm.chaos.bed, host, "worker")
});

/// These concern all nodes.
pub const EVERYWHERE: [Event; 2] = [
    event("a rolling update", Goal::NoLoss, |swarm, _| {
        update(swarm, "--force", "web")
    }),
    event("the agents are upgraded", Goal::NoLoss, |swarm, host| {
        upgrade(swarm, host, false)
    }),
];

/// These leave a server or an agent out of action, without Docker's knowledge.
pub const UNNOTICED: [Event; 3] = [
    event(
        "a slow start without a health check",
        Goal::AsProxy,
        |swarm, _| {
            for service in services(swarm) {
                update(swarm, "--env-add DELAY=4", service)?;
                update(swarm, "--env-rm DELAY", service)?;
            }
            Ok(())
        },
    ),
    event(
        "a server closes its listener",
        Goal::AsDocker,
        close_listener,
    ),
    event(
        "the clients' agent is frozen, and a task ends",
        Goal::AsDockerAfterTakeover,
        |swarm, host| lose_agent_of(swarm, (swarm.client_host(), Some(Signal::STOP)), Some(host)),
    ),
];

/// These happen to a worker, and to the leader.
pub const ON_A_NODE: [Event; 17] = [
    event("Docker stops", Goal::NoLoss, |swarm, host| {
        restart_docker(swarm, host, Signal::TERM, DOWNTIME)
    }),
    event("Docker restarts", Goal::NoLoss, |swarm, host| {
        restart_docker(swarm, host, Signal::TERM, Duration::ZERO)
    }),
    // The delay is that of Docker's systemd unit.
    event("Docker is killed", Goal::AsDocker, |swarm, host| {
        restart_docker(swarm, host, Signal::KILL, Duration::from_secs(2))
    }),
    event("a reboot without a drain", Goal::NoLoss, |swarm, host| {
        swarm.chaos.bed.dockers[host - 1].end(Signal::TERM)?;
        cut_power(swarm, host, DOWNTIME / 2)
    }),
    event("a drain", Goal::NoLoss, drain),
    event("a power cut", Goal::AsDocker, |swarm, host| {
        cut_power(swarm, host, DOWNTIME)
    }),
    event("a link is down for 3 s", Goal::AsDocker, cut_link_briefly),
    event("a promotion and a demotion", Goal::NoLoss, change_role),
    event("a task crashes", Goal::AsDocker, |swarm, host| {
        kill(swarm, &task_pids(swarm, host)?)
    }),
    event(
        "the agent is upgraded, and a task ends",
        Goal::AsDocker,
        |swarm, host| upgrade(swarm, host, true),
    ),
    event("the agent is killed", Goal::AsDocker, |swarm, host| {
        lose_agent(swarm, host, Some(Signal::KILL), false)
    }),
    event(
        "the agent is killed, and a task ends",
        Goal::AsDocker,
        |swarm, host| lose_agent(swarm, host, Some(Signal::KILL), true),
    ),
    event("the agent is removed", Goal::AsDocker, |swarm, host| {
        lose_agent(swarm, host, None, false)
    }),
    event(
        "the agent is removed, and a task ends",
        Goal::AsDocker,
        |swarm, host| lose_agent(swarm, host, None, true),
    ),
    event("the agent is frozen", Goal::AsDocker, |swarm, host| {
        lose_agent(swarm, host, Some(Signal::STOP), false)
    }),
    event(
        "the agent is frozen, and a task ends",
        Goal::AsDocker,
        |swarm, host| lose_agent(swarm, host, Some(Signal::STOP), true),
    ),
    // This is the last one, because Docker's own swarm doesn't always recover from it on its leader.
    event("a link is down for 30 s", Goal::AsDocker, lose_node),
];

/// The services that have clients.
fn services(swarm: &Swarm) -> impl Iterator<Item = &'static str> + use<> {
    ["web"].into_iter().chain(swarm.is_ours.then_some("safe"))
}

/// The host's task of each of them.
fn task_pids(swarm: &Swarm, host: usize) -> Result<Vec<String>> {
    services(swarm)
        .map(|service| swarm.pid(host, &swarm.chaos.bed.task(host, service)?))
        .collect()
}

fn update(swarm: &Swarm, options: &str, service: &str) -> Result<()> {
    let docker = swarm.chaos.bed.docker(swarm.chaos.manager);
    let line = format!("service update -q --no-resolve-image {options} {service}");
    docker
        .start_docker(&line, &[])?
        .finish(TIMEOUT)?
        .ok()
        .map(drop)
}

/// Ends the HTTP servers of the host's tasks, which start them again after ten seconds.
fn close_listener(swarm: &mut Swarm, host: usize) -> Result<()> {
    for service in services(swarm) {
        let line = format!("exec {} /bin/sh -c", swarm.chaos.bed.task(host, service)?);
        let script = ["read pid </httpd.pid; kill $pid"];
        let docker = swarm.chaos.bed.docker(host);
        docker.start_docker(&line, &script)?.finish(TIMEOUT)?.ok()?;
    }
    Ok(())
}

fn kill(swarm: &Swarm, pids: &[String]) -> Result<()> {
    pids.iter()
        .try_for_each(|pid| swarm.signal(pid, Signal::KILL))
}

fn restart_docker(swarm: &mut Swarm, host: usize, signal: Signal, pause: Duration) -> Result<()> {
    let docker = &mut swarm.chaos.bed.dockers[host - 1];
    docker.end(signal)?;
    sleep(pause);
    docker.resume()
}

fn cut_power(swarm: &mut Swarm, host: usize, pause: Duration) -> Result<()> {
    swarm.chaos.power_off(host)?;
    sleep(pause);
    swarm.chaos.boot(host)
}

fn cut_link_briefly(swarm: &mut Swarm, host: usize) -> Result<()> {
    swarm.chaos.bed.lab.unplug(host)?;
    sleep(Duration::from_secs(3));
    swarm.chaos.bed.lab.plug(host)
}

/// Cuts a link for 30 seconds, and in any case until Swarm has marked the node as down.
///
/// A worker is down after 15 seconds. A leader is only down 30 seconds after the election. Whether it is back
/// by then depends on the backoff of the managers' TCP connections, which each ICMP error from the router reduces
/// (RFC 6069). The router limits these errors, and our agents' packets to the lost host use most of them up. So with a
/// fixed time, Swarm would replace a task in one swarm only, and the drivers' losses couldn't be compared.
fn lose_node(swarm: &mut Swarm, host: usize) -> Result<()> {
    let chaos = &swarm.chaos;
    let node = chaos.bed.node_id(host)?;
    chaos.bed.lab.unplug(host)?;
    sleep(Duration::from_secs(30));
    wait_slowly("Swarm has marked the node as down", || {
        Ok(chaos.manage(&format!("node inspect -f {{{{.Status.State}}}} {node}"))? == "down")
    })?;
    chaos.bed.lab.plug(host)
}

fn drain(swarm: &mut Swarm, host: usize) -> Result<()> {
    let (chaos, name) = (&swarm.chaos, swarm.chaos.name(host));
    chaos.manage(&format!("node update --availability drain {name}"))?;
    wait_slowly("the task has stopped", || {
        Ok(chaos.bed.tasks(host, "web")?.is_empty())
    })?;
    chaos
        .manage(&format!("node update --availability active {name}"))
        .map(drop)
}

/// Gives a node the other role, and then its own again.
fn change_role(swarm: &mut Swarm, host: usize) -> Result<()> {
    let (chaos, name) = (&swarm.chaos, swarm.chaos.name(host));
    let is_manager = || {
        anyhow::Ok(
            chaos
                .bed
                .docker(host)
                .docker("info -f {{.Swarm.ControlAvailable}}")?
                == "true",
        )
    };
    let was_manager = is_manager()?;
    for wanted in [!was_manager, was_manager] {
        let command = if wanted { "promote" } else { "demote" };
        chaos.manage(&format!("node {command} {name}"))?;
        wait_slowly(command, || {
            let has_followed = !swarm.is_ours || {
                let listed = chaos.overlay(chaos.manager, "host ls")?;
                let line = listed.lines().find(|line| line.contains(&name));
                line.is_some_and(|line| line.contains(" manager") == wanted)
            };
            Ok(has_followed && is_manager()? == wanted)
        })?;
    }
    Ok(())
}

/// The tasks end when their host's agent is being replaced.
fn upgrade(swarm: &mut Swarm, host: usize, ends_task: bool) -> Result<()> {
    let tasks = task_pids(swarm, host)?;
    let mut command = None;
    if swarm.is_ours {
        let agent = format!("/proc/{}", swarm.pid(host, "overlay-dp")?);
        swarm.chaos.images.reverse();
        let install = format!("install --image {}", swarm.chaos.images[0]);
        command = Some(swarm.chaos.start_command(&install)?);
        overlay_lab::wait_until("the old agent has ended", TIMEOUT, || {
            !std::path::Path::new(&agent).exists()
        })?;
    }
    if ends_task {
        kill(swarm, &tasks)?;
    }
    command.map_or(Ok(()), |command| command.finish(TIMEOUT)?.ok().map(drop))
}

/// Sends the agent a signal, or without one removes its container.
fn lose_agent(swarm: &Swarm, host: usize, signal: Option<Signal>, ends_task: bool) -> Result<()> {
    lose_agent_of(swarm, (host, signal), ends_task.then_some(host))
}

/// The same, while the tasks of any host end.
fn lose_agent_of(
    swarm: &Swarm,
    (host, signal): (usize, Option<Signal>),
    tasks_host: Option<usize>,
) -> Result<()> {
    let tasks = tasks_host.map(|host| task_pids(swarm, host)).transpose()?;
    let agent = swarm
        .is_ours
        .then(|| swarm.pid(host, "overlay-dp"))
        .transpose()?;
    match (&agent, signal) {
        (Some(agent), Some(signal)) => swarm.signal(agent, signal)?,
        (Some(_), None) => drop(swarm.chaos.bed.docker(host).docker("rm -f overlay-dp")?),
        (None, _) => {}
    }
    kill(swarm, &tasks.unwrap_or_default())?;
    wait_slowly("another agent runs", || {
        Ok(agent.is_none() || Some(swarm.pid(host, "overlay-dp")?) != agent)
    })
}
