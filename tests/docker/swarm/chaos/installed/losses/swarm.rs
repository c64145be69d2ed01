//! A swarm with services, and the clients that count their losses in it.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Connections, IMAGE, Losses, Ns, Requests, Target};

use super::super::Chaos;
use crate::docker::swarm::bed::{DRIVER, has_ipvs, wait_slowly};

/// How long the clients send before an event, and after the swarm has recovered.
const MARGIN: Duration = Duration::from_secs(2);
/// How long Swarm may take to recover by itself.
const NUDGE_INTERVAL: Duration = Duration::from_secs(45);
/// The tasks' image, under a name that Swarm can't pull.
const TASK_IMAGE: &str = "localhost:0/lab";
/// Serves HTTP at port 80 after `$DELAY` seconds, and ten seconds after each end of that server. Port 7
/// serves the container's name and an echo.
const SERVER: &str = "/busybox nc -ll -p 7 -e /bin/sh -c '/busybox hostname; exec /busybox cat' & \
                      { [ -z \"$DELAY\" ] || /busybox sleep $DELAY; while :; do \
                      /busybox httpd -f -p 80 -h /etc & echo $! >/httpd.pid; wait; /busybox sleep 10; \
                      done; } & wait";

/// One of the swarms. The clients' node runs no servers, and no event touches it.
pub struct Swarm<'a, 'lab> {
    pub chaos: Chaos<'a, 'lab>,
    /// Whether it has our agents, or only Docker.
    pub is_ours: bool,
    /// The hosts that run servers.
    pub servers: Vec<usize>,
    setup: Setup,
    /// The namespace of the clients' container.
    pub client: Ns,
}

/// The clients' place and the programs' timing.
#[derive(Clone, Copy)]
pub struct Setup {
    /// The host with the clients.
    pub client_host: usize,
    /// How long a request may take.
    pub timeout: Duration,
    /// For how many seconds a server goes on after SIGTERM.
    pub grace: u32,
}

/// What the clients have lost in one event.
#[derive(Debug)]
pub struct Outcome {
    /// By name to the VIP, to the published port, and in our swarm on the encrypted network.
    pub requests: Vec<Losses>,
    /// The number of long-lived connections that have broken. Each task has one by each of the first two paths.
    pub broken: usize,
    /// The number of those tasks that have ended.
    pub ended: usize,
    /// False if Docker's driver has not reached all tasks again. Its losses then only show how long the test has waited.
    pub has_recovered: bool,
}

impl<'a, 'lab> Swarm<'a, 'lab> {
    /// Installs the agents if the swarm is ours, and deploys the services.
    pub fn deploy(
        chaos: Chaos<'a, 'lab>,
        is_ours: bool,
        servers: Vec<usize>,
        setup: Setup,
    ) -> Result<Self> {
        for docker in &chaos.bed.dockers {
            docker.docker(&format!("tag {IMAGE} {TASK_IMAGE}"))?;
        }
        let server = match setup.grace {
            0 => SERVER.to_owned(),
            seconds => format!("trap '/busybox sleep {seconds}' TERM; {SERVER}"),
        };
        let create = |name: &str, options: &str| {
            let line =
                format!("service create -d --no-resolve-image --init --name {name} {options}");
            let command = [TASK_IMAGE, "/bin/sh", "-c", &server];
            let started = chaos.bed.docker(1).start_docker(&line, &command)?;
            started.finish(super::super::TIMEOUT)?.ok()
        };
        // After an election, Swarm may briefly give a manager a worker's host name. A constraint on names would
        // then end that manager's tasks.
        let node = chaos.bed.node_id(setup.client_host)?;
        let global = format!("--mode global --constraint node.id!={node} --update-monitor 1s");
        let mut client = format!("--constraint node.id=={node} --network net");
        if is_ours {
            chaos.install()?;
            chaos.manage(&format!("network create -d {DRIVER} net"))?;
            chaos.manage(&format!(
                "network create -d {DRIVER} -o encrypted encrypted"
            ))?;
            create("safe", &format!("{global} --network encrypted"))?;
            client += " --network encrypted";
        } else {
            // Swarm would choose host1's subnet. Docker's driver doesn't reach a task that has its node's address.
            chaos.manage("network create -d overlay --subnet 10.99.0.0/24 net")?;
        }
        create(
            "web",
            &format!("{global} --network net -p 8080:80 -p 8007:7"),
        )?;
        create("client", &client)?;
        let swarm = Swarm {
            client: chaos.bed.enter(setup.client_host, "client")?,
            chaos,
            is_ours,
            servers,
            setup,
        };
        swarm.wait_until_whole().map(|()| swarm)
    }

    /// Counts the losses from the start of an event until the swarm has recovered. Only Docker's driver may fail to.
    pub fn count(&mut self, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<Outcome> {
        let (mut connections, mut requests) = (Vec::new(), Vec::new());
        for (ns, target) in self.paths(7).iter().take(2) {
            let mut open = || {
                connections.push(Connections::open(ns, target, self.servers.len())?);
                Ok(true)
            };
            if self.is_ours {
                open()?;
            } else {
                // After a partition, Docker's driver may lose tasks again although it had recovered.
                wait_slowly("Docker's driver reaches all tasks", open)?;
            }
        }
        for (ns, target) in self.paths(80) {
            requests.push(Requests::start(ns, target, self.setup.timeout)?);
        }
        let tasks = self.running_tasks()?;
        sleep(MARGIN);
        event(self)?;
        let has_recovered = match self.wait_until_whole() {
            Ok(()) => true,
            Err(error) if self.is_ours => return Err(error),
            Err(error) => {
                // The count of ended tasks is only valid if Swarm itself has recovered.
                self.check_nodes_and_tasks()?;
                println!("in Docker's swarm: {error:#}");
                false
            }
        };
        sleep(MARGIN);
        let requests = requests
            .into_iter()
            .map(Requests::finish)
            .collect::<Result<_>>()?;
        let broken = std::thread::scope(|scope| {
            let finish = |each: Connections| scope.spawn(|| each.finish());
            let threads = Vec::from_iter(connections.into_iter().map(finish));
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .sum()
        });
        let ended = tasks.difference(&self.running_tasks()?).count();
        Ok(Outcome {
            requests,
            broken,
            ended,
            has_recovered,
        })
    }

    /// The host with the clients.
    pub fn client_host(&self) -> usize {
        self.setup.client_host
    }

    fn running_tasks(&self) -> Result<BTreeSet<String>> {
        let listed = self
            .chaos
            .manage("service ps -q -f desired-state=running web")?;
        Ok(listed.lines().map(str::to_owned).collect())
    }

    /// The host of Swarm's leader. Commands for managers go to another host from now on, if there is one.
    pub fn leader(&mut self) -> Result<usize> {
        let listed = self
            .chaos
            .manage("node ls --format {{.Hostname}}={{.ManagerStatus}}")?;
        let with_status = |status| {
            let mut hosts = 1..=self.chaos.addresses.len();
            hosts.find(|host| listed.contains(&format!("{}={status}", self.chaos.name(*host))))
        };
        let leader = with_status("Leader").with_context(|| listed.clone())?;
        self.chaos.manager = with_status("Reachable").unwrap_or(leader);
        Ok(leader)
    }

    /// The id of the first process of a container.
    pub fn pid(&self, host: usize, container: &str) -> Result<String> {
        let pid = self
            .chaos
            .bed
            .docker(host)
            .inspect(container, ".State.Pid")?;
        ensure!(pid != "0", "{container} is not running");
        Ok(pid)
    }

    /// Sends a signal to a process, without Docker's knowledge.
    pub fn signal(&self, pid: &str, signal: rustix::process::Signal) -> Result<()> {
        let pid = rustix::process::Pid::from_raw(pid.parse()?).context("no process")?;
        Ok(rustix::process::kill_process(pid, signal)?)
    }

    /// Waits until each path leads to all tasks and nothing else, and all nodes and agents work.
    pub fn wait_until_whole(&self) -> Result<()> {
        let (nodes, timeout) = (self.servers.len() + 1, self.setup.timeout);
        let (tasks, mut nudged) = (self.servers.len(), Instant::now());
        wait_slowly("the swarm has recovered", || {
            if nudged.elapsed() > NUDGE_INTERVAL {
                nudged = Instant::now();
                self.nudge_nodes()?;
            }
            self.check_nodes_and_tasks()?;
            if self.is_ours {
                let listed = self.chaos.overlay(self.setup.client_host, "host ls")?;
                ensure!(listed.matches(" alive").count() == nodes, "{listed}");
            }
            for (ns, target) in self.paths(80) {
                let names = (0..10 * tasks).map(|turn| target.get(turn, timeout));
                let names = ns.within(|| names.collect::<Result<BTreeSet<_>>>())?;
                ensure!(names.len() == tasks, "{target:?} leads to {names:?}");
            }
            Ok(true)
        })
    }

    /// Checks that Swarm has all its nodes, and exactly the tasks that it wants.
    fn check_nodes_and_tasks(&self) -> Result<()> {
        let (tasks, nodes) = (self.servers.len(), self.servers.len() + 1);
        let listed = self.chaos.manage("node ls")?;
        ensure!(listed.matches(" Ready ").count() == nodes, "{listed}");
        ensure!(!listed.contains("Unreachable"), "{listed}");
        let listed = self
            .chaos
            .manage("service ls --format {{.Name}}={{.Replicas}}")?;
        ensure!(listed.contains(&format!("web={tasks}/{tasks}")), "{listed}");
        ensure!(
            !self.is_ours || listed.contains(&format!("overlay-dp={nodes}/{nodes}")),
            "{listed}"
        );
        self.check_no_replaced_task_runs()
    }

    /// A node that returns is ready before it ends the task that Swarm has replaced meanwhile. Until then,
    /// Swarm counts that task as a replica, and its connections still work.
    fn check_no_replaced_task_runs(&self) -> Result<()> {
        let wanted = self.running_tasks()?;
        for host in &self.servers {
            for name in self.chaos.bed.tasks(*host, "web")? {
                let is_wanted = wanted.iter().any(|task| name.contains(task));
                ensure!(is_wanted, "host{host} still runs the replaced task {name}");
            }
        }
        Ok(())
    }

    /// A new leader sometimes gives a returned node no task of a global service, until that node changes.
    fn nudge_nodes(&self) -> Result<()> {
        for name in self.servers.iter().map(|host| self.chaos.name(*host)) {
            for option in ["--label-add", "--label-rm"] {
                self.chaos
                    .manage(&format!("node update {option} nudge {name}"))?;
            }
        }
        Ok(())
    }

    /// The clients of a port of the tasks, in the order of [`Outcome::requests`].
    fn paths(&self, port: u16) -> Vec<(&Ns, Target)> {
        let by_name = |name: &str| (&self.client, Target::Name(name.to_owned(), port));
        if !self.is_ours && !has_ipvs() {
            // Docker changes this name's addresses together with the backends of its balancers.
            return vec![by_name("tasks.web"); 2];
        }
        let node = self.chaos.addresses[self.setup.client_host - 1];
        let published = (
            &self.chaos.bed.outside.ns,
            Target::Address((node, 8000 + port).into()),
        );
        let mut paths = vec![by_name("web"), published];
        paths.extend(self.is_ours.then(|| by_name("safe")));
        paths
    }
}
