//! One host's part of `doctor --report`. It needs no other program, and reads no file of the state directory and
//! no route of the API with secrets.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use overlay_agent::with_firewall;
use overlay_api::Instance;
use overlay_api::client::get;
use overlay_api::container::is_agents_container;
use overlay_docker::installation::NAME;
use overlay_docker_api::Client;
use overlay_host::{Netlink, tcp_diag};
use serde_json::Value;
use tokio::fs::read_to_string;
use tokio::process::Command;
use tokio::time::timeout;

/// The most bytes of a section with which the whole report fits in a response to another host.
pub(crate) const PEER_LIMIT: usize = 200_000;
/// How long a section may take.
const TIMEOUT: Duration = Duration::from_secs(15);
const ROUTES: [&str; 7] = [
    "/v1/status",
    "/v1/cluster",
    "/v1/hosts",
    "/v1/vteps",
    "/v1/networks",
    "/v1/services",
    "/v1/policies",
];

/// Describes this host, and its agent if one runs. Keeps the last `limit` bytes of each section.
pub async fn collect(instance: &Instance, limit: usize) -> String {
    let interfaces = async {
        let described = Netlink::new()?.describe_interfaces().await?;
        anyhow::Ok(described + &read_to_string("/proc/self/net/dev").await?)
    };
    let routes = async { anyhow::Ok(Netlink::new()?.describe_routes().await?) };
    let mut sections: Vec<(&str, BoxFuture<Result<String>>)> = vec![
        ("system", system().boxed()),
        ("interfaces", interfaces.boxed()),
        ("routes", routes.boxed()),
        ("listeners", async { listeners() }.boxed()),
        ("firewall", firewall().boxed()),
        ("log", log().boxed()),
    ];
    for route in ROUTES {
        let response = get::<Value>(instance, route);
        let body = async { anyhow::Ok(format!("{:#}", response.await?)) };
        sections.push((route, body.boxed()));
    }
    let mut rendered = Vec::new();
    for (title, body) in sections {
        rendered.push(async move {
            let body = async { timeout(TIMEOUT, body).await? }.await;
            let body = overlay_cluster::redact(
                &body.unwrap_or_else(|error| format!("not available: {error:#}")),
            );
            let start = body.ceil_char_boundary(body.len().saturating_sub(limit));
            let note = if start > 0 { " (only its end)" } else { "" };
            format!("\n## {title}{note}\n{}\n", body[start..].trim_end())
        });
    }
    join_all(rendered).await.concat()
}

async fn system() -> Result<String> {
    // The agent's container shares the node's processes.
    let release = if is_agents_container() {
        "/proc/1/root/usr/lib/os-release"
    } else {
        "/etc/os-release"
    };
    Ok(format!(
        "overlay-dp {} for {}\n{}{}",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
        read_to_string("/proc/version").await?,
        read_to_string(release)
            .await
            .unwrap_or_else(|error| format!("{release}: {error}")),
    ))
}

fn listeners() -> Result<String> {
    let lines = tcp_diag::listeners()?.into_iter().map(|listener| {
        let protocol = if listener.is_tcp { "tcp" } else { "udp" };
        format!("{protocol} {}\n", listener.address)
    });
    Ok(lines.collect())
}

/// The listing of `nft` is easier to read, but lacks the rules of iptables-legacy.
async fn firewall() -> Result<String> {
    let decoded = with_firewall(|firewall| firewall.describe()).await?;
    let listing = output("nft", "--terse list ruleset").await;
    Ok(listing.unwrap_or_default() + &decoded)
}

async fn log() -> Result<String> {
    if is_agents_container() {
        let client = Client::new("/run/docker.sock".into());
        return Ok(client.container_log(NAME).await?.stderr);
    }
    let arguments = "--unit overlay-dp --lines 1000 --no-pager --output short-iso";
    output("journalctl", arguments).await
}

async fn output(program: &'static str, arguments: &str) -> Result<String> {
    let mut command = Command::new(program);
    command
        .args(arguments.split(' '))
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let done = command.output().await.context(program)?;
    ensure!(
        done.status.success(),
        "{program}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(String::from_utf8_lossy_owned(done.stdout))
}
