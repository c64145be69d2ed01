//! Gets commands agreed on, and makes sure that no request is carried out twice.

use openraft::errors::{ClientWriteError, RaftError};
use overlay_core::cluster_state::{Command, Reply, Version};
use overlay_core::format::{Format, encode};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use crate::audit::AuditRecord;
use crate::error::ProposeError;
use crate::outcomes::Done;
use crate::raft::{Core, Raft};
use crate::types::{Logged, Outcome, Proposal};
use crate::wire::MAX_COMMAND;

/// Identifies a request. The client makes it up, and sends it again with the request if there was
/// no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// Random.
    pub number: u64,
    /// The client's version of the cluster state when it first made the request.
    pub since: Version,
}

impl Raft {
    /// Has a command agreed on and applied. The version returned includes the command's effect.
    ///
    /// # Errors
    /// Returns an error after [`Timings::propose`](crate::Timings::propose) at the latest. All but
    /// [`ProposeError::Unknown`] are certain: nothing has changed, and nothing will.
    pub async fn propose(&self, command: Command) -> Result<(Version, Reply), ProposeError> {
        self.submit(None, command, None).await
    }

    /// Like [`Raft::propose`], with a record for the audit log. A command with a `request` may arrive
    /// more than once: it is carried out once, and gets the same answer each time. The flag says
    /// that it may have arrived before, here or at another manager.
    ///
    /// # Errors
    /// See [`Raft::propose`].
    pub async fn submit(
        &self,
        request: Option<(RequestId, bool)>,
        command: Command,
        audit: Option<AuditRecord>,
    ) -> Result<(Version, Reply), ProposeError> {
        let deadline = Instant::now() + self.core.timings.propose;
        let _turn = match request {
            Some((id, _)) => Some(self.core.turn(id.number, deadline).await?),
            None => None,
        };
        self.core.agree(request, command, audit, deadline).await
    }
}

/// Makes a second copy of a request wait until the first one is done.
struct Turn<'a> {
    core: &'a Core,
    number: u64,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.core.asked.lock().remove(&self.number);
    }
}

impl Core {
    async fn turn(&self, number: u64, deadline: Instant) -> Result<Turn<'_>, ProposeError> {
        while !self.asked.lock().insert(number) {
            if Instant::now() >= deadline {
                return Err(ProposeError::Unknown);
            }
            sleep(self.timings.heartbeat / 4).await;
        }
        Ok(Turn { core: self, number })
    }

    async fn agree(
        &self,
        request: Option<(RequestId, bool)>,
        command: Command,
        audit: Option<AuditRecord>,
        deadline: Instant,
    ) -> Result<(Version, Reply), ProposeError> {
        let size = encode(Format::LATEST, &command).map_or(0, |bytes| bytes.len());
        if size > MAX_COMMAND {
            return Err(ProposeError::TooLarge(size));
        }
        let mut again = request.is_some_and(|(_, again)| again);
        loop {
            // An earlier leader may have carried it out.
            again |= !self.leads();
            self.await_leadership(deadline).await?;
            if let Some((id, _)) = request
                && let Some((version, result)) = self.outcome(id, again, deadline).await?
            {
                return Ok((version, result?));
            }
            let logged = Logged::default();
            let proposal = Proposal {
                command: command.clone(),
                id: request.map(|(id, _)| id.number),
                audit: audit.clone(),
                logged: logged.clone(),
            };
            let written = timeout_at(deadline, self.raft.client_write(proposal)).await;
            return match written {
                Ok(Ok(done)) => match done.data {
                    Outcome::Command(version, result) => Ok((version, result?)),
                    Outcome::Internal => Err(ProposeError::Unknown),
                },
                // It is in the log, or on its way there.
                Err(_) | Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
                    Err(ProposeError::Unknown)
                }
                Ok(Err(_)) if logged.get() => Err(ProposeError::Unknown),
                Ok(Err(RaftError::Fatal(error))) => Err(ProposeError::Stopped(error.to_string())),
                // No longer the leader: find out who is.
                Ok(Err(RaftError::APIError(
                    ClientWriteError::ForwardToLeader(_)
                    | ClientWriteError::ChangeMembershipError(_)
                    | ClientWriteError::PreconditionFailed(_),
                ))) => {
                    again = true;
                    sleep(self.timings.heartbeat / 4).await;
                    continue;
                }
            };
        }
    }

    /// The outcome of a request, if it has been carried out.
    async fn outcome(
        &self,
        id: RequestId,
        again: bool,
        deadline: Instant,
    ) -> Result<Option<Done>, ProposeError> {
        if again {
            let applied = self.await_log(deadline).await;
            applied.map_err(|_| ProposeError::Unknown)?;
        }
        let outcomes = &self.applied.read().outcomes;
        let done = outcomes.get(id.number);
        if again && done.is_none() && !outcomes.reach_back_to(id.since) {
            return Err(ProposeError::Unknown);
        }
        Ok(done)
    }

    /// Waits until everything that is in the leader's log by now has been applied.
    async fn await_log(&self, deadline: Instant) -> Result<(), ProposeError> {
        // This queues behind earlier proposals, so it counts them, even if they aren't in the file yet.
        let last = self
            .raft
            .with_raft_state(|state| state.log_ids.last().copied());
        let last = timeout_at(deadline, last)
            .await
            .map_err(|_| ProposeError::NoQuorum)?
            .map_err(|error| ProposeError::Stopped(error.to_string()))?;
        self.await_applied(last.map_or(0, |id| id.index), deadline)
            .await
    }

    pub async fn await_leadership(&self, deadline: Instant) -> Result<(), ProposeError> {
        loop {
            if self.leads() {
                return Ok(());
            }
            if let Err(error) = &self.metrics().running_state {
                return Err(ProposeError::Stopped(error.to_string()));
            }
            if let Some(leader) = self.leader()
                && leader != self.me
            {
                return Err(ProposeError::NotLeader(Some(leader)));
            }
            let pause = self.timings.heartbeat / 4;
            if Instant::now() + pause >= deadline {
                return Err(ProposeError::NoQuorum);
            }
            sleep(pause).await;
        }
    }
}
