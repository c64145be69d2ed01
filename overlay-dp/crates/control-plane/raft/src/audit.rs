//! The audit log: each manager logs one line when it applies a command that has a record.
//!
//! Records travel with their log entries, but aren't stored with them. So the file keeps its format,
//! and a manager that replays its log after a restart repeats no line.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use overlay_core::cluster_state::Version;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::types::Entry;

/// Who has asked a host's agent for a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The way in, such as `cli` or `docker`.
    pub front_end: String,
    /// The local user, if the front end has one.
    pub user: Option<String>,
}

/// Who has changed what. No field may contain a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The kind of change, such as `network.create`.
    pub action: String,
    /// The name or id of what is changed.
    pub object: String,
    /// The name of the host that has sent the request.
    pub host: String,
    /// Who has asked that host.
    pub caller: Caller,
}

impl AuditRecord {
    /// Logs the record of a change that has led to `version`. Texts are quoted and escaped.
    pub fn log(&self, version: Version) {
        tracing::info!(
            action = self.action,
            object = self.object,
            host = self.host,
            front_end = self.caller.front_end,
            user = self.caller.user,
            %version,
            "audit"
        );
    }
}

/// The records of the entries in the log, by index.
#[derive(Default)]
pub(crate) struct Records(Mutex<BTreeMap<u64, AuditRecord>>);

impl Records {
    /// Keeps an entry's record, in place of that of an earlier entry at its index.
    pub fn keep(&self, entry: &Entry) {
        let record = match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.audit.clone(),
            _ => None,
        };
        match record {
            Some(record) => self.0.lock().insert(entry.log_id.index, record),
            None => self.0.lock().remove(&entry.log_id.index),
        };
    }

    /// Gives an entry that was read from the file its record.
    pub fn attach(&self, mut entry: Entry) -> Entry {
        if let EntryPayload::Normal(proposal) = &mut entry.payload {
            proposal.audit = self.0.lock().get(&entry.log_id.index).cloned();
        }
        entry
    }

    /// Drops the records up to and including `index`.
    pub fn purge(&self, index: u64) {
        let mut records = self.0.lock();
        *records = records.split_off(&index.saturating_add(1));
    }
}
