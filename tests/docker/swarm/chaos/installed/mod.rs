//! Seeded accidents and disasters in a swarm whose agents are from `swarm install`.
//!
//! ```text
//!   outside ── router, with the registry ─┬─ host1: a manager
//!                                         └─ host2, host3: workers between the events
//! ```
//!
//! After each event, every node's port and each service's name lead to the tasks of all nodes, an operator's policy still holds, and
//! `verify` is clean. While a node can't serve, `verify` on the manager names it.

mod events;
mod losses;
mod machines;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Background, setting};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::docker::bridge::connects;
use crate::docker::swarm::bed::{Bed, DRIVER, SERVER, wait_slowly};
use crate::docker::swarm::install::{
    TIMEOUT, mirror_image, next_image, nothing_is_left, with_nodes,
};
use crate::docker::swarm::services::balances_at;

const HOSTS: [usize; 3] = [1, 2, 3];

struct Chaos<'a, 'lab> {
    bed: &'a mut Bed<'lab>,
    rng: StdRng,
    /// The installed image, and another one.
    images: [String; 2],
    addresses: Vec<Ipv4Addr>,
    /// The host on which commands for a manager run.
    manager: usize,
}

#[test]
#[ignore = "it takes a quarter of an hour: see docs/testing.md"]
fn the_installation_survives_what_swarm_survives() {
    let seed = setting("OVERLAY_DP_CHAOS_SEED").unwrap_or(1);
    with_nodes(3, |bed| {
        bed.init_swarm("--task-history-limit 2")?;
        bed.join_swarm("worker")?;
        let registry = bed.start_registry()?;
        mirror_image(bed)?;
        let images = [
            registry.image.clone(),
            next_image(bed, &registry.image, None)?,
        ];
        let mut chaos = Chaos::new(bed, images, seed);
        chaos.run().with_context(|| {
            let tasks = chaos
                .bed
                .docker(1)
                .docker("service ps --no-trunc overlay-dp web db");
            format!(
                "OVERLAY_DP_CHAOS_SEED={seed}\n{}",
                tasks.unwrap_or_default()
            )
        })
    });
}

impl<'a, 'lab> Chaos<'a, 'lab> {
    fn new(bed: &'a mut Bed<'lab>, images: [String; 2], seed: u64) -> Self {
        Chaos {
            rng: StdRng::seed_from_u64(seed),
            images,
            addresses: bed.lab.hosts().iter().map(|host| host.ip).collect(),
            manager: 1,
            bed,
        }
    }

    /// Lets each event happen once, and more until the time is up.
    fn run(&mut self) -> Result<()> {
        self.install()?;
        self.deploy()?;
        let (started, seconds) = (
            Instant::now(),
            setting("OVERLAY_DP_CHAOS_SECONDS").unwrap_or(0),
        );
        let mut all = events::ALL;
        for count in (0..)
            .take_while(|count| *count < events::ALL.len() || started.elapsed().as_secs() < seconds)
        {
            if count % all.len() == 0 {
                all.shuffle(&mut self.rng);
            }
            let (name, event) = all[count % all.len()];
            println!("{:4} s: {name}", started.elapsed().as_secs());
            event(self).and_then(|()| self.check()).context(name)?;
        }
        self.manage("service rm web db")?;
        wait_slowly("the tasks are gone", || {
            let listed = self.overlay(1, "container ls")?;
            Ok(!listed.contains("web.") && !listed.contains("db."))
        })?;
        self.start_command("uninstall")?.finish(TIMEOUT)?.ok()?;
        nothing_is_left(self.bed, 1)
    }

    fn deploy(&self) -> Result<()> {
        self.manage(&format!("network create -d {DRIVER} net"))?;
        self.bed.service(
            "db",
            "--network net --mode global --restart-delay 2s",
            &[],
            SERVER,
        )?;
        let server = format!("/busybox httpd -p 99 -h /etc; {SERVER}");
        self.bed.service(
            "web",
            "--network net --mode global --restart-delay 2s -p 8080:80 -p 8099:99",
            &[],
            &server,
        )?;
        balances_at(
            &self.bed.outside.ns,
            (self.addresses[0], 8099).into(),
            HOSTS.len(),
        )?;
        self.overlay(
            1,
            "policy add http --network net --to service:web --from any --port 80/tcp",
        )?;
        self.check()
    }

    fn check(&self) -> Result<()> {
        self.check_ports(&HOSTS)?;
        for host in HOSTS {
            wait_slowly("a task reaches all of the other service's by name", || {
                let requests = "for i in $(/busybox seq 30); do /busybox timeout 3 /busybox wget \
                                -qO- http://db/hostname || exit; done";
                let shell = format!("exec {} /bin/sh -c", self.bed.task(host, "web")?);
                let names = self
                    .bed
                    .docker(host)
                    .start_docker(&shell, &[requests])?
                    .finish(TIMEOUT)?
                    .ok()?;
                Ok(BTreeSet::from_iter(names.lines()).len() == HOSTS.len())
            })?;
            wait_slowly("verify is clean", || {
                self.overlay(host, "verify").map(|_| true)
            })?;
            wait_slowly("the agent has the installed image", || {
                let docker = self.bed.docker(host);
                Ok(docker.inspect("overlay-dp", ".Image")?
                    == docker.inspect(&self.images[0], ".Id")?)
            })?;
            ensure!(
                !connects(
                    &self.bed.outside.ns,
                    (self.addresses[host - 1], 8099).into()
                ),
                "the policy is lost"
            );
        }
        self.wait_for_managers(1)?;
        wait_slowly("our service is complete", || {
            Ok(self
                .manage("service ls -f name=overlay-dp")?
                .contains(" 3/3 "))
        })
    }

    /// Waits until the ports of these hosts lead to as many tasks, without a failed request.
    fn check_ports(&self, hosts: &[usize]) -> Result<()> {
        hosts.iter().try_for_each(|host| {
            balances_at(
                &self.bed.outside.ns,
                (self.addresses[host - 1], 8080).into(),
                hosts.len(),
            )
        })
    }

    fn wait_for_managers(&self, managers: usize) -> Result<()> {
        wait_slowly("the hosts follow the nodes", || {
            let listed = self.overlay(1, "host ls")?;
            ensure!(
                listed.lines().count() == 1 + HOSTS.len()
                    && listed.matches(" manager").count() == managers,
                "{listed}"
            );
            Ok(true)
        })
    }

    /// Waits until `verify` on the manager fails with a line that has all `words`, and returns that line.
    fn finding(&self, words: &[&str]) -> Result<String> {
        let mut found = String::new();
        wait_slowly(&format!("verify reports {words:?}"), || {
            let done = self
                .bed
                .docker(1)
                .docker_any("exec overlay-dp overlay-dp verify")?;
            let line = done
                .stdout
                .lines()
                .find(|line| words.iter().all(|word| line.contains(word)));
            found = line.with_context(|| done.stdout.clone())?.to_owned();
            Ok(done.ok().is_err())
        })?;
        Ok(found)
    }

    /// Types the command of Docker that a finding quotes.
    fn apply_remedy(&self, host: usize, finding: &str) -> Result<()> {
        let command = finding
            .split("'docker ")
            .nth(1)
            .and_then(|rest| rest.split('\'').next());
        let command = command.with_context(|| format!("no remedy in: {finding}"))?;
        self.bed
            .docker(host)
            .start_docker(command, &[])?
            .finish(TIMEOUT)?
            .ok()
            .map(drop)
    }

    fn install(&self) -> Result<()> {
        self.start_command(&format!("install --image {}", self.images[0]))?
            .finish(TIMEOUT)?
            .ok()
            .map(drop)
    }

    fn start_command(&self, command: &str) -> Result<Background> {
        let line = format!(
            "run --rm -q -v /run/docker.sock:/run/docker.sock {} swarm {command}",
            self.images[0]
        );
        self.bed.docker(self.manager).start_docker(&line, &[])
    }

    fn overlay(&self, host: usize, command: &str) -> Result<String> {
        self.bed
            .docker(host)
            .docker(&format!("exec overlay-dp overlay-dp {command}"))
    }

    /// Runs a command of Docker on the manager. Swarm refuses commands while it elects a leader.
    fn manage(&self, command: &str) -> Result<String> {
        let mut output = String::new();
        wait_slowly(command, || {
            output = self.bed.docker(self.manager).docker(command)?;
            Ok(true)
        })?;
        Ok(output)
    }

    fn name(&self, host: usize) -> String {
        self.bed.lab.host(host).ns.name().to_owned()
    }
}
