//! One manager's file. After a crash it has all that was acknowledged, and the write that was
//! interrupted as a whole or not at all.

use openraft::EntryPayload;
use overlay_core::format::Format;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::disk::Disk;
use super::{crashes, seed};
use crate::file::{FileError, RaftFile};
use crate::log::row;
use crate::machine::{join, meta, split};
use crate::types::{Entry, LogId, StoredMembership, Vote, log_id};

/// What openraft has a store do.
#[derive(Debug)]
enum Step {
    Vote(Vote),
    Append(Vec<LogId>),
    Commit(LogId),
    Truncate(u64),
    Build(LogId),
    Purge(LogId),
    Install(LogId),
}

impl Step {
    fn take(&self, file: &RaftFile) -> Result<(), FileError> {
        match self {
            Step::Vote(vote) => file.set_vote(vote),
            Step::Append(ids) => {
                let entry = |id: &LogId| Entry {
                    log_id: *id,
                    payload: EntryPayload::Blank,
                };
                let rows = ids.iter().map(|id| row(&entry(id)).unwrap());
                file.append(&rows.collect::<Vec<_>>())
            }
            Step::Commit(id) => file.set_committed(id),
            Step::Truncate(first) => file.truncate(*first),
            Step::Build(id) => file.set_snapshot(*id, Format::FIRST, &snapshot(*id)),
            Step::Purge(id) => file.purge(id),
            Step::Install(id) => file.install(*id, Format::FIRST, &snapshot(*id)),
        }
    }
}

fn snapshot(last: LogId) -> Vec<u8> {
    let data = vec![last.index as u8; 50 * (last.index as usize % 100)];
    join(&meta(Some(last), StoredMembership::default()), &data)
}

/// The life of a manager that leads, follows, and is away for long.
fn life(rng: &mut StdRng) -> Vec<Step> {
    let mut steps = Vec::new();
    let (mut term, mut committed, mut built) = (1, log_id(1, 1, 1), log_id(1, 1, 1));
    let mut log = vec![committed];
    while steps.len() < 25 {
        let last = *log.last().unwrap();
        match rng.random_range(0..10) {
            0 => {
                term += 1;
                steps.push(Step::Vote(Vote::new(term, rng.random_range(1..4))));
            }
            1..5 => {
                let new = (1..=rng.random_range(1..5)).map(|n| log_id(term, 1, last.index + n));
                let new: Vec<LogId> = new.collect();
                log.extend(&new);
                steps.push(Step::Append(new));
            }
            5..7 => {
                committed = log[rng.random_range(0..log.len())].max(committed);
                steps.push(Step::Commit(committed));
            }
            7 if last > committed => {
                log.retain(|id| *id <= committed);
                steps.push(Step::Truncate(committed.index + 1));
            }
            8 if built < committed => {
                built = committed;
                let keep = log.iter().position(|id| *id == built).unwrap_or_default();
                steps.push(Step::Build(built));
                steps.push(Step::Purge(log[rng.random_range(0..=keep)]));
            }
            9 => {
                // The log that this replaces may end with entries of a later term.
                let from = rng.random_range(committed.leader_id.term..=term);
                built = log_id(from, 1, last.index + rng.random_range(1..50));
                (committed, log) = (built, vec![built]);
                steps.extend([Step::Purge(built), Step::Install(built), Step::Purge(built)]);
            }
            _ => {}
        }
    }
    steps
}

/// A life has about as many writes and syncs.
const WRITES: u64 = 150;

type Contents = (Option<Vote>, Option<LogId>, Vec<Vec<u8>>, Option<Vec<u8>>);

fn contents(file: &RaftFile) -> Contents {
    let entries = file.entries(0..u64::MAX, usize::MAX).unwrap();
    let (purged, snapshot) = (file.purged().unwrap(), file.snapshot().unwrap());
    let covered = snapshot.as_deref().map(|bytes| split(bytes).unwrap().0);
    assert!(purged <= covered.unwrap().last_log_id, "purged too much");
    (file.vote().unwrap(), purged, entries, snapshot)
}

#[test]
fn a_file_has_all_that_was_acknowledged() {
    let first = crate::file::Seed {
        store: Default::default(),
        vote: Vote::new(1, 1),
        last: log_id(1, 1, 1),
        snapshot: snapshot(log_id(1, 1, 1)),
        format: Format::FIRST,
    };
    let new = Disk::new(1, Some(&first));
    for run in 0..crashes(25) {
        let mut rng = StdRng::seed_from_u64(seed(run));
        let steps = life(&mut rng);
        let disk = new.copy();
        disk.fail_after(rng.random_range(0..WRITES));
        let done = match disk.open(1) {
            Ok(file) => steps
                .iter()
                .take_while(|step| step.take(&file).is_ok())
                .count(),
            Err(_) => 0,
        };
        // It may crash again while it starts.
        let disk = disk.after_crash(&mut rng);
        disk.fail_after(rng.random_range(0..20));
        drop(disk.open(1));
        let found = match disk.after_crash(&mut rng).open(1) {
            Ok(file) => {
                assert_eq!(file.lost(None), None, "run {run}");
                contents(&file)
            }
            Err(error) => panic!("run {run}, {done} of {steps:#?}: {error}"),
        };

        let file = new.copy().open(1).unwrap();
        for step in &steps[..done] {
            step.take(&file).unwrap();
        }
        let interrupted = |step: &Step| {
            step.take(&file).unwrap();
            contents(&file) == found
        };
        let expected = contents(&file) == found || steps.get(done).is_some_and(interrupted);
        assert!(expected, "run {run}, {done} of {steps:#?}: {found:?}");
    }
}

#[test]
fn nothing_goes_from_the_log_before_a_snapshot_covers_it() {
    let file = Disk::new(1, None).open(1).unwrap();
    let at = |index| log_id(1, 1, index);
    file.purge(&at(10)).unwrap();
    assert_eq!(file.purged().unwrap(), None);
    file.install(at(12), Format::FIRST, b"later").unwrap();
    assert_eq!(file.purged().unwrap(), Some(at(12)));
    file.set_snapshot(at(11), Format::FIRST, b"earlier")
        .unwrap();
    assert_eq!(file.snapshot().unwrap().unwrap(), b"later");
    let gap = Step::Append(vec![at(14)]).take(&file);
    assert!(matches!(gap, Err(FileError::Gap(14))), "{gap:?}");
}
