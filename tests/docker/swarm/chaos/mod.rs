//! Seeded operations on a real swarm, while every container sends traffic that its policies deny.
//!
//! ```text
//!   outside ── router ─┬─ host1, the manager     stacks s0 and s1: web ── inner ── db
//!                      └─ host2, a worker                           └──── outer ── open
//! ```
//!
//! After each step, every service answers by name and by port, and no denied packet has arrived.
//! `OVERLAY_DP_CHAOS_SEED` chooses other steps, and `OVERLAY_DP_CHAOS_SECONDS` adds more. Odd seeds run
//! today's Docker, and even ones this machine's.

mod installed;
mod sentry;
mod stack;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Debian, IMAGE, NameServer, setting};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::bed::{Bed, DRIVER, EVENTUALLY, RESOLVER, wait_slowly, with_hosts};
use crate::BIN;
use crate::docker::bed::DRIVERS;
use sentry::Sentry;
use stack::Stack;

#[derive(Clone, Copy, Debug)]
enum Step {
    Update,
    RollBack,
    Scale,
    Redeploy,
    Drain,
    RestartDocker,
    /// An agent is killed during an update.
    RestartAgent,
}

struct Chaos<'a, 'lab> {
    bed: &'a mut Bed<'lab>,
    rng: StdRng,
    sentry: Sentry,
    stacks: [Stack; 2],
}

#[test]
fn services_answer_and_policies_hold_through_redeployments() {
    let seed = setting("OVERLAY_DP_CHAOS_SEED").unwrap_or(1);
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_hosts(BIN, 2, (seed % 2 == 1).then_some(&debian), |bed| {
        let resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
        let result = Chaos::start(bed, seed).and_then(Chaos::run);
        result.with_context(|| {
            let tasks = bed
                .docker(1)
                .docker("service ps --no-trunc open s0_web s0_db s1_web s1_db");
            format!(
                "OVERLAY_DP_CHAOS_SEED={seed}\n{}",
                tasks.unwrap_or_default()
            )
        })?;
        let leaked = resolver
            .asked()
            .into_iter()
            .find(|name| name.starts_with("tasks.s"));
        ensure!(
            leaked.is_none(),
            "the outside resolver was asked for {leaked:?}"
        );
        Ok(())
    });
}

impl<'a, 'lab> Chaos<'a, 'lab> {
    fn start(bed: &'a mut Bed<'lab>, seed: u64) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        bed.start_swarm_with_driver("--task-history-limit 2")?;
        let sentry = Sentry::start(bed)?;
        bed.docker(1)
            .docker(&format!("network create -d {DRIVER} outer"))?;
        let options = format!(
            "--network outer --mode global -p 8000:80 {}",
            sentry.mount()
        );
        bed.service(
            "open",
            &options,
            &[],
            "exec /bin/sh /probes/run open 80 open",
        )?;
        start_plain_containers(bed, &sentry)?;
        let stacks = [0, 1].map(|number| Stack::random(number, &mut rng));
        stacks
            .iter()
            .try_for_each(|stack| stack.deploy(bed, &sentry))?;
        Ok(Chaos {
            bed,
            rng,
            sentry,
            stacks,
        })
    }

    /// Takes each kind of step once, and again until the time is up.
    fn run(mut self) -> Result<()> {
        use Step::{Drain, Redeploy, RestartAgent, RestartDocker, RollBack, Scale, Update};
        let (started, seconds) = (
            Instant::now(),
            setting("OVERLAY_DP_CHAOS_SECONDS").unwrap_or(0),
        );
        let mut steps = [
            Update,
            RollBack,
            Scale,
            Redeploy,
            Drain,
            RestartDocker,
            RestartAgent,
        ];
        self.check()?;
        loop {
            steps.shuffle(&mut self.rng);
            for step in steps {
                let (stack, host) = (self.rng.random_range(0..2), self.rng.random_range(1..=2));
                println!(
                    "{:4} s: {step:?}, with s{stack} and host{host}",
                    started.elapsed().as_secs()
                );
                self.take(step, stack, host)?;
                self.check()?;
            }
            if started.elapsed().as_secs() >= seconds {
                return self.remove_all();
            }
        }
    }

    fn take(&mut self, step: Step, number: usize, host: usize) -> Result<()> {
        let Chaos {
            bed,
            rng,
            sentry,
            stacks,
        } = self;
        let (stack, next) = (&mut stacks[number], Stack::random(number, rng));
        match step {
            Step::Update | Step::RestartAgent | Step::Redeploy => {
                if matches!(step, Step::Redeploy) {
                    stack.remove(bed)?;
                }
                *stack = next;
                stack.deploy(bed, sentry)?;
                if matches!(step, Step::RestartAgent) {
                    std::thread::sleep(std::time::Duration::from_millis(rng.random_range(0..4000)));
                    bed.kill_agent(host);
                    bed.start_agent(host, "")?;
                }
            }
            Step::RollBack => {
                next.deploy(bed, sentry)?;
                next.check(bed)?;
                stack.roll_back(bed)?;
            }
            Step::Scale => stack.scale(bed)?,
            Step::Drain => {
                let update = format!(
                    "node update {} --availability",
                    bed.lab.host(host).ns.name()
                );
                bed.docker(1).docker(&format!("{update} drain"))?;
                wait_slowly("the node is drained", || {
                    Ok(bed.tasks(host, "open")?.is_empty())
                })?;
                stacks.iter().try_for_each(|stack| stack.check(bed))?;
                bed.docker(1).docker(&format!("{update} active"))?;
            }
            Step::RestartDocker => {
                bed.dockers[host - 1].stop();
                bed.dockers[host - 1] = bed.start_docker(host)?;
                bed.dockers[host - 1].wait()?;
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        for host in [1, 2] {
            self.bed.task(host, "open")?;
            let ping = format!("exec plain ping -c 1 -W 1 {}", Sentry::allowed("plain"));
            wait_slowly("the plain container is open", || {
                self.bed.docker(host).docker(&ping).map(|_| true)
            })?;
        }
        self.stacks
            .iter()
            .try_for_each(|stack| stack.check(self.bed))?;
        self.bed.lab.verify_clean(EVENTUALLY)?;
        self.sentry.check()
    }

    fn remove_all(self) -> Result<()> {
        self.sentry.check_control()?;
        self.bed
            .docker(1)
            .docker("service rm open s0_web s0_db s1_web s1_db")?;
        for docker in &self.bed.dockers {
            docker.docker("rm -f plain")?;
            wait_slowly("no port is left", || {
                Ok(docker.host().overlay_json("status")?["ports"] == 0)
            })?;
        }
        self.sentry.check()
    }
}

/// Starts a container on each host that dockerd restarts before it serves its API. Both have the same
/// name, which an operator's policy is about.
fn start_plain_containers(bed: &Bed, sentry: &Sentry) -> Result<()> {
    let (host, allowed) = (bed.lab.host(1), Sentry::allowed("plain"));
    host.overlay("network create own --subnet 10.66.0.0/24")?;
    host.overlay(&format!(
        "policy add out --network own --force --egress --from container:plain --to {allowed}"
    ))?;
    for docker in &bed.dockers {
        docker.docker(&format!(
            "network create {DRIVERS} --subnet 10.66.0.0/24 -o overlay-dp.network=own own"
        ))?;
        docker.docker(&format!(
            "run -d --init --restart always --name plain --network own {} {IMAGE} /bin/sh \
             /probes/run plain 80 plain",
            sentry.mount()
        ))?;
    }
    Ok(())
}
