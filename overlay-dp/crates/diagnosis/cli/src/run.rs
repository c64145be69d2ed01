//! `run`: a command in a network namespace of its own, for as long as it lasts.

mod namespaces;

use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use overlay_api::client::post;
use overlay_api::{ContainerInfo, Instance, NetnsSpec, resolv_conf};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::add::EndpointArgs;
use super::connect::disconnect;
use crate::plugins::network;
use namespaces::{Namespaces, Process};

/// As shells have it: the command can't be run, or there is none.
const CAN_NOT_RUN: u8 = 126;
const NO_COMMAND: u8 = 127;

/// What is passed on to the command.
const SIGNALS: [(SignalKind, Signal); 7] = [
    (SignalKind::terminate(), Signal::TERM),
    (SignalKind::hangup(), Signal::HUP),
    (SignalKind::interrupt(), Signal::INT),
    (SignalKind::quit(), Signal::QUIT),
    (SignalKind::user_defined1(), Signal::USR1),
    (SignalKind::user_defined2(), Signal::USR2),
    (SignalKind::alarm(), Signal::ALARM),
];

/// `run`
#[derive(Debug, Args)]
#[command(
    after_help = "The command runs in its own network namespace, with lo and an interface on the network, and sees \
    an /etc/resolv.conf that points to the network's gateway; everything else is the host's. It is detached when it \
    exits, or when 'overlay-dp run' is killed. Signals are forwarded to it, and its exit status is returned: 128 \
    plus the signal number if a signal ended it, 127 if the command was not found.

Examples:
  overlay-dp run --network uber-net --name web -- nginx -g 'daemon off;'
  overlay-dp run --network uber-net --name tmp -- bash
  overlay-dp run --network uber-net --service web --ip 10.0.0.80 -- ./server"
)]
pub struct RunArgs {
    /// Name, unique on the network [default: SERVICE.SLOT.RANDOM]
    #[arg(long, required_unless_present = "service")]
    name: Option<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
    /// Command and arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command, and returns what it returned.
pub async fn run(instance: &Instance, args: RunArgs) -> Result<ExitCode> {
    // From now on none ends this process before the container is gone.
    let mut signals = listen()?;
    let inside = Namespaces::make()?;
    let netns = NetnsSpec::Path(inside.netns());
    let request = args.endpoint.request(args.name, netns);
    let added: ContainerInfo = post(instance, "/v1/containers", &request).await?;
    if let Some(warning) = &added.warning {
        eprintln!("warning: {warning}");
    }
    let outcome = async {
        let network = network::find(instance, &added.network).await?;
        let resolv_conf = resolv_conf(network.gateway, &network.search);
        let started = inside.start(&args.command, resolv_conf).await;
        match started {
            Ok(process) => wait(process, &mut signals).await.map(code),
            Err(error) => cannot_run(&args.command, error),
        }
    };
    let outcome = outcome.await;
    // It may be gone already, or the agent: the next one finds that.
    let _ = disconnect(instance, added.name, Some(added.network)).await;
    outcome
}

fn cannot_run(command: &[OsString], error: anyhow::Error) -> Result<ExitCode> {
    let kind = error.downcast_ref::<std::io::Error>().map(|e| e.kind());
    let shown = command.first().map(|name| name.to_string_lossy());
    let shown = shown.unwrap_or_default();
    let code = match kind {
        Some(ErrorKind::NotFound) => NO_COMMAND,
        Some(_) => CAN_NOT_RUN,
        None => return Err(error),
    };
    eprintln!("overlay-dp: can't run '{shown}': {error}");
    Ok(ExitCode::from(code))
}

/// What comes to this process. A terminal sends its own to the command as well.
fn listen() -> Result<mpsc::Receiver<Signal>> {
    let (sender, signals) = mpsc::channel(16);
    let at_terminal = std::io::stdin().is_terminal();
    for (kind, name) in SIGNALS {
        let mut stream = signal(kind)?;
        let sender = sender.clone();
        let sent_twice = at_terminal && matches!(name, Signal::INT | Signal::QUIT);
        tokio::spawn(async move {
            while stream.recv().await.is_some() {
                if !sent_twice && sender.send(name).await.is_err() {
                    return;
                }
            }
        });
    }
    Ok(signals)
}

async fn wait(mut process: Process, signals: &mut mpsc::Receiver<Signal>) -> Result<ExitStatus> {
    loop {
        tokio::select! {
            ended = &mut process.ended => {
                let ended = ended.map_err(|_| anyhow!("lost track of the command"))?;
                return ended.context("can't wait for the command");
            }
            Some(signal) = signals.recv() => process.signal(signal),
        }
    }
}

/// As a shell would tell it.
fn code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    let code = code.and_then(|code| u8::try_from(code).ok());
    code.map_or(ExitCode::FAILURE, ExitCode::from)
}
