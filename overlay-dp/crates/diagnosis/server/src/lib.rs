//! Serves the local API, which `overlay_api` describes, and answers the agents of other hosts. It
//! knows the agent only by its [`AgentHandle`](overlay_agent::AgentHandle).

mod admin;
mod all_hosts;
mod attachments;
mod caller;
mod containers;
mod ctx;
mod datapath;
mod docker;
mod existing;
mod far_hosts;
mod fdb;
mod findings;
mod ingress;
mod keys;
mod mdb;
mod metrics;
mod monitor;
mod names;
mod nat_traversal;
mod networks;
mod overview;
mod paths;
mod peers;
mod policies;
mod quorum;
mod recovery;
pub mod report;
mod rotate_ca;
mod routing;
mod seen_by_others;
mod server;
mod services;
mod tokens;
mod trace;
mod web;

pub use server::{Api, start};
pub use web::{Visitors, Web};
