//! Repairs a log that begins behind its snapshot.
//!
//! Release 0.1.0 purged the log while another manager's snapshot was still being written. A crash
//! or a full disk at that moment left neither the snapshot nor the entries. The other managers have
//! both: this one goes back to the snapshot that it has, and gets the rest again.
//!
//! Entries that are lost here may have been agreed on with this manager's help. So until it has them
//! again, it neither leads nor votes for a manager without them. They are known from the commit
//! position, which is behind the end of the log.

use openraft::EntryPayload;
use overlay_core::cluster_state::Survey;
use overlay_core::format::pack;
use overlay_core::model::HostId;
use redb::Durability;

use super::RaftFile;
use super::values::{COMMITTED, FileError, PURGED, SNAPSHOT, VOTE, encode, put, remove_until};
use crate::backup::takeover_now;
use crate::log::decode;
use crate::machine::{self, join, meta, split};
use crate::types::{Entry, LogId, Vote};

impl RaftFile {
    pub(super) fn repair(&mut self, me: HostId) -> Result<(), FileError> {
        let covered = *self.covered.get_mut();
        if let Some(covered) = covered
            && self.last_index()? < covered.index
        {
            // The snapshot was in time, but the log was not purged.
            self.purge(&covered)?;
        }
        if let Some(purged) = self.purged()?
            && covered < Some(purged)
        {
            let log = self.entries(0..u64::MAX, usize::MAX)?;
            let log = log.iter().map(|body| decode(body));
            let log = log.collect::<Result<Vec<Entry>, _>>()?;
            if self.is_alone(me, purged, &log)? {
                self.do_without(me, purged)?;
            } else {
                let last = log.last().map_or(purged, |entry| entry.log_id);
                self.go_back(me, covered, last)?;
            }
        }
        let last = self.last_index()?;
        let committed = self.committed()?;
        self.lost = committed.filter(|committed| committed.index > last);
        if let Some(lost) = self.lost {
            tracing::warn!(
                "this manager has lost changes {} to {} of the cluster state in a crash, and waits for another manager \
                 to send them again; if there is no other one, run `overlay-dp detach --force`, then `overlay-dp \
                 cluster restore` with a backup",
                last + 1,
                lost.index
            );
        }
        Ok(())
    }

    /// Whether nobody else has what is missing: `me` is the only voter.
    fn is_alone(&self, me: HostId, purged: LogId, log: &[Entry]) -> Result<bool, FileError> {
        let changed = log.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            _ => None,
        });
        let membership = match (changed, self.snapshot()?) {
            (Some(membership), _) => membership,
            // Another manager's entries prove that there was one after the snapshot.
            (None, Some(snapshot)) if purged.leader_id.node_id == me.0 => {
                let (meta, _) = split(&snapshot).ok_or_else(damaged)?;
                meta.last_membership.membership().clone()
            }
            _ => return Ok(false),
        };
        Ok(membership.voter_ids().eq([me.0]))
    }

    /// Has the snapshot cover what is missing, in a new epoch: other hosts may know more.
    fn do_without(&self, me: HostId, purged: LogId) -> Result<(), FileError> {
        let snapshot = self.snapshot()?.ok_or_else(damaged)?;
        let (old, machine) = machine::decode(&snapshot).ok_or_else(damaged)?;
        let host = machine.state().host(me).cloned().ok_or_else(damaged)?;
        let (machine, _) = machine.recovered(takeover_now(host), &Survey::default());
        let (format, data) = pack(&machine).map_err(|_| damaged())?;
        tracing::warn!(
            "changes {} to {} of the cluster state are lost, and no other manager has them: compare `overlay-dp \
             network ls`, `service ls` and `policy ls` with what you need, or restore a backup",
            old.last_log_id.map_or(0, |id| id.index) + 1,
            purged.index
        );
        let snapshot = join(&meta(Some(purged), old.last_membership), &data);
        self.set_snapshot(purged, format, &snapshot)
    }

    /// Has the log end where the snapshot does.
    fn go_back(&self, me: HostId, covered: Option<LogId>, lost: LogId) -> Result<(), FileError> {
        let term = self.vote()?.map_or(0, |vote| vote.leader_id.term);
        self.write(Durability::Immediate, |meta, log| {
            put(meta, COMMITTED, &encode(&lost))?;
            log.retain(|_, _| false)?;
            let Some(covered) = covered else {
                meta.remove(PURGED)?;
                return Ok(());
            };
            // A leader never expects that a log gets shorter. This vote makes the managers elect
            // one anew, who asks first.
            put(meta, VOTE, &encode(&Vote::new(term + 1, me.0)))?;
            remove_until(meta, log, &covered)
        })
    }
}

fn damaged() -> FileError {
    FileError::Damaged(SNAPSHOT.to_owned())
}
