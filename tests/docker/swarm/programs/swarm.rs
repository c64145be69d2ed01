//! One of the two swarms, with the stack and its clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, NameServer};

use super::outcomes::{self, Outcome, Outcomes};
use crate::docker::swarm::bed::{Bed, DRIVER, EVENTUALLY, RESOLVER, wait_slowly};

/// The clients and proxies.
pub const FRONT: &str = include_str!("files/front.yml");
/// The servers.
pub const SERVERS: &str = include_str!("files/servers.yml");
/// The release that the nodes' labels keep from being placed.
pub const UNPLACEABLE: &str = "unplaceable";
/// The number of clients in `clients.mjs`.
const CLIENTS: usize = 11;
/// For how long the clients send before an event.
const MARGIN: Duration = Duration::from_secs(2);

/// A manager with the clients, and two workers. The single servers begin on the last one.
pub struct Swarm<'a, 'lab> {
    pub bed: &'a Bed<'lab>,
    driver: &'static str,
    /// The services' endpoint mode.
    mode: &'static str,
    /// The directory that the tasks mount.
    files: &'a Path,
    /// Without an upstream resolver, lookups of unknown names would wait for a timeout.
    _upstream: NameServer,
}

impl<'a, 'lab> Swarm<'a, 'lab> {
    /// Joins the bed's daemons, and deploys [`FRONT`].
    pub fn create(bed: &'a mut Bed<'lab>, driver: &'static str, files: &'a Path) -> Result<Self> {
        // The default pool would contain the hosts' addresses.
        let options = "--default-addr-pool 10.200.0.0/16 --task-history-limit 2";
        if driver == DRIVER {
            bed.start_swarm_with_driver(options)?;
        } else {
            bed.init_swarm(options)?;
            bed.join_swarm("worker")?;
        }
        let has_vips = driver == DRIVER || bed.has_dockers_vips()?;
        let swarm = Swarm {
            bed,
            driver,
            mode: if has_vips { "vip" } else { "dnsrr" },
            files,
            _upstream: NameServer::start(bed.lab.router(), RESOLVER)?,
        };
        println!("{driver} runs in the endpoint mode {}", swarm.mode);
        for (number, docker) in (1..).zip(&swarm.bed.dockers) {
            docker.docker(&format!("import {}/image.tar programs", files.display()))?;
            swarm.label_node(number, &format!("number={number}"))?;
            swarm.label_node(number, &format!("rejects={UNPLACEABLE}"))?;
        }
        swarm.label_node(3, "data=true")?;
        swarm.deploy(FRONT, "")?;
        wait_slowly("the clients and proxies run", || {
            let listed = swarm.manage("service ls --format {{.Name}}={{.Replicas}}")?;
            ensure!(!listed.contains("=0/"), "{listed}");
            Ok(true)
        })?;
        Ok(swarm)
    }

    /// Runs `docker …` on the manager.
    pub fn manage(&self, line: &str) -> Result<String> {
        self.bed.docker(1).docker(line)
    }

    /// Gives a node a label.
    pub fn label_node(&self, number: usize, label: &str) -> Result<()> {
        let node = self.bed.node_id(number)?;
        self.manage(&format!("node update --label-add {label} {node}"))
            .map(drop)
    }

    /// Deploys [`FRONT`], or a release of [`SERVERS`]. Returns at once.
    pub fn deploy(&self, file: &str, release: &str) -> Result<()> {
        let socket = Dockerd::dir(self.bed.lab, 1).join("docker.sock");
        let text = file
            .replace("@FILES@", &self.files.to_string_lossy())
            .replace("@SOCKET@", &socket.to_string_lossy())
            .replace("@DRIVER@", self.driver)
            .replace("@MODE@", self.mode)
            .replace("@RELEASE@", release);
        let path = self.files.join("stack.yml");
        fs::write(&path, text)?;
        let deploy = format!(
            "stack deploy --detach --resolve-image never -c {} app",
            path.display()
        );
        // It fails if Swarm changes a service at the same time, as by pausing its update.
        wait_slowly("the stack is deployed", || {
            self.manage(&deploy).map(|_| true)
        })
    }

    /// Waits until these hosts run `count` healthy tasks of a release, and none of another.
    pub fn wait_for_release(&self, release: &str, hosts: &[usize], count: usize) -> Result<()> {
        wait_slowly(&format!("release {release} runs"), || {
            let mut tasks = Vec::new();
            for host in hosts {
                let list = "ps -f label=release --format {{.Names}},{{.Status}},{{.Labels}},";
                tasks.extend(
                    self.bed
                        .docker(*host)
                        .docker(list)?
                        .lines()
                        .map(str::to_owned),
                );
            }
            let label = format!("release={release},");
            let is_ready = |task: &String| task.contains(&label) && !task.contains("starting");
            ensure!(
                tasks.len() == count && tasks.iter().all(is_ready),
                "{tasks:#?}"
            );
            Ok(true)
        })
    }

    /// Runs a command in the clients' container.
    pub fn in_client(&self, command: &str) -> Result<String> {
        self.manage(&format!(
            "exec {} {command}",
            self.bed.task(1, "app_client")?
        ))
    }

    /// Returns what the clients see during an event.
    pub fn observe(&self, event: impl FnOnce(&Self) -> Result<()>) -> Result<Outcomes> {
        let end = self.files.join("end");
        fs::write(self.log(), "")?;
        let client = self.bed.task(1, "app_client")?;
        let line = format!("exec {client} node /files/clients.mjs /files/log /files/end");
        let clients = self.bed.docker(1).start_docker(&line, &[])?;
        wait_slowly("the clients send", || Ok(!self.outcomes()?.is_empty()))?;
        sleep(MARGIN);
        let result = event(self);
        fs::write(&end, "")?;
        clients.finish(EVENTUALLY)?.ok()?;
        fs::remove_file(end)?;
        result.and_then(|()| self.outcomes())
    }

    /// Waits until the last requests of all clients have succeeded.
    pub fn wait_until_served(&self) -> Result<()> {
        wait_slowly("all clients are served", || {
            let all = self.outcomes()?;
            ensure!(
                all.len() == CLIENTS && all.values().all(Outcome::is_served),
                "{all:#?}"
            );
            Ok(true)
        })
    }

    fn outcomes(&self) -> Result<Outcomes> {
        outcomes::parse(&fs::read_to_string(self.log())?)
    }

    fn log(&self) -> PathBuf {
        self.files.join("log")
    }
}
