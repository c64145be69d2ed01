//! The options of `stack`. The crate `overlay-swarm` carries the command out.

use std::fmt::Display;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use serde::Serialize;

use super::ignore_broken_pipe;
use super::visible::{visible, visible_json};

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
        /// Merge the files as Compose does, also if none of their networks names its driver
        #[arg(long)]
        compose: bool,
        /// Name of the stack or Compose project
        stack: Option<String>,
        /// Docker's API socket [default: that of DOCKER_HOST or Docker's context, else /run/docker.sock]
        #[arg(long, value_name = "PATH")]
        docker_socket: Option<PathBuf>,
    },
}

/// Prints the result of a check. It may be too large to hold in memory.
///
/// # Errors
/// Fails if standard output can't be written.
pub fn print_report(json: bool, report: &(impl Serialize + Display)) -> Result<()> {
    let mut out = Escaping {
        out: BufWriter::new(io::stdout().lock()),
        json,
    };
    let written = if json {
        serde_json::to_writer_pretty(&mut out, report)
            .map_err(io::Error::from)
            .and_then(|()| writeln!(out))
    } else {
        write!(out, "{report}")
    };
    ignore_broken_pipe(written.and_then(|()| out.flush()))
}

/// Makes hidden characters visible. Each write must consist of whole characters.
struct Escaping<W> {
    out: W,
    json: bool,
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        let text = if self.json {
            visible_json(&text)
        } else {
            visible(&text, &['\n'])
        };
        self.out.write_all(text.as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
