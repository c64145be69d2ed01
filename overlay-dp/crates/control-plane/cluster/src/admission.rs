//! How a host becomes a member: its own side in `join.rs`, and the manager's in `admit.rs`.

pub mod admit;
pub mod join;
pub mod placement;
mod reinstall;
