//! `docker`, and the Docker options of `attach`.

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Subcommand};
use overlay_api::Instance;
use overlay_api::client::post;
use overlay_api::docker::{DockerCreate, DockerNetwork};

use super::batch::Batch;
use super::lines;

/// `docker`
#[derive(Debug, Subcommand)]
pub enum DockerCommand {
    /// Create Docker networks for networks of the cluster, with the same names
    #[command(
        after_help = "Equivalent to 'docker network create -d overlay-dp --ipam-driver overlay-dp' with the \
    network's name, subnets and gateways, so that 'docker run --ip' works as well. Undo it with 'docker network rm'.

Examples:
  overlay-dp network create uber-net
  overlay-dp docker create uber-net --everywhere
  docker run -d --name test.1 --network uber-net nginx"
    )]
    Create {
        /// Names
        #[arg(required = true)]
        names: Vec<String>,
        /// Create them on every host, including hosts that join later
        #[arg(long)]
        everywhere: bool,
        /// Has no effect: this command always succeeds for a network that Docker has already
        #[arg(long)]
        if_not_exists: bool,
    },
}

pub(super) async fn run(instance: &Instance, json: bool, command: DockerCommand) -> Result<()> {
    let DockerCommand::Create {
        names, everywhere, ..
    } = command;
    let ask = async |name| {
        let body = DockerCreate { name, everywhere };
        post(instance, "/v1/docker/networks", &body).await
    };
    let made: Batch<DockerNetwork> = Batch::of(names, ask).await;
    let mut all = made.done.iter();
    if let Some(warning) = all.find_map(|network| network.warning.as_ref()) {
        eprintln!("warning: {warning}");
    }
    made.print(json, |made| {
        lines(made, |network| {
            let subnets: Vec<String> = network.subnets.iter().map(ToString::to_string).collect();
            format!("{}: {}, {}", network.name, subnets.join(", "), network.id)
        })
    })
}

/// Where Docker listens by default.
const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Docker options of `attach`.
#[derive(Debug, Args)]
pub struct DockerArgs {
    /// Socket of the network driver 'overlay-dp' for Docker, or 'off' [default:
    /// /run/docker/plugins/overlay-dp.sock; off for instances other than the default one]
    #[arg(long, value_name = "PATH|off")]
    pub docker_plugin: Option<PathBuf>,
    /// Docker's API socket, which the driver needs
    #[arg(long, default_value = DOCKER_SOCKET, value_name = "PATH")]
    pub docker_socket: PathBuf,
}

impl DockerArgs {
    /// Whether the user has named another socket than the default one.
    pub fn names_socket(&self) -> bool {
        self.docker_socket != *DOCKER_SOCKET
    }
}
