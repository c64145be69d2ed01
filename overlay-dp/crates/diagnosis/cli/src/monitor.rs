//! `monitor`

mod docker_client;
mod sources;

use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use futures_util::future::OptionFuture;
use overlay_api::client::get;
use overlay_api::container::is_agents_container;
use overlay_api::monitor::{DroppedFlow, FlowEnd};
use overlay_api::{ContainerInfo, Instance};
use overlay_common::counters::DropReason;
use overlay_core::model::is_same_name;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use time::OffsetDateTime;
use tokio::sync::mpsc;

use super::duration::parse_limit;
use super::visible::{visible, visible_json};
use docker_client::DockerClients;
use sources::Batch;

/// How long all hosts are watched for a `docker exec` whose end can't be noticed.
const DOCKER_EXEC_LIMIT: Duration = Duration::from_secs(15 * 60);

/// The options of `monitor`.
#[derive(Debug, Args)]
#[command(
    after_help = "Each line is a flow whose packets a host has dropped in the last 200 ms. Under heavy loss, the \
lines are a sample: 'overlay-dp status' has the totals. With --json, each line is an object. Packets that have passed in \
audit mode are only shown with --reason policy-audit.

Examples:
  overlay-dp monitor
  overlay-dp monitor --container web.1 --reason policy
  overlay-dp monitor --all-hosts --container shop_db
  overlay-dp monitor --json --count 10"
)]
pub struct MonitorArgs {
    /// Only flows from or to this container, or this service's tasks
    #[arg(long, value_name = "NAME")]
    container: Option<String>,
    /// Only drops for this reason, as 'overlay-dp status' names it
    #[arg(long, value_name = "REASON", hide_possible_values = true, value_parser = reasons())]
    reason: Option<String>,
    /// Stop after so many lines
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Watch all hosts of the cluster; only on a manager
    #[arg(long)]
    all_hosts: bool,
    /// Stop after this time [default: never; 15m for --all-hosts in the agent's container, through a remote Docker client]
    #[arg(long, value_name = "TIME", value_parser = parse_limit)]
    duration: Option<Duration>,
}

#[derive(Serialize)]
struct Line<'a> {
    /// RFC 3339, in UTC.
    time: &'a str,
    /// The host that has dropped it, with `--all-hosts`.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<&'a str>,
    #[serde(flatten)]
    flow: &'a DroppedFlow,
}

fn reasons() -> clap::builder::PossibleValuesParser {
    let all = DropReason::ALL.iter();
    clap::builder::PossibleValuesParser::new(all.map(|reason| reason.name()))
}

impl MonitorArgs {
    fn selects(&self, flow: &DroppedFlow) -> bool {
        let mut names = [&flow.from, &flow.to]
            .into_iter()
            .flat_map(|end| end.name.iter().chain(&end.service));
        let is_named = |wanted: &String| names.any(|name| is_same_name(name, wanted));
        let has_reason = match &self.reason {
            Some(wanted) => *wanted == flow.reason,
            None => flow.reason != DropReason::PolicyAudit.name(),
        };
        has_reason && self.container.as_ref().is_none_or(is_named)
    }
}

pub(super) async fn monitor(instance: &Instance, json: bool, args: MonitorArgs) -> Result<()> {
    if let Some(wanted) = &args.container {
        let all: Vec<ContainerInfo> = get(instance, "/v1/containers").await?;
        let mut names = all
            .iter()
            .flat_map(|container| container.service.iter().chain([&container.name]));
        if !names.any(|name| is_same_name(name, wanted)) {
            eprintln!(
                "warning: there is no container or service '{}' yet: see 'overlay-dp container ls'",
                wanted.escape_debug()
            );
        }
    }
    let (sender, batches) = mpsc::channel(1);
    let clients = is_agents_container().then(DockerClients::find);
    let is_unwatched = clients.as_ref().is_some_and(Option::is_none);
    let limit = args
        .duration
        .or((args.all_hosts && is_unwatched).then_some(DOCKER_EXEC_LIMIT));
    tokio::select! {
        Some(()) = OptionFuture::from(clients.flatten().map(DockerClients::ended)) => Ok(()),
        Some(()) = OptionFuture::from(limit.map(tokio::time::sleep)) => {
            eprintln!("stopped watching: --duration sets another time");
            Ok(())
        }
        result = sources::watch(instance, args.all_hosts, sender) => result,
        result = print_flows(json, &args, batches) => result,
    }
}

/// Whether standard output is a pipe without a reader. A write only shows that with the next drop.
fn has_lost_reader() -> bool {
    let stdout = std::io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

async fn print_flows(
    json: bool,
    args: &MonitorArgs,
    mut batches: mpsc::Receiver<Batch>,
) -> Result<()> {
    let mut printed = 0;
    while let Some(Batch { host, flows }) = batches.recv().await
        && !has_lost_reader()
    {
        let prefix = String::from_iter(host.iter().map(|host| format!("{host}: ")));
        let now = OffsetDateTime::now_utc();
        let (hour, minute, second, milli) = now.to_hms_milli();
        let time = format!(
            "{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z",
            now.date()
        );
        for flow in flows.iter().filter(|flow| args.selects(flow)) {
            let line = match json {
                true => visible_json(&serde_json::to_string(&Line {
                    time: &time,
                    host: host.as_deref(),
                    flow,
                })?)
                .into_owned(),
                false => visible(&format!("{time} {prefix}{}", text(flow)), &[]).into_owned(),
            };
            match writeln!(std::io::stdout(), "{line}") {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
            printed += 1;
            if args.count == Some(printed) {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn text(flow: &DroppedFlow) -> String {
    let network = match (&flow.network, flow.vni) {
        (Some(name), _) => name.clone(),
        (None, Some(vni)) => format!("VNI {vni}"),
        (None, None) => "underlay".to_owned(),
    };
    let (from, to) = (end(&flow.from, None), end(&flow.to, flow.domain.as_ref()));
    let mut line = format!("{network} {} {from} > {to}: {}", flow.protocol, flow.reason);
    if let Some(policy) = &flow.policy {
        line += &format!(" ({policy})");
    }
    if flow.reason == DropReason::UnknownDestination.name()
        && flow.to.name.is_none()
        && flow.to.ip.is_some()
    {
        line += " (the sender may have kept a former container's address)";
    }
    if flow.packets > 1 {
        line += &format!(", {} packets", flow.packets);
    }
    line
}

fn end(end: &FlowEnd, domain: Option<&String>) -> String {
    let address = match (end.ip, end.port, end.mac) {
        (Some(ip), Some(port), _) => SocketAddr::new(ip, port).to_string(),
        (Some(ip), None, _) => ip.to_string(),
        (None, _, Some(mac)) => mac.to_string(),
        (None, _, None) => "?".to_owned(),
    };
    match end.name.as_ref().or(domain) {
        Some(name) => format!("{address} ({name})"),
        None => address,
    }
}
