//! Repairs what Raft doesn't cover: lost majorities, old backups, and machines that were put back to
//! a snapshot.
//!
//! A restore or `cluster recover` asks all hosts for their copies (`survey.rs`), merges them
//! (`plan.rs`), and starts a new epoch (`takeover.rs`). Hosts that were missed are merged when they
//! return (`watch.rs`). All decisions are overlay-core's.

pub mod backup_check;
pub mod contact;
pub mod foreign;
pub mod plan;
pub mod survey;
pub mod takeover;
pub mod watch;
pub mod witness;

pub use takeover::{RecoverOptions, restore};
