//! Measures how long ADD takes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use overlay_lab::cni::{Runtime, conf};
use overlay_lab::{LabSpec, test};
use serde_json::json;

use super::BIN;

/// Pods that are attached one after the other.
const ALONE: usize = 10;
const AT_ONCE: usize = 50;

/// `OVERLAY_DP_BIN` is the agent to measure, such as a release build.
#[test]
#[ignore = "it measures, and proves nothing"]
fn pods_at_once() {
    let spec = LabSpec {
        hosts: 1,
        containers: ALONE + AT_ONCE,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let agent = lab.start_agent(1, "")?;
        let runtime = Runtime::new(lab.host(1));
        let pods = conf("1.0.0", "uber-net", &json!({ "create": true }));
        let add = |number: usize| -> Result<Duration> {
            let begin = Instant::now();
            runtime.add(lab.c(number), &format!("id-{number}"), "", &pods)?;
            Ok(begin.elapsed())
        };
        let alone: Vec<Duration> = (1..=ALONE).map(add).collect::<Result<_>>()?;
        let at_once = std::thread::scope(|scope| -> Result<Vec<Duration>> {
            let add = &add;
            let calls =
                (ALONE + 1..=ALONE + AT_ONCE).map(|number| scope.spawn(move || add(number)));
            let calls: Vec<_> = calls.collect();
            let done = calls.into_iter().map(|call| call.join().ok());
            done.map(|took| took.context("a thread has panicked")?)
                .collect()
        })?;
        for (what, mut took) in [("one after the other", alone), ("at once", at_once)] {
            took.sort_unstable();
            let (count, median, last) = (took.len(), took[took.len() / 2], took[took.len() - 1]);
            println!("{count} {what}: median {median:.0?}, slowest {last:.0?}");
        }
        Ok(agent)
    });
}
