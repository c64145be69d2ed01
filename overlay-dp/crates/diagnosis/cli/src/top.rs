//! `top`: live on a terminal, or one snapshot as text or JSON.

mod model;
mod screen;
mod state;
#[cfg(test)]
mod tests;

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use crossterm::event::{self, Event};
use overlay_api::Instance;
use overlay_api::client::get;
use overlay_api::overview::Overview;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::print;
use model::Snapshot;
use state::{Next, State};

/// `top`
#[derive(Debug, Args)]
#[command(
    after_help = "Keys: q quits, s changes the sort column, r reverses the order, n cycles through the networks, / \
    filters, + and - change the interval, the arrow keys scroll. Rates are those of this host's containers, from \
    their point of view: RX is what they receive. If the output is not a terminal, one snapshot is printed.

Examples:
  overlay-dp top
  overlay-dp top --network uber-net --sort tx
  overlay-dp top --once --json | jq '.drops'"
)]
pub struct TopArgs {
    /// Refresh interval
    #[arg(long, default_value = "1s", value_name = "TIME", value_parser = parse_interval)]
    interval: Duration,
    /// Print one snapshot and exit
    #[arg(long)]
    once: bool,
    /// Only this network
    #[arg(long)]
    network: Option<String>,
    /// Only endpoints whose name, address, network or host contains this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    filter: String,
    /// Sort order
    #[arg(long, value_enum, default_value_t)]
    sort: Sort,
}

/// The order of endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sort {
    /// By total traffic
    #[default]
    Rate,
    /// By received traffic
    Rx,
    /// By sent traffic
    Tx,
    /// By name
    Name,
    /// By network
    Network,
    /// By host
    Host,
}

fn parse_interval(text: &str) -> Result<Duration> {
    crate::duration::parse_within(text, "200ms", "1h")
}

/// Shows a live view, or prints one snapshot.
pub async fn top(instance: &Instance, json: bool, args: TopArgs) -> Result<()> {
    let state = State {
        interval: args.interval,
        network: args.network.clone(),
        filter: args.filter.clone(),
        sort: args.sort,
        ..State::default()
    };
    if json || args.once || !std::io::stdout().is_terminal() {
        return once(instance, json, &state).await;
    }
    let first = look(instance).await?;
    // This switches the terminal to raw mode: restore it whatever happens.
    let mut terminal = ratatui::try_init().context("can't use this terminal")?;
    let followed = follow(instance, state, first, &mut terminal).await;
    ratatui::restore();
    followed
}

async fn look(instance: &Instance) -> Result<Overview> {
    get(instance, "/v1/overview").await
}

/// Prints one snapshot. Its rates need two overviews.
async fn once(instance: &Instance, json: bool, state: &State) -> Result<()> {
    let before = look(instance).await?;
    sleep(state.interval).await;
    let now = look(instance).await?;
    let mut snapshot = Snapshot::new(&now, Some(&before));
    snapshot.arrange(state);
    print(json, &snapshot, || snapshot.text())
}

async fn follow(
    instance: &Instance,
    mut state: State,
    first: Overview,
    terminal: &mut ratatui::DefaultTerminal,
) -> Result<()> {
    let mut keys = read_keys();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut snapshot = Snapshot::new(&first, None);
    let mut last = first;
    // Show the first rates soon.
    let mut due = Instant::now() + state.interval.min(Duration::from_millis(500));
    loop {
        snapshot.arrange(&state);
        terminal.draw(|frame| screen::draw(frame, &snapshot, &mut state))?;
        tokio::select! {
            event = keys.recv() => match event {
                Some(event) => if state.take(&event, &snapshot) == Next::Quit {
                    return Ok(());
                },
                // The terminal can't be read any more.
                None => return Ok(()),
            },
            () = sleep_until(due) => {
                match look(instance).await {
                    Ok(now) => {
                        state.problem = None;
                        snapshot = Snapshot::new(&now, Some(&last));
                        last = now;
                    }
                    Err(error) => state.problem = Some(format!("{error:#}")),
                }
                due = Instant::now() + state.interval;
            }
            _ = terminate.recv() => return Ok(()),
            _ = hangup.recv() => return Ok(()),
        }
    }
}

/// Starts a thread that reads keys until the returned receiver is dropped.
fn read_keys() -> mpsc::Receiver<Event> {
    let (sender, keys) = mpsc::channel(16);
    std::thread::spawn(move || {
        while !sender.is_closed() {
            let read = match event::poll(Duration::from_millis(100)) {
                Ok(false) => continue,
                Ok(true) => event::read(),
                Err(_) => return,
            };
            let sent = read.is_ok_and(|event| sender.blocking_send(event).is_ok());
            if !sent {
                return;
            }
        }
    });
    keys
}
