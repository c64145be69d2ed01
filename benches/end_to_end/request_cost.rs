//! The network's own cost of a request: its CPU time at a service's VIP, less that of the same server on the node.
//!
//! Rates also depend on nginx and wrk, which take most of the time, and so understate the difference between networks.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::bed::Bed;
use crate::cpu::IdleTime;
use crate::http::{Http, Requests};
use crate::run::{Carried, Probe};
use crate::swarm::Bystander;

/// Two servers, which take turns.
pub struct RequestCost {
    at_vip: Http,
    on_node: Http,
}

impl RequestCost {
    /// Starts both servers.
    pub fn open(bed: &Bed) -> Result<RequestCost> {
        Ok(RequestCost {
            at_vip: Http::open(Requests::KeepAlive, None, bed)?,
            on_node: Http::beside(Requests::KeepAlive, Bystander::Node, bed)?,
        })
    }
}

/// The whole machine's CPU time for a request, in microseconds. That includes the softirqs, in which the network runs.
fn cpu_per_request(http: &mut Http, length: Duration) -> Result<f64> {
    let (before, idle) = (http.requests, IdleTime::now()?);
    http.slice(length)?;
    let (busy, requests) = (idle.busy_since()?, http.requests - before);
    ensure!(requests > 0, "no request was answered");
    Ok(busy.as_secs_f64() * 1e6 / requests as f64)
}

impl Probe for RequestCost {
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>> {
        let whole = cpu_per_request(&mut self.at_vip, length)?;
        let without_network = cpu_per_request(&mut self.on_node, length)?;
        Ok(vec![whole, whole - without_network])
    }

    fn carried(&self) -> Carried {
        self.at_vip.carried()
    }
}
