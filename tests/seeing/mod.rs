//! What can be seen of the overlay: metrics, as Prometheus itself reads them, and the status page,
//! as Chromium shows it.
//!
//! ```text
//!   c1 ─ host1 ── router ── host2 ─ c2          --metrics on both hosts, on loopback
//!          └ prometheus, chromium
//! ```

mod all_hosts;
pub mod browser;
mod capture;
mod findings;
mod metrics;
mod page;
mod page_incidents;
mod page_picture;
mod page_services;
mod top;
mod trace;
mod trace_connects;
mod trace_services;

use crate::BIN;

/// Where the agents of these tests listen.
pub const WEB: &str = "127.0.0.1:9478";
