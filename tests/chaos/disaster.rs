//! The disasters that Raft doesn't cover, each from the last backup or snapshot to the recovery.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use overlay_lab::Snapshot;
use rand::RngExt;

use crate::chaos::checks::wait_ok;
use crate::chaos::damage::Down;
use crate::chaos::ledger::Exists;
use crate::chaos::plan::{Disaster, Knows, Plan};
use crate::chaos::{Chaos, HEALED, HOSTS};

/// The number of commands before a disaster, and after the recovery.
const COMMANDS: usize = 4;
/// The namespaces that a round needs: for its commands before the disaster, a guard and one more
/// container.
const NAMESPACES: usize = 2 * COMMANDS + 1;

/// What was saved before a disaster.
#[derive(Clone)]
pub struct Saved {
    snapshots: BTreeMap<usize, Snapshot>,
    backup: PathBuf,
    managers: Vec<usize>,
    /// The networks that a merge may bring back.
    networks: Vec<String>,
}

impl Chaos<'_> {
    /// Goes through one disaster. All hosts run and agree before and afterwards.
    pub fn survive(&mut self, kind: Disaster, old: Option<&Saved>) -> Result<()> {
        self.cluster.wait_settled(HEALED)?;
        let plan = Plan::new(kind, &self.cluster.managers(1)?, &mut self.plan);
        self.note(&format!("=== {plan:?}"));
        let survived = self.go_through(&plan, old);
        survived.with_context(|| format!("{plan:?}"))
    }

    /// Saves all hosts, for later disasters.
    pub fn archive(&mut self) -> Result<Saved> {
        self.save(&self.cluster.running())
    }

    fn go_through(&mut self, plan: &Plan, old: Option<&Saved>) -> Result<()> {
        self.appoint(&plan.managers)?;
        self.make_room(NAMESPACES)?;
        let mut saved = self.choose_saved(plan, old)?;

        self.work()?;
        if plan.knows == Knows::Less {
            self.take_absent_down(plan)?;
            self.work()?;
        }
        self.wait_same_state()?;
        let mut spared = self.cluster.running();
        spared.retain(|host| !plan.victims.contains(host));
        self.add_guard(&spared)?;
        self.wait_same_state()?;
        // If the third manager carries on, the absent host returns with another history.
        if plan.kind == Disaster::MajoritySnapshot && plan.knows == Knows::More {
            saved.networks.extend(self.networks(plan.survivor)?);
        }
        let unheard = self.take_absent_down(plan)?;

        self.strike(plan, &saved)?;
        let mut recovered = self.attend(&saved.networks)?;
        self.work()?;

        self.bring_back(plan)?;
        let unheard = unheard.map(|name| (name, Exists::Yes));
        self.ledger.networks.extend(unheard);
        recovered |= self.attend(&saved.networks)?;
        match plan.kind {
            Disaster::OnlyManagerSnapshot => ensure!(recovered, "verify has not noticed"),
            // That depends on who is elected.
            Disaster::MajoritySnapshot => {}
            // The victim was the only manager then, so it may not follow the others.
            Disaster::MinoritySnapshot if saved.managers == plan.victims => {}
            _ => ensure!(!recovered, "verify has asked for a needless recovery"),
        }
        self.mend_and_check()?;
        if plan.kind == Disaster::MajorityLost {
            self.appoint(&plan.managers)?;
        }
        Ok(())
    }

    /// What the disaster goes back to: `old`, or the present.
    fn choose_saved(&mut self, plan: &Plan, old: Option<&Saved>) -> Result<Saved> {
        let fits = |old: &&Saved| match plan.kind {
            Disaster::MajorityLost | Disaster::NoBackup => false,
            // Otherwise no manager may be left, which is another disaster.
            Disaster::MajoritySnapshot | Disaster::OnlyManagerSnapshot => {
                old.managers == plan.managers
            }
            // The test would take it for a worker, although it acts as the only manager.
            Disaster::WorkerSnapshot => old.managers != plan.victims,
            _ => true,
        };
        if let Some(old) = old.filter(|_| plan.prefers_old).filter(fits) {
            self.note(&format!("back to the time of managers {:?}", old.managers));
            return Ok(old.clone());
        }
        let has_snapshots = Disaster::SNAPSHOTS.contains(&plan.kind);
        let mut saved = self.save(if has_snapshots { &plan.victims } else { &[] })?;
        if matches!(plan.kind, Disaster::MajorityLost | Disaster::NoBackup) {
            saved.networks.clear();
        }
        Ok(saved)
    }

    /// Takes a backup, and snapshots of these hosts.
    fn save(&mut self, hosts: &[usize]) -> Result<Saved> {
        let managers = self.cluster.managers(1)?;
        let backup = self.lab.dir().join(self.ledger.new_name("backup"));
        let line = format!("cluster backup {}", backup.display());
        self.cluster.host(managers[0]).overlay(&line)?;
        let networks = self.networks(managers[0])?;
        let mut snapshots = BTreeMap::new();
        for &host in hosts {
            self.cluster.kill(host);
            snapshots.insert(host, self.lab.snapshot(host)?);
            self.cluster.restart(host)?;
        }
        self.note(&format!("a backup and snapshots of {hosts:?} are taken"));
        Ok(Saved {
            snapshots,
            backup,
            managers,
            networks,
        })
    }

    /// Runs random commands on the running hosts.
    fn work(&mut self) -> Result<()> {
        self.create_network()?;
        for _ in 1..COMMANDS {
            match self.rng.random_range(0..6) {
                0..3 => self.add_container()?,
                3..5 => self.remove_container()?,
                _ => self.remove_network()?,
            }
            self.check_invariants()?;
        }
        Ok(())
    }

    /// Returns the network that only the absent host and the victims know, if there is one.
    fn take_absent_down(&mut self, plan: &Plan) -> Result<Option<String>> {
        let Some((absent, down)) = plan.absent.filter(|it| self.cluster.is_running(it.0)) else {
            return Ok(None);
        };
        let mut unheard = None;
        if plan.knows == Knows::More {
            let is_in = |host: &usize| *host == absent || plan.victims.contains(host);
            let (inside, outside): (Vec<usize>, Vec<usize>) = (1..=HOSTS).partition(is_in);
            self.note(&format!("{inside:?} are cut off"));
            self.lab.partition(&inside, &outside)?;
            unheard = Some(self.create_unheard_network(absent)?);
        }
        self.take_down(absent, down)?;
        Ok(unheard)
    }

    /// Creates a network with a container. It has a VNI and a subnet that the managers never choose:
    /// otherwise a later network may conflict with it, and one of them would rightly be dropped.
    fn create_unheard_network(&mut self, host: usize) -> Result<String> {
        let name = self.ledger.new_name("net");
        let number = self.ledger.networks.len() + 1;
        let subnet = format!("10.{}.{}.0/24", 200 + number / 256, number % 256);
        let line = format!("network create {name} --vni {number} --subnet {subnet}");
        // The leader may be on the other side, so this may time out and still be carried out.
        wait_ok(&line, || {
            let asked = self.cluster.host(host);
            let created = asked.overlay(&line);
            created.or_else(|_| asked.overlay(&format!("network inspect {name}")))
        })?;
        self.attach(host, &name)?;
        Ok(name)
    }

    /// The disaster itself, and what the operator does without being asked by `verify`.
    fn strike(&mut self, plan: &Plan, saved: &Saved) -> Result<()> {
        let kind = plan.kind;
        for (index, &host) in plan.victims.iter().enumerate() {
            let keeps_running =
                kind == Disaster::MajorityLost || kind == Disaster::OldBackup && index > 0;
            let down = match keeps_running {
                true => Down::Unplugged,
                false => Down::PoweredOff,
            };
            self.take_down(host, down)?;
        }
        self.lab.heal()?;
        let first = plan.victims[0];
        match kind {
            Disaster::MajorityLost => self.recover(plan.survivor, &[]).map(drop),
            Disaster::NoBackup => self.recover_on_worker(plan.survivor),
            Disaster::OldBackup => {
                self.note(&format!("host{first} is restored from the backup"));
                let host = self.cluster.host(first);
                host.wipe_disk()?;
                self.boot(first)?;
                host.overlay(&format!("cluster restore {}", saved.backup.display()))?;
                self.ledger.set_managers(&[first]);
                self.ledger.may_come_back(&saved.networks);
                self.cluster.restart(first)
            }
            _ => {
                for &host in &plan.victims {
                    self.note(&format!("host{host} boots from its snapshot"));
                    saved.snapshots[&host].roll_back()?;
                    self.boot(host)?;
                    self.cluster.restart(host)?;
                }
                self.use_outdated_host(first)
            }
        }
    }

    /// Adds a container on a host that has just started. Its leases may be another host's by now.
    fn use_outdated_host(&mut self, host: usize) -> Result<()> {
        self.spares_agents = true;
        self.add_container_on(host)?;
        self.spares_agents = false;
        self.check_invariants()
    }

    /// Brings back the hosts that are down.
    fn bring_back(&mut self, plan: &Plan) -> Result<()> {
        if plan.kind != Disaster::NoBackup {
            self.mend_all()?;
            // The former managers may have a quorum among themselves.
            return self.use_outdated_host(plan.victims[plan.victims.len() - 1]);
        }
        self.wait_same_state()?;
        for &host in &plan.victims {
            self.cluster.host(host).wipe_disk()?;
            self.boot(host)?;
            self.join(host, plan.survivor)?;
        }
        self.mend_all()?;
        match plan.absent {
            Some((host, _)) => self.join(host, plan.survivor),
            None => Ok(()),
        }
    }
}
