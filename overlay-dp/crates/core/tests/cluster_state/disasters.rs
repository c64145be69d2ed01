//! Disasters at random points of random histories. Each merge is checked by [`Merge::check`].
//!
//! ```text
//!   early ──┬── lost ─────────────────┐
//!           └── after the disaster ───┴── recovery ── later ── hosts return, one by one
//! ```

use overlay_core::cluster_state::{MergeReport, Relation, Survey, Takeover, Trust};
use overlay_core::format::{self, Format};
use proptest::prelude::*;

use super::history::{Branch, Step, publish, seeded, service, steps};
use super::merge_rule::{Merge, Object, objects};
use super::*;

const HOSTS: u64 = 6;
const CASES: u32 = 100;

/// A branch whose manager recovers the cluster.
struct Recovery {
    branch: Branch,
    trust: fn(HostId) -> Trust,
    seen: Vec<(u64, Object)>,
}

impl Recovery {
    fn of(branch: Branch) -> Recovery {
        Recovery {
            branch,
            trust: |_| Trust::Signature,
            seen: Vec::new(),
        }
    }

    fn recover(&mut self, epoch: u64) {
        let takeover = Takeover {
            epoch,
            ..Takeover::by(host(self.branch.leader.0))
        };
        let (machine, survey) = (&self.branch.rig.machine, self.branch.survey(self.trust));
        let merged = machine.recovered(takeover.clone(), &survey);
        assert_eq!(
            machine.recovered(takeover.clone(), &reversed(&survey)),
            merged
        );
        let (after, report) = merged;
        let (again, nothing) = after.recovered(takeover, &survey);
        assert_eq!(contents(again.state()), contents(after.state()));
        assert_eq!(nothing, MergeReport::default());
        let own = self.branch.rig.state().clone();
        self.install(after, &report);
        self.note_seen(&own);
        self.branch.rig.index = 0;
    }

    /// Turns on the hosts that are off, with some of `steps` after each.
    fn welcome_back(&mut self, steps: &[Step]) {
        let mut steps = steps.chunks(6);
        while let Some((host, agent)) = self.branch.off.pop_first() {
            let relation = self.branch.rig.machine.relation(agent.id);
            self.branch.running.insert(host, agent);
            match relation {
                Relation::Ancestor => self.branch.spread(),
                Relation::Missed => self.merge(),
                Relation::Diverged => self.recover(0),
            }
            self.branch.play(steps.next().unwrap_or_default());
        }
        for agent in self.branch.running.values() {
            assert_eq!(agent.id, self.branch.rig.machine.id());
        }
    }

    fn merge(&mut self) {
        let (mut rig, survey) = (self.branch.rig.clone(), self.branch.survey(self.trust));
        let merged = rig.machine.merge_command(&survey);
        assert_eq!(rig.machine.merge_command(&reversed(&survey)), merged);
        let (command, report) = merged.unwrap();
        rig.apply(command).unwrap();
        assert_eq!(rig.machine.merge_command(&survey), None);
        self.branch.rig.index = rig.index;
        self.install(rig.machine, &report);
    }

    fn install(&mut self, after: StateMachine, report: &MergeReport) {
        let merge = Merge {
            before: &self.branch,
            after: &after,
            report,
            seen: &self.seen,
            is_trusted: (self.trust)(id(1)) == Trust::Signature,
        };
        merge.check();
        let mut informants: Vec<_> = self.branch.running.values().cloned().collect();
        informants.retain(|agent| !self.branch.includes(agent));
        informants.iter().for_each(|it| self.note_seen(&it.state));
        self.branch.rig.machine = after;
        self.branch.spread();
    }

    fn note_seen(&mut self, state: &ClusterState) {
        let epoch = state.version().epoch;
        let all = objects(state).into_iter();
        self.seen.extend(all.map(|object| (epoch, object)));
    }

    fn finish(mut self, later: &[Step]) {
        self.recover(0);
        let (first, rest) = later.split_at(later.len() / 2);
        self.branch.play(first);
        self.welcome_back(rest);
    }
}

/// Plays `early` and `lost`. Returns the branch between them, and the one after both.
fn history(early: &[Step], lost: &[Step]) -> (Branch, Branch) {
    let mut branch = Branch::new(HOSTS);
    branch.play(early);
    let saved = branch.clone();
    branch.play(lost);
    (saved, branch)
}

fn reversed(survey: &Survey) -> Survey {
    let mut survey = survey.clone();
    survey.copies.reverse();
    survey
}

/// The encoding of a state without its version.
fn contents(state: &ClusterState) -> Vec<u8> {
    let version = format::encode(Format::LATEST, &state.version()).unwrap();
    let mut all = format::encode(Format::LATEST, state).unwrap();
    all.split_off(version.len())
}

#[test]
fn an_update_that_only_a_missed_host_knows_is_taken_in() {
    let mut branch = Branch::new(2);
    branch.rig.create(spec("net", &[])).unwrap();
    branch.rig.apply(service("web", "net", Some(80))).unwrap();
    branch.spread();
    let mut lost = branch.clone();
    lost.rig.apply(publish("web", 443, 1)).unwrap();
    lost.spread();
    branch.running.remove(&id(2));
    branch.off.extend(lost.running.remove_entry(&id(2)));
    let mut recovery = Recovery::of(branch);
    recovery.recover(0);
    recovery.welcome_back(&[]);
    let merged = recovery.branch.rig.state().service("web");
    assert_eq!(merged, lost.rig.state().service("web"));
}

proptest! {
    #![proptest_config(seeded(CASES))]

    /// The manager goes on for a while with the hosts that were off when the snapshot was taken.
    #[test]
    fn a_manager_is_put_back_to_a_snapshot(
        (early, lost, fork, later) in (steps(20), steps(25), steps(25), steps(25)),
        with_memory: bool,
    ) {
        let (mut back, mut lost) = history(&early, &lost);
        if !with_memory {
            back.rig.machine = reloaded(&back.rig.machine);
        }
        back.running.retain(|host, _| *host == id(1));
        lost.running.remove(&id(1));
        lost.off.retain(|host, _| !back.off.contains_key(host));
        back.running.append(&mut back.off);
        back.next_host = 100;
        back.spread();
        back.play(&fork);
        back.running.append(&mut lost.running);
        back.off.append(&mut lost.off);
        back.removed.append(&mut lost.removed);
        back.deleted.append(&mut lost.deleted);
        back.next_host = 200;
        Recovery::of(back).finish(&later);
    }

    #[test]
    fn an_old_backup_is_restored((early, lost, later) in (steps(20), steps(40), steps(25))) {
        let (saved, mut branch) = history(&early, &lost);
        branch.rig.machine = reloaded(&saved.rig.machine);
        branch.running.remove(&id(1));
        // Without a fork, the states alone show which hosts were removed.
        branch.running.values_mut().for_each(|agent| agent.removed.clear());
        let witnessed = Vec::from_iter(branch.running.values().flat_map(|agent| agent.lost.clone()));
        let states = branch.running.values().map(|agent| &agent.state);
        let latest = states.chain([branch.rig.state()]).max_by_key(|it| it.version());
        let members = |state: &ClusterState| state.hosts().map(|it| it.id).collect::<Vec<_>>();
        let (expected, contents) = (latest.map(members), latest.map(objects).unwrap_or_default());
        let mut recovery = Recovery::of(branch);
        recovery.recover(0);
        prop_assert_eq!(Some(members(recovery.branch.rig.state())), expected);
        // Only a restriction comes back, and only if no running host has seen its removal.
        let mut kept = objects(recovery.branch.rig.state());
        kept.retain(|it| contents.contains(it) || !it.restricts() || witnessed.contains(it));
        prop_assert_eq!(kept, contents);
        recovery.branch.running.entry(id(1)).or_default();
        recovery.branch.spread();
        recovery.branch.play(&later);
        recovery.welcome_back(&later);
    }

    /// The survivor lacks the last entries of the log, and the former leader returns as a worker.
    #[test]
    fn the_majority_is_lost((early, lost, later) in (steps(30), steps(10), steps(25))) {
        let (mut saved, mut branch) = history(&early, &lost);
        saved.running.retain(|host, _| *host != id(1) && !branch.removed.contains(host));
        let Some((survivor, agent)) = saved.running.pop_first() else {
            return Ok(());
        };
        branch.off.remove(&survivor);
        branch.off.extend(branch.running.remove_entry(&id(1)));
        branch.running.insert(survivor, agent);
        (branch.rig, branch.leader) = (saved.rig, survivor);
        Recovery::of(branch).finish(&later);
    }

    #[test]
    fn both_sides_of_a_partition_recover(
        (early, left, right, later) in (steps(20), steps(25), steps(25), steps(25)),
        epoch in prop_oneof![Just(10), Just(30)],
    ) {
        let (mut one, _) = history(&early, &[]);
        let mut other = one.clone();
        one.running.retain(|host, _| host.0 % 2 == 1);
        other.running.retain(|host, _| host.0 % 2 == 0);
        other.off.clear();
        let Some(leader) = other.running.keys().next().copied() else {
            return Ok(());
        };
        (other.leader, other.next_host) = (leader, 100);
        let (mut one, mut other) = (Recovery::of(one), Recovery::of(other));
        one.recover(20);
        other.recover(epoch);
        one.branch.play(&left);
        other.branch.play(&right);
        if other.branch.removed.contains(&id(1)) {
            return Ok(());
        }
        one.branch.running.append(&mut other.branch.running);
        one.branch.off.append(&mut other.branch.off);
        one.branch.removed.append(&mut other.branch.removed);
        one.branch.deleted.append(&mut other.branch.deleted);
        one.finish(&later);
    }

    /// The worker's copy may be older than those of the others, which can't be verified.
    #[test]
    fn a_worker_recovers_with_new_secrets(
        (early, lost, later) in (steps(30), steps(20), steps(25)),
    ) {
        let (mut saved, mut branch) = history(&early, &lost);
        saved.running.retain(|host, _| *host != id(1) && !branch.removed.contains(host));
        let Some((worker, agent)) = saved.running.pop_first() else {
            return Ok(());
        };
        let secrets = Secrets {
            ca_key: b"new".to_vec(),
            ..Secrets::default()
        };
        branch.rig.machine = StateMachine::from_copy(agent.state.clone(), secrets, ULA);
        branch.leader = worker;
        branch.running.remove(&id(1));
        branch.off.remove(&worker);
        branch.running.insert(worker, agent);
        let trust = Trust::Member;
        Recovery { trust, ..Recovery::of(branch) }.finish(&later);
    }
}
