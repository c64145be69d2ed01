//! The swarm that all rounds share, and what an operator does there with Docker's own commands.

use std::cell::Cell;
use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Background, Dockerd, IMAGE, Registry};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use super::command::CONTAINER;
use super::observe::{Api, Snapshot, text};
use super::stack::{Environment, LIFETIME, PlainKind, Service, Stack, Volume};
use crate::docker::swarm::bed::{Bed, EVENTUALLY, RESOLVER, wait_slowly};
use crate::docker::swarm::install::TIMEOUT;

/// The only service of the stack that never moves.
pub const BYSTANDER: &str = "bystander_app";
/// The longest time after which a leader without a quorum steps down.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(22);

/// A swarm with agents from `swarm install`.
pub struct Swarm<'a> {
    pub environment: Environment,
    bed: &'a Bed<'a>,
    daemons: Vec<Api>,
    registry: Registry,
    /// The number of registry tokens so far.
    tokens: Cell<u32>,
    _runs: TempDir,
}

impl<'a> Swarm<'a> {
    /// Forms the swarm, and starts the agents and the bystander.
    pub fn install(bed: &'a Bed<'a>) -> Result<Self> {
        // The hosts are in Swarm's default pool, and Docker's driver can't reach a task that has its node's address.
        // With this heartbeat, a node that is frozen for an election doesn't count as down.
        bed.init_swarm("--default-addr-pool 10.200.0.0/16 --dispatcher-heartbeat 30s")?;
        bed.join_swarm("manager")?;
        let daemons: Vec<_> = (1..=bed.dockers.len())
            .map(|number| Api(Dockerd::dir(bed.lab, number).join("docker.sock")))
            .collect();
        let runs = tempfile::tempdir_in("/tmp")?;
        let swarm = Self {
            environment: Environment {
                image: format!("{RESOLVER}:5000/task"),
                runs: runs.path().to_owned(),
                hostnames: bed
                    .lab
                    .hosts()
                    .iter()
                    .map(|host| host.ns.name().to_owned())
                    .collect(),
                memory: daemons[0].get("/info")?["MemTotal"]
                    .as_u64()
                    .context("no memory size")?,
            },
            bed,
            daemons,
            registry: bed.start_registry()?,
            tokens: Cell::new(0),
            _runs: runs,
        };
        swarm.push_images()?;
        let install = format!("install --image {}", swarm.registry.image);
        swarm.start_command(&install)?.finish(TIMEOUT)?.ok()?;
        bed.wait_for_driver()?;
        swarm.create(&[Stack {
            name: "bystander".to_owned(),
            services: vec![Service {
                name: BYSTANDER.to_owned(),
                restart_condition: "any",
                ..Service::default()
            }],
            ..Stack::default()
        }])?;
        Ok(swarm)
    }

    /// The manager's API.
    pub fn manager(&self) -> &Api {
        &self.daemons[0]
    }

    /// Runs `docker …` on the manager.
    pub fn docker(&self, line: &str) -> Result<String> {
        self.bed
            .docker(1)
            .start_docker(line, &[])?
            .finish(EVENTUALLY)?
            .ok()
    }

    /// Starts `overlay-dp swarm …` in a container on the manager.
    pub fn start_command(&self, arguments: &str) -> Result<Background> {
        self.remove_container(1, CONTAINER)?;
        let line = format!(
            "run -q --name {CONTAINER} --network none -v /run/docker.sock:/run/docker.sock {} \
             swarm {arguments}",
            self.registry.image
        );
        self.bed.docker(1).start_docker(&line, &[])
    }

    /// Brings new stacks into the state from which they move.
    pub fn create(&self, stacks: &[Stack]) -> Result<Snapshot> {
        let services = || stacks.iter().flat_map(|stack| &stack.services);
        for service in services().filter(|service| service.volume == Volume::Bind) {
            for number in 1..=self.daemons.len() {
                let var_lib = Dockerd::dir(self.bed.lab, number).join("var-lib");
                fs::create_dir(var_lib.join(&service.name))?;
            }
        }
        stacks.iter().try_for_each(|stack| self.deploy(stack))?;
        self.wait_for_runs(stacks, |_| 1)?;
        self.settle(stacks)?;
        // Docker deletes a node's unused copy of a network when it removes a task, even while a container is joining.
        stacks
            .iter()
            .try_for_each(|stack| self.create_plain_container(stack))?;
        for service in services().filter(|service| service.lacks_first_slot) {
            self.remove_first_slot(&service.name)?;
        }
        for stack in stacks {
            if stack.is_deployed_twice {
                self.deploy(stack)?;
            }
        }
        // With a new token, Swarm runs finished tasks again.
        self.wait_for_runs(stacks, |stack| {
            1 + usize::from(stack.is_deployed_twice && stack.has_token)
        })?;
        self.settle(stacks)
    }

    /// Deploys a stack, with a new token if it has one. The registry accepts any token.
    pub fn deploy(&self, stack: &Stack) -> Result<()> {
        let dir = Dockerd::dir(self.bed.lab, 1);
        let file = dir.join("stack.yml");
        fs::write(&file, stack.file(&self.environment))?;
        let mut line = format!("stack deploy -d -c {} {}", file.display(), stack.name);
        if stack.has_token {
            let token = self.tokens.replace(self.tokens.get() + 1);
            let login = json!({"username": "pipeline", "password": format!("job{token}")});
            let config = json!({"auths": {format!("{RESOLVER}:5000"): login}});
            fs::create_dir_all(dir.join("client"))?;
            fs::write(dir.join("client/config.json"), config.to_string())?;
            line += " --with-registry-auth";
        }
        self.docker(&line).map(drop)
    }

    /// See [`force_election`].
    pub fn force_election(&self) -> Result<()> {
        force_election(self.bed)
    }

    /// Waits until all servers run and nothing is being updated. Returns that state.
    pub fn settle(&self, stacks: &[Stack]) -> Result<Snapshot> {
        let mut settled = Snapshot::default();
        wait_slowly("the stacks run", || {
            let snapshot = Snapshot::of_tasks(self.manager())?;
            for service in stacks.iter().flat_map(|stack| &stack.services) {
                let count = if service.is_one_shot {
                    0
                } else {
                    self.replicas(service)
                };
                let name = &service.name;
                ensure!(
                    snapshot.is_stable(name, count),
                    "{name} isn't stable with {count} tasks"
                );
            }
            settled = snapshot.complete(&self.daemons, &self.environment.runs)?;
            let servers = stacks.iter().flat_map(Stack::servers);
            let mut tasks = servers.flat_map(|server| settled.slots(&server.name).into_values());
            Ok(tasks.all(|task| settled.has_log(task)))
        })?;
        Ok(settled)
    }

    /// Waits until a task reaches its stack's servers and running plain container by their names.
    pub fn wait_for_traffic(&self, stack: &Stack, snapshot: &Snapshot) -> Result<()> {
        // Docker's VIPs need IPVS.
        let servers = stack
            .servers()
            .map(|server| format!("tasks.{}", server.name));
        let plain = stack.plain.iter().map(|plain| plain.name.clone());
        let plain = plain.filter(|name| snapshot.container(name)["State"]["Running"] == true);
        let pings: Vec<_> = servers
            .chain(plain)
            .map(|name| format!("/busybox ping -4 -c1 -W1 {name}"))
            .collect();
        let (docker, client) = self.first_container(snapshot, &stack.services[0].name)?;
        wait_slowly("the containers reach each other", || {
            let exec = format!("exec {client} /bin/sh -c");
            docker
                .start_docker(&exec, &[&pings.join(" && ")])?
                .finish(EVENTUALLY)?
                .ok()?;
            Ok(true)
        })
    }

    /// Removes stacks, and what a failed command has left that would disturb the next round.
    pub fn remove(&self, stacks: &[Stack]) -> Result<()> {
        let manager = self.manager();
        self.remove_container(1, CONTAINER)?;
        for plain in stacks.iter().filter_map(|stack| stack.plain.as_ref()) {
            self.remove_container(plain.host, &plain.name)?;
        }
        for service in manager.list("/services")? {
            let name = text(&service["Spec"]["Name"]);
            if ![BYSTANDER, "overlay-dp"].contains(&name) {
                manager.request("DELETE", &format!("/services/{name}"))?;
            }
        }
        for daemon in &self.daemons {
            wait_slowly("the stacks' containers have ended", || {
                let running = daemon.list("/containers/json")?;
                Ok(!running
                    .iter()
                    .any(|listed| text(&listed["Names"][0]).starts_with("/seed")))
            })?;
        }
        for network in manager.networks()? {
            if !["ingress", "bystander_default"].contains(&text(&network["Name"])) {
                // A network that is still in use does no harm, and the next round tries again.
                let _ = manager.request("DELETE", &format!("/networks/{}", text(&network["Id"])));
            }
        }
        Ok(())
    }

    fn push_images(&self) -> Result<()> {
        let image = &self.environment.image;
        self.docker(&format!("tag {IMAGE} {image}"))?;
        self.docker(&format!("create --name template -v /data {IMAGE} /bin/sh"))?;
        self.docker(&format!("commit template {image}:volume"))?;
        self.docker("rm -v template")?;
        self.docker(&format!("push --all-tags {image}")).map(drop)
    }

    fn replicas(&self, service: &Service) -> usize {
        service.replicas.unwrap_or(self.daemons.len())
    }

    fn wait_for_runs(&self, stacks: &[Stack], runs: impl Fn(&Stack) -> usize) -> Result<()> {
        for stack in stacks {
            for service in stack.services.iter().filter(|service| service.is_one_shot) {
                wait_slowly(&format!("{} has run", service.name), || {
                    let file = fs::read_to_string(self.environment.runs.join(&service.name))?;
                    Ok(file.lines().count() >= runs(stack) * self.replicas(service))
                })?;
            }
        }
        Ok(())
    }

    /// When Swarm scales down, it prefers to remove a slot that isn't running.
    fn remove_first_slot(&self, service: &str) -> Result<()> {
        let wait_for_tasks = |count| {
            wait_slowly(&format!("{service} runs {count} tasks"), || {
                let snapshot = Snapshot::of_tasks(self.manager())?;
                Ok(snapshot.slots(service).len() == count)
            })
        };
        self.docker(&format!("service scale -d {service}=2"))?;
        wait_for_tasks(2)?;
        let (docker, first) =
            self.first_container(&Snapshot::of_tasks(self.manager())?, service)?;
        docker.docker(&format!("kill {first}"))?;
        wait_for_tasks(1)?;
        self.docker(&format!("service scale -d {service}=1"))
            .map(drop)
    }

    /// The daemon and the id of the container in a service's first running slot.
    pub fn first_container(
        &self,
        snapshot: &Snapshot,
        service: &str,
    ) -> Result<(&Dockerd, String)> {
        let (_, task) = snapshot.slots(service).pop_first().context("no task")?;
        let node = self
            .manager()
            .get(&format!("/nodes/{}", text(&task["NodeID"])))?;
        let hostname = text(&node["Description"]["Hostname"]);
        let docker = self
            .bed
            .dockers
            .iter()
            .find(|docker| docker.host().ns.name() == hostname);
        let id = text(&task["Status"]["ContainerStatus"]["ContainerID"]);
        Ok((docker.context("unknown node")?, id.to_owned()))
    }

    fn create_plain_container(&self, stack: &Stack) -> Result<()> {
        let Some(plain) = &stack.plain else {
            return Ok(());
        };
        let (docker, name) = (self.bed.docker(plain.host), &plain.name);
        let run = |options: &str| {
            docker.docker(&format!(
                "run -d --init --name {name} --restart unless-stopped --network {}_default \
                 {options} {IMAGE} /busybox sleep {LIFETIME}",
                stack.name
            ))
        };
        match plain.kind {
            PlainKind::Running => run("").map(drop),
            PlainKind::RunningAtFixedAddress => {
                let prefix = stack.prefix.as_ref().context("no subnet")?;
                run(&format!("--ip {prefix}.200")).map(drop)
            }
            PlainKind::Stopped => {
                run("")?;
                docker.docker(&format!("stop {name}")).map(drop)
            }
            PlainKind::NeverStarted => {
                let listener = docker
                    .host()
                    .ns
                    .within(|| Ok(TcpListener::bind("0.0.0.0:0")?))?;
                let port = listener.local_addr()?.port();
                ensure!(run(&format!("-p {port}:80")).is_err(), "{name} has started");
                Ok(())
            }
        }
    }

    fn remove_container(&self, host: usize, name: &str) -> Result<()> {
        let path = format!("/containers/{name}?force=1");
        self.daemons[host - 1].request("DELETE", &path).map(drop)
    }
}

/// Freezes all managers but the first until the leader has stepped down, and waits for the next one.
pub fn force_election(bed: &Bed) -> Result<()> {
    let signal = |signal| {
        (2..=bed.dockers.len()).try_for_each(|number| {
            let socket = Dockerd::dir(bed.lab, number).join("docker.sock");
            let peer = socket_peercred(UnixStream::connect(socket)?)?;
            anyhow::Ok(kill_process(peer.pid, signal)?)
        })
    };
    let frozen = signal(Signal::STOP);
    std::thread::sleep(ELECTION_TIMEOUT);
    signal(Signal::CONT).and(frozen)?;
    let thawed = Instant::now();
    wait_slowly("Swarm has a leader", || {
        let listed = bed.docker(1).start_docker("node ls", &[])?;
        listed.finish(EVENTUALLY)?.ok().map(|_| true)
    })?;
    println!("the election took {} s", thawed.elapsed().as_secs());
    Ok(())
}
