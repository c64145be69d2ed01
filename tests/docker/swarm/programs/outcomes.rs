//! What the clients have seen in one event, and the comparison of the two drivers.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Result;
use serde::Deserialize;

/// How many more requests we may lose. Swarm starts the tasks of one event in any order, within about five seconds.
const SPARE_REQUESTS: usize = 5;
/// How much longer a request may take. That is two retransmissions of a SYN.
const SPARE_MS: u64 = 2500;
/// How many requests in a row show that a client is served again.
const STREAK: usize = 3;

/// One line of the clients' log.
#[derive(Deserialize)]
struct Request {
    client: String,
    is_served: bool,
    ms: u64,
}

/// The requests of one client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    sent: usize,
    lost: usize,
    /// The longest time until a request has succeeded or failed.
    longest_ms: u64,
    /// The number of successes since the last failure.
    streak: usize,
}

/// The outcomes by client.
pub type Outcomes = BTreeMap<String, Outcome>;

/// Reads the clients' log, which may end within a line.
pub fn parse(log: &str) -> Result<Outcomes> {
    let mut all = Outcomes::new();
    for line in log
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
    {
        let request: Request = serde_json::from_str(line)?;
        let outcome = all.entry(request.client).or_default();
        outcome.sent += 1;
        outcome.lost += usize::from(!request.is_served);
        outcome.longest_ms = outcome.longest_ms.max(request.ms);
        outcome.streak = if request.is_served {
            outcome.streak + 1
        } else {
            0
        };
    }
    Ok(all)
}

impl Outcome {
    /// Whether the last requests have succeeded.
    pub fn is_served(&self) -> bool {
        self.streak >= STREAK
    }

    /// Whether this has clearly more failures than Docker's driver, or a clearly slower request.
    pub fn is_worse_than(&self, dockers: &Outcome) -> bool {
        self.lost > dockers.lost + dockers.lost / 4 + SPARE_REQUESTS
            || self.longest_ms > dockers.longest_ms + SPARE_MS
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} | {} ms", self.lost, self.sent, self.longest_ms)
    }
}

#[test]
fn more_losses_and_slower_requests_are_worse() {
    let outcome = |lost, ms| {
        let line = format!("{{\"client\": \"a\", \"is_served\": false, \"ms\": {ms}}}\n");
        parse(&(line.repeat(lost) + "{\"client")).unwrap()["a"]
    };
    let dockers = outcome(20, 500);
    assert!(!outcome(30, 3000).is_worse_than(&dockers));
    assert!(outcome(31, 10).is_worse_than(&dockers));
    assert!(outcome(1, 3001).is_worse_than(&dockers));
}
