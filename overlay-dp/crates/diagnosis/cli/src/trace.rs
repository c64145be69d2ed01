//! `trace`

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Args;
use overlay_api::Instance;
use overlay_api::client::post;
use overlay_api::trace::{Connect, Connection, Protocol, Trace, TraceRequest};
use overlay_core::shell;

use super::print;

/// `trace`
#[derive(Debug, Args)]
#[command(
    after_help = "Resolves the receiver as the sender would, runs a packet through the programs and tables of both \
    hosts, and reads the receiver's sockets. It covers each task of a service, and works from any host. For TCP, it then opens \
    one real connection from the sender, and closes it at once. The exit status is 1 if something stops the packet for any task, and 0 otherwise, even if nothing listens.

Examples:
  overlay-dp trace shop_web db --port 5432
  overlay-dp trace shop_web api.example.com --port 443
  overlay-dp trace test.1 10.0.0.9 --proto tcp --port 443
  overlay-dp trace test.1 test.2 --size 1500        # what happens to packets that are too large
  overlay-dp trace 203.0.113.9 host2 --proto tcp --port 8080    # from outside to a published port"
)]
pub struct TraceArgs {
    /// Sender: a container's name or address, a service, or a client's address outside
    from: String,
    /// Receiver: a name as the sender uses it, an address, or 'gateway'; from outside, a host or a service
    to: String,
    /// Network, if both are on several
    #[arg(long)]
    network: Option<String>,
    /// Protocol to send [default: tcp with --port, otherwise icmp]
    #[arg(long = "proto", value_enum)]
    protocol: Option<Protocol>,
    /// Destination port for TCP or UDP; 443/tcp also sets the protocol [default: 80]
    #[arg(long, value_parser = parse_port)]
    port: Option<(u16, Option<Protocol>)>,
    /// Length of the packet in bytes, including the IP header
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(28..=3000))]
    size: Option<u16>,
    /// Only predict, and open no real connection
    #[arg(long)]
    no_connect: bool,
    /// Also connect to an address outside the cluster's hosts and networks
    #[arg(long, conflicts_with = "no_connect")]
    connect: bool,
}

/// Parses a port as policies write it: `443` or `443/tcp`.
fn parse_port(text: &str) -> Result<(u16, Option<Protocol>), &'static str> {
    const EXPECTED: &str = "expected a port such as 443, 443/tcp or 53/udp";
    let (port, protocol) = match text.split_once('/') {
        None => (text, None),
        Some((port, "tcp" | "TCP")) => (port, Some(Protocol::Tcp)),
        Some((port, "udp" | "UDP")) => (port, Some(Protocol::Udp)),
        Some(_) => return Err(EXPECTED),
    };
    Ok((port.parse().map_err(|_| EXPECTED)?, protocol))
}

/// Traces a packet, and prints the result. The exit status is 1 if the packet does not arrive.
pub async fn trace(instance: &Instance, json: bool, args: TraceArgs) -> Result<ExitCode> {
    if let Some((name, port)) = args.to.split_once(':')
        && parse_port(port).is_ok()
    {
        let name = shell::quote(name);
        bail!("the port is an option: write '{name} --port {port}'");
    }
    let (port, protocol) = match args.port {
        None => (80, args.protocol.unwrap_or_default()),
        Some((_, Some(own))) if args.protocol.is_some_and(|other| other != own) => {
            bail!("--port and --proto name different protocols: omit --proto")
        }
        Some((port, own)) => (port, own.or(args.protocol).unwrap_or(Protocol::Tcp)),
    };
    ensure!(
        !args.connect || protocol == Protocol::Tcp,
        "--connect needs a TCP port: add one with --port"
    );
    let reach = if args.connect {
        Connect::Anywhere
    } else {
        Connect::Cluster
    };
    let ask = TraceRequest {
        from: args.from,
        to: args.to,
        network: args.network,
        protocol,
        port,
        size: args.size,
        connect: (protocol == Protocol::Tcp && !args.no_connect).then_some(reach),
    };
    let trace: Trace = post(instance, "/v1/trace", &ask).await?;
    print(json, &trace, || render(&trace))?;
    // The text already ends with the conclusion.
    ensure!(trace.arrives || !json, "{}", trace.conclusion);
    Ok(if trace.arrives {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn render(trace: &Trace) -> String {
    let mut text = format!("{}\n", trace.packet);
    for (number, step) in (1..).zip(&trace.steps) {
        let mark = if step.good { "" } else { "FAILS: " };
        text += &format!("\n{number}  {} {}: {mark}{}", step.host, step.at, step.says);
        for detail in &step.details {
            text += &format!("\n     {detail}");
        }
        if let Some(advice) = &step.advice {
            text += &format!("\n     -> {advice}");
        }
    }
    text.extend(trace.connection.iter().map(|connection| match connection {
        Connection::Established => "\n\nA real connection was established, and closed.".to_owned(),
        Connection::Failed { last_seen, .. } if trace.conclusion.contains(last_seen) => {
            String::new()
        }
        Connection::Failed {
            error, last_seen, ..
        } => format!("\n\nA real connection FAILS, because {error}: {last_seen}."),
        Connection::Skipped { reason } => {
            format!("\n\nNo real connection was tried, because {reason}.")
        }
    }));
    let differences = Vec::from_iter(trace.paths.iter().filter_map(|path| {
        Some(format!(
            "\n  - {}: {}",
            path.name,
            path.problem.as_ref()?.explanation()
        ))
    }));
    let traced = trace
        .paths
        .iter()
        .filter(|path| path.skipped.is_none())
        .count();
    if !differences.is_empty() {
        text += &format!("\n\nOf {traced} paths, these fail:{}", differences.concat());
    } else if traced > 1 {
        text += &format!("\n\nAll {traced} paths have this result.");
    }
    let unchecked = trace
        .steps
        .iter()
        .flat_map(|step| step.unchecked.clone())
        .filter(|_| trace.arrives && trace.connection != Some(Connection::Established));
    let skipped = trace.paths.iter().filter_map(|path| {
        Some(format!(
            "the path {}: {}",
            path.name,
            path.skipped.as_ref()?
        ))
    });
    let unchecked: String = unchecked
        .chain(skipped)
        .map(|what| format!("\n  - {what}"))
        .collect();
    if !unchecked.is_empty() {
        text += &format!("\n\nNot checked:{unchecked}");
    }
    text += &format!("\n\n{}", trace.conclusion);
    overlay_api::container::adapt_remedies(&mut text);
    text
}
