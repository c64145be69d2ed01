//! `datapath`

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use overlay_api::Instance;
use overlay_api::client::post;
use overlay_api::datapath::{HookKind, Speed, TrialEnd, TrialStart, UplinkHook};
use serde::Serialize;
use tokio::process::Command;
use tokio::time::timeout;

use super::print;
use super::render::table;

/// Timeout for a command. One that takes longer measures more than the hooks.
const LONGEST: Duration = Duration::from_secs(120);
/// Minimum duration of a command. In a shorter one, starting the program takes most of the time.
const SHORTEST: Duration = Duration::from_millis(100);

/// Subcommands of `datapath`.
#[derive(Debug, Subcommand)]
pub enum DatapathCommand {
    /// Measure whether XDP on the uplink is faster than tcx, and use it from now on if it is
    Try(TryArgs),
}

/// `datapath try`
#[derive(Debug, Args)]
#[command(
    after_help = "XDP is faster with some NICs. With others it drops frames or slows down the host's own \
    traffic. So both commands are run several times, alternately with tcx and with XDP on the uplink. XDP is kept if \
    the driver supports what is needed, frames pass in both directions, container traffic is at least 1.05 times as \
    fast, and the host's own traffic keeps at least 0.95 of its speed. The result is remembered until the NIC, its \
    driver or the kernel changes.

Choose a quiet time: some NICs reset their link for a few seconds at every switch between the two. The agent must \
    have been started without --datapath. Ctrl-C stops the test and leaves the uplink as it was.

Example, with 'iperf3 -s' on another host and in a container there:
  overlay-dp datapath try --containers 'ip netns exec c1 iperf3 -c 10.0.0.3 -R -n 4G' --host 'iperf3 -c 192.168.1.5 -R -n 4G'"
)]
pub struct TryArgs {
    /// Command that transfers a fixed amount of data between a container here and one on another
    /// host
    #[arg(long, value_name = "COMMAND")]
    containers: String,
    /// Command that does the same for this host itself, over the same NIC
    #[arg(long, value_name = "COMMAND")]
    host: String,
    /// Number of runs of each command with each hook
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

/// The result of `datapath try`.
#[derive(Debug, Serialize)]
struct Outcome {
    #[serde(flatten)]
    uplink: UplinkHook,
    containers: Times,
    host: Times,
}

/// How long a command took, in seconds.
#[derive(Debug, Default, Serialize)]
struct Times {
    tcx: Vec<f64>,
    xdp: Vec<f64>,
}

pub(super) async fn datapath(
    instance: &Instance,
    json: bool,
    command: DatapathCommand,
) -> Result<()> {
    let DatapathCommand::Try(args) = command;
    let measured = tokio::select! {
        measured = measure(instance, json, &args) => measured,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("stopped: the uplink is as it was before")),
    };
    let speed = measured.as_ref().ok().map(|(containers, host)| Speed {
        containers: containers.speed(),
        host: host.speed(),
    });
    let ended = post(instance, "/v1/datapath/end", &TrialEnd { speed }).await;
    let (containers, host) = measured?;
    let outcome = Outcome {
        uplink: ended?,
        containers,
        host,
    };
    print(json, &outcome, || render(&outcome))
}

async fn measure(instance: &Instance, json: bool, args: &TryArgs) -> Result<(Times, Times)> {
    let (mut containers, mut host) = (Times::default(), Times::default());
    for round in 1..=args.rounds {
        // Alternate the order, so that changes over time affect both hooks alike, and the link is reset less often. XDP
        // is first, because a driver that can't do it ends the test before anything is measured.
        let order = match round % 2 {
            1 => [HookKind::Xdp, HookKind::Tcx],
            _ => [HookKind::Tcx, HookKind::Xdp],
        };
        for hook in order {
            let path = "/v1/datapath/try";
            let _: UplinkHook = post(instance, path, &TrialStart { hook }).await?;
            let (first, second) = (run(&args.containers).await?, run(&args.host).await?);
            containers.of(hook).push(first);
            host.of(hook).push(second);
            if !json {
                let rounds = args.rounds;
                eprintln!(
                    "{round} of {rounds}, {hook}: containers {first:.2} s, host {second:.2} s"
                );
            }
        }
    }
    Ok((containers, host))
}

/// Runs a shell command, and returns its duration in seconds.
async fn run(command: &str) -> Result<f64> {
    let begin = Instant::now();
    let done = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let done = timeout(LONGEST, done)
        .await
        .with_context(|| {
            format!(
                "'{command}' took longer than {} s: have it transfer less",
                LONGEST.as_secs()
            )
        })?
        .context("can't run sh")?;
    let took = begin.elapsed();
    if !done.status.success() {
        let said = [done.stdout, done.stderr].concat();
        let said = String::from_utf8_lossy(&said);
        let last = said.lines().rfind(|line| !line.trim().is_empty());
        bail!(
            "'{command}' failed ({}): {}",
            done.status,
            last.unwrap_or("no output")
        );
    }
    ensure!(
        took >= SHORTEST,
        "'{command}' took only {} ms, which is too short to compare: have it transfer data for \
         several seconds",
        took.as_millis()
    );
    Ok(took.as_secs_f64())
}

impl Times {
    fn of(&mut self, hook: HookKind) -> &mut Vec<f64> {
        match hook {
            HookKind::Tcx => &mut self.tcx,
            HookKind::Xdp => &mut self.xdp,
        }
    }

    /// XDP's speed relative to tcx.
    fn speed(&self) -> f64 {
        median(&self.tcx) / median(&self.xdp)
    }
}

fn median(times: &[f64]) -> f64 {
    let mut times = times.to_vec();
    times.sort_unstable_by(f64::total_cmp);
    let (low, high) = (times.len().saturating_sub(1) / 2, times.len() / 2);
    match (times.get(low), times.get(high)) {
        (Some(low), Some(high)) => (low + high) / 2.0,
        _ => f64::NAN,
    }
}

fn render(outcome: &Outcome) -> String {
    let row = |name: &str, times: &Times| {
        [
            name.to_owned(),
            format!("{:.2} s", median(&times.tcx)),
            format!("{:.2} s", median(&times.xdp)),
            format!("{:.2}", times.speed()),
        ]
    };
    let rows = [
        row("containers", &outcome.containers),
        row("host", &outcome.host),
    ];
    let UplinkHook { hook, why } = &outcome.uplink;
    let table = table(["TRAFFIC", "TCX", "XDP", "XDP'S SPEED"], rows.into_iter());
    format!("{table}\n\nThe uplink now uses {hook} ({why}).")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_and_speeds() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(&[]).is_nan());
        let times = Times {
            tcx: vec![3.0, 9.0, 3.0],
            xdp: vec![2.0, 2.0, 0.1],
        };
        assert_eq!(times.speed(), 1.5);
    }

    #[tokio::test]
    async fn commands_are_the_shells_and_their_failures_are_told() {
        assert!(run("sleep 0.1 && sleep 0.1").await.unwrap() >= 0.2);
        let failed = run("echo no such server >&2; exit 3").await.unwrap_err();
        let failed = failed.to_string();
        assert!(
            failed.contains("exit status: 3") && failed.contains("no such server"),
            "{failed}"
        );
        let short = run("true").await.unwrap_err().to_string();
        assert!(short.contains("too short"), "{short}");
    }
}
