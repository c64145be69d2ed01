//! Kills an agent before each of its changes to the state directory in turn. The next start, or the
//! repeated command, must succeed without any other step. `trap.c` stops the agent there.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::panic::Location;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use overlay_lab::{AgentProc, Background, Container, Host, Lab, join_args, ping, test, wait_until};

use crate::cluster::{BIN, HEALED, column, spec};

/// More steps than any operation takes.
const MAX_STEPS: i32 = 100;

/// This makes all the writes of the start that creates a cluster, too.
#[test]
fn while_it_restores() {
    test(BIN, spec(1), |lab| {
        let trap = Trap::install(lab, 1)?;
        let (host, backup) = (lab.host(1), lab.dir().join("backup"));
        let first = lab.start_agent(1, "")?;
        host.overlay("network create net")?;
        host.overlay(&format!("cluster backup {}", backup.display()))?;
        detach(first)?;
        let restore = format!("cluster restore --force {}", backup.display());
        trap.each_step(|| {
            trap.unarmed(|| host.overlay(&restore))?;
            let agent = trap.start("")?;
            host.overlay("network create after")?;
            ensure!(column(lab, 1, "network ls", "name")? == ["after", "net"]);
            ensure!(!trap.dir.join("restore.backup").exists());
            lab.verify_clean(HEALED)?;
            detach(agent)
        })
    });
}

#[test]
fn while_it_joins_or_adds_a_container() {
    test(BIN, spec(2), |lab| {
        let first = lab.start_agent(1, "")?;
        let (manager, host) = (lab.host(1), lab.host(2));
        manager.overlay("network create net")?;
        let (trap, join) = (Trap::install(lab, 2)?, join_args(manager, false)?);
        trap.each_step(|| {
            let agent = trap.start(&join)?;
            ensure!(column(lab, 1, "host ls", "name")? == ["host1", "host2"]);
            detach(agent)
        })?;

        let mut agent = Some(lab.start_agent(2, &join)?);
        let peer = Container::attach(manager, lab.c(1), "peer", "--network net")?;
        let netns = lab.c(2).name();
        let add = format!("container add c --network net --netns {netns} -p 80:80 --if-not-exists");
        trap.each_step(|| {
            trap.run(&mut agent, host, &add, || true)?;
            host.overlay(&add)?;
            wait_until("the container has its network", HEALED, || {
                ping(lab.c(2), peer.ip, 1, 56, false).is_ok_and(|it| it.received == 1)
            })?;
            host.overlay("container rm c").map(drop)
        })?;
        Ok((first, agent))
    });
}

/// With two managers, each mistake costs the quorum.
#[test]
fn while_it_changes_its_role_or_leaves() {
    test(BIN, spec(2), |lab| {
        let first = lab.start_agent(1, "")?;
        let (manager, host) = (lab.host(1), lab.host(2));
        let (trap, join) = (Trap::install(lab, 2)?, join_args(manager, false)?);
        let mut agent = Some(lab.start_agent(2, &join)?);
        let has_files = |is_manager| {
            let backups = fs::read_dir(trap.dir.join("cluster/backups"))
                .into_iter()
                .flatten();
            let has_backup = backups
                .flatten()
                .any(|it| it.path().extension() == Some("backup".as_ref()));
            [has_backup, trap.dir.join("cluster/raft").exists()] == [is_manager; 2]
        };
        let wait_role = |is_manager| {
            wait_until("host2 has its role", HEALED, || {
                let status = host.overlay_json("cluster status").unwrap_or_default();
                has_files(is_manager) && status["quorum"] == true
            })
        };
        let command = |is_manager| match is_manager {
            true => "host promote host2",
            false => "host demote host2",
        };
        for is_manager in [true, false] {
            if !is_manager {
                manager.overlay(command(true))?;
                wait_role(true)?;
            }
            trap.each_step(|| {
                trap.run(&mut agent, manager, command(is_manager), || {
                    has_files(is_manager)
                })?;
                wait_role(is_manager)?;
                manager.overlay(command(!is_manager))?;
                wait_role(!is_manager)
            })?;
        }
        manager.overlay(command(false))?;
        wait_role(false)?;
        trap.each_step(|| {
            let mut command = Background::start(host.overlay_cmd("detach"))?;
            trap.wait(|| !command.is_running())?;
            lab.power_off(2)?;
            drop(agent.take());
            lab.power_on(2)?;
            host.overlay("detach")?;
            ensure!(!trap.dir.exists(), "the state is left");
            agent = Some(lab.start_agent(2, &join)?);
            Ok(())
        })?;
        Ok((first, agent))
    });
}

fn detach(mut agent: AgentProc) -> Result<()> {
    agent.host().overlay("detach --force")?;
    agent.ended().map(drop)
}

/// Stops the agents of one host at a chosen step.
struct Trap<'a> {
    lab: &'a Lab,
    number: usize,
    /// The host's state directory.
    dir: PathBuf,
    counter: File,
    has_sprung: Cell<bool>,
}

impl<'a> Trap<'a> {
    fn install(lab: &'a Lab, number: usize) -> Result<Trap<'a>> {
        let host = lab.host(number);
        let dir = Path::new("/var/lib/overlay-dp").join(&host.instance);
        let library = lab.dir().join("trap.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/cluster/trap.c");
        host.ns.run(&format!(
            "cc -shared -fPIC -o {} {source} -ldl",
            library.display()
        ))?;
        let (counter, program) = (lab.dir().join("counter"), lab.dir().join("overlay-dp"));
        fs::write(&counter, 0_i32.to_ne_bytes())?;
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD={} TRAP_COUNTER={} TRAP_DIR={} exec {BIN} \"$@\"\n",
            library.display(),
            counter.display(),
            dir.display()
        );
        fs::write(&program, script)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
        host.install(&program);
        Ok(Trap {
            lab,
            number,
            dir,
            counter: File::options().read(true).write(true).open(counter)?,
            has_sprung: false.into(),
        })
    }

    /// Runs `round` with the trap set for the first step, the second, and so on, until one has no more.
    #[track_caller]
    fn each_step(&self, mut round: impl FnMut() -> Result<()>) -> Result<()> {
        let what = Location::caller();
        for step in 1..MAX_STEPS {
            self.set(step)?;
            round().with_context(|| format!("after a kill before step {step} of {what}"))?;
            if !self.has_sprung.take() {
                println!("{what}: {} steps", step - 1);
                ensure!(step > 2, "{what} has changed too little");
                return Ok(());
            }
        }
        anyhow::bail!("{what} has no end")
    }

    fn set(&self, steps: i32) -> Result<()> {
        Ok(self.counter.write_all_at(&steps.to_ne_bytes(), 0)?)
    }

    fn steps_left(&self) -> i32 {
        let mut bytes = [0; 4];
        let read = self.counter.read_exact_at(&mut bytes, 0);
        read.map_or(0, |()| i32::from_ne_bytes(bytes))
    }

    fn unarmed<T>(&self, job: impl FnOnce() -> Result<T>) -> Result<()> {
        let steps = self.steps_left();
        self.set(0)?;
        job()?;
        self.set(steps)
    }

    /// Waits until the trap has sprung or the operation is done, and disarms it.
    fn wait(&self, mut is_done: impl FnMut() -> bool) -> Result<()> {
        wait_until("the operation ends", HEALED, || {
            self.steps_left() <= 0 || is_done()
        })?;
        self.has_sprung.set(self.steps_left() <= 0);
        self.set(0)
    }

    /// Starts an agent, kills it where it has got to, and starts it again.
    fn start(&self, args: &str) -> Result<AgentProc> {
        let agent = self.lab.spawn_agent(self.number, args)?;
        let begun = agent.log().len();
        self.wait(|| agent.log()[begun..].contains(" attached "))?;
        agent.kill();
        self.lab.start_agent(self.number, args)
    }

    /// Runs a command `on` a host, kills the agent where it has got to, and starts it again.
    fn run(
        &self,
        agent: &mut Option<AgentProc>,
        on: &Host,
        line: &str,
        has_effect: impl Fn() -> bool,
    ) -> Result<()> {
        let mut command = Background::start(on.overlay_cmd(line))?;
        self.wait(|| !command.is_running() && has_effect())?;
        agent.take().context("no agent")?.kill();
        *agent = Some(self.lab.start_agent(self.number, "")?);
        command.finish(HEALED).map(drop)
    }
}
