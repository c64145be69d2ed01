//! The options of `stack`. The crate `overlay-swarm` carries the command out.

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use serde::Serialize;

/// The commands of `stack`.
#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Check the labels and networks in a stack or Compose file, and show who may reach whom
    #[command(
        after_help = "Needs neither an agent nor Docker, and exits with 1 if there is a mistake. On a manager of Swarm, it also \
reports the changes to existing networks that 'docker stack deploy' would ignore.

Examples:
  overlay-dp stack check -c shop.yml shop
  docker stack config -c shop.yml | overlay-dp stack check -c -"
    )]
    Check {
        /// Stack or Compose file, or - for standard input; repeat to merge several files
        #[arg(
            short,
            long = "compose-file",
            short_alias = 'f',
            value_name = "FILE",
            required = true
        )]
        compose_files: Vec<PathBuf>,
        /// Name of the stack or Compose project
        stack: Option<String>,
        /// Docker's API socket [default: that of DOCKER_HOST or Docker's context, else /run/docker.sock]
        #[arg(long, value_name = "PATH")]
        docker_socket: Option<PathBuf>,
    },
}

/// Prints the result of a check.
///
/// # Errors
/// Fails if standard output can't be written.
pub fn print_report(json: bool, report: &(impl Serialize + Display)) -> Result<()> {
    super::print(json, report, || report.to_string().trim_end().to_owned())
}
