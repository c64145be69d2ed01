//! Repeats a trace for each task of a service. The work grows with the sum of the senders and the receivers.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures_util::{StreamExt as _, stream};
use overlay_api::trace::{Path, Step, Trace};
use tokio::time::{Instant, timeout_at};

use super::resolve::LocatedEndpoint;
use super::{Origin, Receivers};
use crate::ctx::Ctx;

/// How many paths are traced at a time. A host serves only eight requests at once, and some of these lead to others.
const CONCURRENCY: usize = 4;
/// How long all paths to the receivers may take, and all paths from the senders.
const TIMEOUT: Duration = Duration::from_secs(12);

const SILENT: &str = "its host's agent is silent";

/// The paths to a service's tasks, if it has several.
pub async fn to_tasks<F>(
    ctx: &Ctx,
    tasks: Vec<LocatedEndpoint>,
    trace: impl Fn(LocatedEndpoint) -> F,
) -> Vec<Path>
where
    F: Future<Output = Result<Vec<Step>>>,
{
    if tasks.len() < 2 {
        return Vec::new();
    }
    let name = |task: &LocatedEndpoint| format!("to {}", task.describe(ctx));
    let (ready, others): (Vec<_>, Vec<_>) = tasks.into_iter().partition(|task| task.is_ready(ctx));
    let jobs = Vec::from_iter(ready.into_iter().map(|task| (name(&task), trace(task))));
    let mut paths = run_all(jobs).await;
    paths.extend(others.iter().map(|task| {
        let reason = if task.endpoint.unready {
            "it is not ready"
        } else {
            SILENT
        };
        Path::skipped(name(task), reason)
    }));
    paths
}

/// Adds the paths from all origins to the trace from the first one.
pub async fn add_origins(ctx: &Ctx, trace: &mut Trace, first: Origin, others: Vec<Origin>) {
    if others.is_empty() {
        return;
    }
    let jobs = Vec::from_iter(others.into_iter().map(|origin| {
        (origin.name.clone(), async move {
            ensure!(!ctx.reachability.is_silent(origin.host), SILENT);
            Ok(origin.trace(ctx, Receivers::Chosen).await?.steps)
        })
    }));
    let mut paths = vec![Path::traced(first.name, &trace.steps)];
    paths.extend(run_all(jobs).await);
    assign_blame(&mut trace.paths, &mut paths);
    trace.paths.extend(paths);
}

/// Leaves each problem only with the end that causes it. All receivers were traced from the first origin.
fn assign_blame(receivers: &mut Vec<Path>, origins: &mut [Path]) {
    let works = |path: &Path| path.problem.is_none() && path.skipped.is_none();
    if receivers.iter().any(works) {
        // The balancer may have chosen a broken receiver.
        for origin in origins {
            origin.problem.take_if(|own| {
                let mut known = receivers.iter().flat_map(|path| &path.problem);
                known.any(|step| (&step.at, &step.says) == (&own.at, &own.says))
            });
        }
    } else if origins[0].problem.is_some() && origins.iter().any(works) {
        receivers.retain(|path| path.problem.is_none());
    }
}

async fn run_all(jobs: Vec<(String, impl Future<Output = Result<Vec<Step>>>)>) -> Vec<Path> {
    let deadline = Instant::now() + TIMEOUT;
    let mut limited = Vec::new();
    for (name, job) in jobs {
        limited.push(async move {
            let late = Err(anyhow!(
                "there was no result within {} s",
                TIMEOUT.as_secs()
            ));
            let result = if Instant::now() < deadline {
                timeout_at(deadline, job).await.unwrap_or(late)
            } else {
                late
            };
            match result {
                Ok(steps) => Path::traced(name, &steps),
                Err(error) => Path::skipped(name, format!("{error:#}")),
            }
        });
    }
    let mut paths: Vec<Path> = stream::iter(limited)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    paths.sort_by(|one, other| alphanumeric_sort::compare_str(&one.name, &other.name));
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_that_differs_is_blamed() {
        let paths = |problems: [&str; 2]| {
            Vec::from(problems.map(|says| {
                Path::traced(String::new(), &[Step::new("", "", says.is_empty(), says)])
            }))
        };
        for (receivers, origins, expected) in [
            (["", "deaf"], ["deaf", ""], [1, 0]),
            (["", "deaf"], ["deaf", "down"], [1, 1]),
            (["down", "down"], ["down", ""], [0, 1]),
            (["down", "down"], ["", ""], [2, 0]),
            (["policy", "policy"], ["policy", "policy"], [2, 2]),
        ] {
            let (mut receivers, mut origins) = (paths(receivers), paths(origins));
            assign_blame(&mut receivers, &mut origins);
            let blamed = [receivers, origins]
                .map(|paths| paths.iter().flat_map(|path| &path.problem).count());
            assert_eq!(blamed, expected);
        }
    }
}
