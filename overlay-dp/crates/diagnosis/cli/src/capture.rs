//! `capture`

mod file;
mod filter;
mod record;
mod tap;

use std::collections::HashMap;
use std::fs::{OpenOptions, Permissions};
use std::io::{IsTerminal as _, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use overlay_api::client::{agent_runs, get};
use overlay_api::{ContainerInfo, Instance, NetworkInfo, Status};
use overlay_common::capture::MAX_SNAP;
use overlay_core::model::is_same_name;
use tokio::signal::unix::{SignalKind, signal};

pub use filter::Filter;

use super::attach::default_host_name;
use file::PcapngFile;
use record::{Interface, Summary, Wanted, record};

/// `capture`
#[derive(Debug, Args)]
#[command(
    after_help = "The eBPF programs copy the packets themselves, so the capture is complete with every --datapath. \
    Packets that were dropped or passed to the agent carry a comment with the reason. --inner captures packets as \
    containers send and receive them, with one capture interface per container; --outer captures tunnel packets on \
    the uplink. The filter applies to the containers' packets, including those inside tunnels. It knows host, net \
    and port (optionally after src or dst), tcp, udp, icmp, icmp6, arp, ip, ip6, ether host, and, or, not, ( ). \
    Checksums that are left to the hardware are shown as they are. Stop with Ctrl-C.

Examples:
  overlay-dp capture -w all.pcapng
  overlay-dp capture -w web.pcapng --container web --duration 10 tcp port 80
  overlay-dp capture -w - --inner --outer --network uber-net | tshark -r -
  overlay-dp capture -w - icmp | wireshark -k -i -"
)]
pub struct CaptureArgs {
    /// File to write in pcapng format, readable by its owner only; '-' is standard output
    #[arg(short = 'w', long = "write", value_name = "FILE")]
    file: PathBuf,
    /// Only packets of this network
    #[arg(long)]
    network: Option<String>,
    /// Only packets of this container, which must be on this host
    #[arg(long)]
    container: Option<String>,
    /// Capture packets as containers send and receive them [default, unless --outer is given]
    #[arg(long)]
    inner: bool,
    /// Capture tunnel packets on the uplink, with outer headers
    #[arg(long)]
    outer: bool,
    /// Stop after this many packets
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Stop after this time
    #[arg(long, value_name = "TIME", value_parser = crate::duration::parse_limit)]
    duration: Option<Duration>,
    /// Capture only this many bytes of each packet
    #[arg(long, value_name = "BYTES", default_value_t = MAX_SNAP, value_parser = clap::value_parser!(u32).range(14..=i64::from(MAX_SNAP)))]
    snap: u32,
    /// Only packets that match this filter
    #[arg(value_name = "FILTER", trailing_var_arg = true)]
    filter: Vec<String>,
}

/// Captures until it is stopped, and prints a summary.
pub async fn capture(instance: &Instance, json: bool, args: CaptureArgs) -> Result<()> {
    let to_stdout = args.file == Path::new("-");
    if to_stdout && std::io::stdout().is_terminal() {
        bail!(
            "a capture is binary and not written to a terminal: pipe it to tshark or wireshark, or \
             give a file with -w"
        );
    }
    let wanted = wanted(instance, &args).await?;
    let host = match agent_runs(instance).await {
        true => status(instance).await?.host_name,
        false => default_host_name().into(),
    };
    let stop = Arc::new(AtomicBool::new(false));
    stop_on_signals(&stop)?;
    let own = instance.clone();
    let handle = tokio::runtime::Handle::current();
    let work = move || -> Result<Summary> {
        let names = || handle.block_on(interfaces(&own));
        let file = || {
            let path = &args.file;
            let output: Box<dyn Write> = if to_stdout {
                Box::new(std::io::stdout())
            } else {
                Box::new(make(path).with_context(|| format!("can't write {}", path.display()))?)
            };
            PcapngFile::begin(output, wanted.snap, &host)
        };
        let done = record(&own, &wanted, file, names, &stop);
        if to_stdout { ends_well(done) } else { done }
    };
    let summary = tokio::task::spawn_blocking(work).await??;
    let Summary {
        written,
        unwanted,
        lost,
    } = summary;
    // Standard output may be in use for the capture.
    match json {
        true => eprintln!(
            "{}",
            serde_json::json!({ "written": written, "unwanted": unwanted, "lost": lost })
        ),
        false => eprintln!("{written} packets written, {unwanted} filtered out, {lost} lost"),
    }
    Ok(())
}

/// Creates or empties the file. Only its owner may read it, as packets contain the containers' data.
fn make(path: &Path) -> std::io::Result<std::fs::File> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    // Leave devices and pipes as they are.
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.set_len(0)?;
    }
    Ok(file)
}

/// It is no error if the reader closes the pipe.
fn ends_well(done: Result<Summary>) -> Result<Summary> {
    match done {
        Err(error)
            if error
                .downcast_ref::<std::io::Error>()
                .is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe) =>
        {
            Ok(Summary::default())
        }
        other => other,
    }
}

async fn wanted(instance: &Instance, args: &CaptureArgs) -> Result<Wanted> {
    let network = match &args.network {
        None => None,
        Some(name) => {
            let networks: Vec<NetworkInfo> = get(instance, "/v1/networks").await?;
            let found = networks
                .into_iter()
                .find(|network| is_same_name(&network.name, name));
            let found =
                found.ok_or_else(|| anyhow!("no network '{name}': see 'overlay-dp network ls'"));
            Some(found?.vni)
        }
    };
    let container = match &args.container {
        None => None,
        Some(name) => {
            let mut found = containers(instance).await?;
            found.retain(|c| is_same_name(&c.name, name) && network.is_none_or(|vni| vni == c.vni));
            match found.as_slice() {
                [one] => {
                    let local = one.local.as_ref();
                    local.map(|local| (local.port_ifindex, one.mac))
                }
                [] => bail!(
                    "no container '{name}' on this host: run the capture on the container's host \
                     (see 'overlay-dp container ls')"
                ),
                _ => bail!("'{name}' is on several networks: choose one with --network"),
            }
        }
    };
    Ok(Wanted {
        inner: args.inner || !args.outer,
        outer: args.outer,
        network,
        container,
        filter: Filter::parse(&args.filter.join(" "))?,
        snap: args.snap,
        count: args.count,
        duration: args.duration,
    })
}

async fn status(instance: &Instance) -> Result<Status> {
    get(instance, "/v1/status").await
}

/// The containers on this host.
async fn containers(instance: &Instance) -> Result<Vec<ContainerInfo>> {
    let mut all: Vec<ContainerInfo> = get(instance, "/v1/containers").await?;
    all.retain(|container| container.local.is_some());
    Ok(all)
}

/// Names of ports and uplinks by ifindex, as the agent knows them; empty without an agent.
async fn interfaces(instance: &Instance) -> HashMap<u32, Interface> {
    let mut known = HashMap::new();
    for container in containers(instance).await.unwrap_or_default() {
        let Some(local) = container.local else {
            continue;
        };
        let ips: Vec<String> = container.ips.iter().map(ToString::to_string).collect();
        let interface = Interface {
            description: format!(
                "{} on {}, {}, port {}",
                container.name,
                container.network,
                ips.join(" "),
                local.port
            ),
            name: container.name,
            network: Some(container.vni),
        };
        known.insert(local.port_ifindex, interface);
    }
    let hooks = status(instance).await.map(|status| status.hooks);
    for hook in hooks.unwrap_or_default() {
        if hook.site == "uplink" {
            let description = format!("uplink, {}", hook.attached);
            let interface = Interface {
                name: hook.interface,
                description,
                network: None,
            };
            known.insert(hook.ifindex, interface);
        }
    }
    known
}

fn stop_on_signals(stop: &Arc<AtomicBool>) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = Arc::clone(stop);
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        stop.store(true, Ordering::Relaxed);
    });
    Ok(())
}
