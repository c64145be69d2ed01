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

use overlay_lab::{LabSpec, Overlay, cases, test};

use crate::BIN;

/// Where the agents of these tests listen.
pub const WEB: &str = "127.0.0.1:9478";

#[test]
fn one_cluster_is_seen_in_all_ways() {
    test(BIN, LabSpec::default(), |lab| {
        let overlay = Overlay::start(lab, &format!("--metrics {WEB}"))?;
        cases!(
            lab,
            (lab, &overlay),
            [
                metrics::prometheus_reads_them_and_every_query_of_the_dashboard_finds_something,
                top::top_shows_rates_and_obeys_keys,
                // This one leaves a policy that denies all traffic.
                all_hosts::a_manager_sees_the_faults_of_a_worker,
            ]
        );
        Ok(overlay)
    });
}
