//! The options of `swarm`. The crate `overlay-swarm` carries the commands out.

mod render;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::{Args, Parser as _, Subcommand};
use overlay_api::consent::{Consent, RiskKind};

use super::args::Cli;
use super::duration::parse_limit;
pub use render::{print_status, print_test};

/// The options of `attach` that `swarm install` sets for each node.
const RESERVED: [&str; 7] = [
    "--join",
    "--token",
    "--on-exit",
    "--advertise-addr",
    "--host-name",
    "--instance",
    "--docker-",
];

/// `swarm`
#[derive(Debug, Args)]
pub struct SwarmArgs {
    /// Docker's API socket on this manager of the swarm [default: that of DOCKER_HOST or Docker's context, else
    /// /run/docker.sock]
    #[arg(long, global = true, value_name = "PATH")]
    pub docker_socket: Option<PathBuf>,
    /// What to do
    #[command(subcommand)]
    pub command: SwarmCommand,
}

/// The commands of `swarm`.
#[derive(Debug, Subcommand)]
pub enum SwarmCommand {
    /// Install, upgrade or repair the agent on all Linux nodes, and have Swarm keep it running
    #[command(
        after_help = "Checks each node's kernel and the UDP ports between the nodes first. Agents from a package stay as they \
        are. With another image or other options, replaces one agent at a time, and stops at the first failure.

Examples:
  overlay-dp swarm install --image registry.example.com/overlay-dp:0.10.0
  overlay-dp swarm install --image registry.example.com/overlay-dp:0.10.0 -- --metrics"
    )]
    Install(InstallArgs),
    /// Show each node's agent, version and findings, the networks, and unfinished migrations
    #[command(
        after_help = "It also works from the image while agents are down. The exit status is 1 if a node has findings.

Examples:
  overlay-dp swarm status
  overlay-dp swarm status --wait --timeout 10m"
    )]
    Status {
        /// Return when all nodes work
        #[arg(long)]
        wait: bool,
        /// How long to wait; a check that has begun is completed
        #[arg(long, requires = "wait", default_value = "5m", value_name = "TIME", value_parser = parse_limit)]
        timeout: Duration,
    },
    /// Prove the installation with real traffic between the nodes, and compare its speed with Docker's driver
    #[command(
        after_help = "Starts temporary services on temporary networks, and removes them afterwards. Each node checks the \
        next one, and the first two measure the speed for a few seconds. The exit status is 1 if a check fails.

Examples:
  overlay-dp swarm test
  overlay-dp swarm test --no-encryption node2 node5"
    )]
    Test(TestArgs),
    /// Remove the agents that 'swarm install' has installed, unless their networks are in use
    #[command(after_help = "Examples:
  overlay-dp swarm uninstall")]
    Uninstall {
        /// Go on although agents or nodes are down, and leave the agents that can't be reached
        #[arg(long)]
        force: bool,
    },
    /// Replace a service's tasks, if they stay on the nodes with their data
    #[command(
        after_help = "Unlike 'docker service update --force', it refuses if a task could start without its data, or \
        if a finished task would run again.

Examples:
  overlay-dp swarm restart shop_db"
    )]
    Restart {
        /// Name of the service in Swarm
        service: String,
        /// Only begin the restart, and don't wait for the new tasks
        #[arg(short, long)]
        detach: bool,
        /// The accepted risks
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Delete the agent that 'swarm install' has installed on this node, with its state
    #[command(
        after_help = "Works on any node, also if its agent doesn't start. The node's containers lose the cluster's \
        networks. An active node then joins again by itself, and Swarm replaces its tasks.

Examples:
  overlay-dp swarm reset node2"
    )]
    Reset {
        /// Hostname of this node, as a confirmation
        node: String,
        /// Reset even if Swarm may start tasks with volumes on other nodes
        #[arg(long)]
        force: bool,
    },
    /// Show or set whether hosts are promoted, demoted and removed with their nodes
    #[command(after_help = "Examples:
  overlay-dp swarm follow
  overlay-dp swarm follow on")]
    Follow {
        /// New setting
        #[arg(value_parser = ["on", "off"])]
        setting: Option<String>,
    },
    /// Change a network's driver, using rolling updates of its services or one pause
    #[command(
        after_help = "The network keeps its name, subnet, labels and options, and services and containers keep their \
        aliases. After an interruption, the same command resumes. The way back needs no agent.

Examples:
  overlay-dp swarm migrate --dry-run shop_default
  overlay-dp swarm migrate shop_default
  overlay-dp swarm migrate --pause --subnet 172.28.0.0/24 shop_default
  overlay-dp swarm migrate --to overlay shop_default
  overlay-dp swarm migrate --to overlay --all --pause --accept policies,faults,unchecked"
    )]
    Migrate(MigrateArgs),
    /// Take one step of an installation on this node
    #[command(
        hide = true,
        after_help = r#"Example:
  overlay-dp swarm step '"Health"'"#
    )]
    Step {
        /// The step, as JSON
        request: String,
    },
}

/// The options with which an operator accepts risks.
#[derive(Debug, Args)]
pub struct ConsentArgs {
    /// Go on in spite of these risks, separated by commas
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    accept: Vec<RiskKind>,
    /// Accept all risks except repeated-tasks and unpinned-data, even the loss of data
    #[arg(long)]
    force: bool,
}

impl From<ConsentArgs> for Consent {
    fn from(args: ConsentArgs) -> Self {
        Self::new(&args.accept, args.force)
    }
}

/// The options of `swarm install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// Image of overlay-dp that all nodes can pull, or have loaded
    #[arg(long, value_name = "REF")]
    pub image: String,
    /// Send the registry credentials from 'docker login' to the nodes
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Send the containers' traffic between the nodes' addresses in this subnet [default: as before; at first
    /// Swarm's --data-path-addr, else its --advertise-addr]
    #[arg(long, value_name = "CIDR")]
    pub data_path_subnet: Option<ipnetwork::IpNetwork>,
    /// Don't keep the options of the last installation
    #[arg(long)]
    pub reset_options: bool,
    /// Only check the nodes, and say what would change
    #[arg(long)]
    pub dry_run: bool,
    /// The accepted risks. An installation has none, and scripts may still name some.
    #[command(flatten)]
    pub consent: ConsentArgs,
    /// Options of 'attach' for all agents [default: those of the last installation]
    #[arg(last = true)]
    pub options: Vec<String>,
}

/// The options of `swarm migrate`.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// Names of the networks in Swarm
    #[arg(value_name = "NETWORK", required_unless_present = "all")]
    pub networks: Vec<String>,
    /// Move all networks that have the other driver
    #[arg(long, conflicts_with = "networks")]
    pub all: bool,
    /// New driver
    #[arg(long, default_value = "overlay-dp:swarm", value_name = "DRIVER", value_parser = ["overlay-dp:swarm", "overlay"])]
    pub to: String,
    /// Stop all services, and start them again: one restart instead of four
    #[arg(long)]
    pub pause: bool,
    /// New subnet of the network [default: its present one]
    #[arg(long, value_name = "CIDR")]
    pub subnet: Option<ipnetwork::Ipv4Network>,
    /// Add IPv6, so that published ports serve IPv6 clients
    #[arg(long)]
    pub ipv6: bool,
    /// Image of overlay-dp for the work on other nodes [default: that of this container, else the installed one]
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Only show the plan, and any problems that would prevent the migration
    #[arg(long)]
    pub dry_run: bool,
    /// The accepted risks
    #[command(flatten)]
    pub consent: ConsentArgs,
}

/// The options of `swarm test`.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// Hostnames or ids of the nodes [default: all]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// TCP port to publish, which must be unused, and open between the nodes [default: one from 30000 on]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Don't test an encrypted network
    #[arg(long)]
    pub no_encryption: bool,
    /// Image of overlay-dp for the tasks [default: that of this container, else the installed one]
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
}

/// Checks the options of `attach` that `swarm install` passes on.
///
/// # Errors
/// Names the first one that is invalid.
pub fn check_options(options: &[String]) -> Result<()> {
    for option in options.iter().filter_map(|word| word.split('=').next()) {
        ensure!(
            !RESERVED.iter().any(|reserved| option.starts_with(reserved)),
            "'swarm install' chooses {option} for each node: omit it"
        );
    }
    let words = ["overlay-dp", "attach"]
        .into_iter()
        .chain(options.iter().map(String::as_str));
    Cli::try_parse_from(words)
        .map(drop)
        .map_err(|error| anyhow!(super::usage::in_one_line(&error)))
}

/// Prints a command's result.
///
/// # Errors
/// Fails if standard output can't be written.
pub fn print_result(json: bool, result: &str) -> Result<()> {
    super::print(json, &serde_json::json!({"result": result}), || {
        result.to_owned()
    })
}
