//! The control plane of overlay-dp, on the wire and on disk: membership, the cluster state that the
//! managers agree on, and gossip between hosts.
//!
//! The first host creates the cluster and is its first manager. Others join with a [`Token`], as
//! workers or as managers. Hosts talk over QUIC with TLS 1.3, and both sides present certificates
//! from the cluster's CA. The only exception is a join request, which the token's secret
//! authenticates. The joiner sends that secret only after it has verified the CA.
//!
//! ```text
//!   managers                                        all hosts
//!   2377/udp control  ◄── join, networks, grants ──
//!                     ◄── Raft ──►                  (managers only)
//!   7946/udp gossip   ◄── endpoints, state, SWIM ──►  7946/udp gossip
//! ```
//!
//! Managers agree on the cluster state with overlay-raft and pass it on to all hosts. Each host
//! announces its own endpoints with overlay-gossip. If a majority of the managers is lost,
//! everything that runs continues, including gossip about endpoints and membership. Only changes to
//! the cluster state have to wait.
#![forbid(unsafe_code)]

mod admission;
mod api;
mod control;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod gossip;
mod handle;
mod hex;
mod history;
mod identity;
mod managers;
mod members;
mod nat_paths;
mod peer_addresses;
mod recovery;
mod refusals;
mod roles;
mod state;
mod tasks;
mod transport;

pub use admission::join::find_manager;
pub use api::{
    Announcements, CONTROL_PORT, Config, ControlStatus, Counters, Event, Incarnations, Member,
    MemberState, Start,
};
pub use error::Error;
pub use gossip::agent_requests::PeerRequest;
pub use handle::Cluster;
pub use history::conflicts::Conflict;
pub use history::report::RecoveryReport;
pub use identity::pki::wall_clock;
pub use identity::token::{Token, TokenError, redact};
pub use managers::backups::AutomaticBackup;
pub use managers::guard::RoleChange;
pub use members::subscription::NetworkSubscription;
pub use overlay_raft::{BACKUP_MAGIC, Quorum};
pub use peer_addresses::offer::Lan;
pub use recovery::RecoverOptions;
pub use recovery::backup_check::{check_backup_is_current, describe_backup, manager_in_backup};
pub use recovery::foreign::Mismatch;
pub use state::leaving::check_may_delete;
pub use state::summary::{StoredSummary, forget_if_expired, is_member_of, stored};
pub use transport::paths::{EspReceiver, PathCounter, PathCounters, PathEvent, PathLayer};
pub use transport::resolve::{literal, resolve};

#[cfg(test)]
mod hostile_tests;
