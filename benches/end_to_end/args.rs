//! The command line.

use std::path::PathBuf;

use anyhow::Context;
use clap::Parser;
use overlay_bench::cargo::CargoArgs;
use overlay_bench::test_mode;
use overlay_lab::Wire;

use crate::peer::Peer;

/// Measures overlay-dp from container to container, in turns with its peers.
#[derive(Parser)]
#[command(bin_name = "cargo bench -p overlay-dp --bench end_to_end --")]
pub struct Args {
    /// Only what has one of these words in its name, such as 'udp', 'p99' or 'stream'
    #[arg(value_name = "WORD")]
    words: Vec<String>,
    /// The same, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "WORDS")]
    only: Vec<String>,
    /// What the cables do with super-packets [default: gso and mtu; with --long also mtu+gro and tun]
    #[arg(long = "wire", value_name = "WIRES", value_delimiter = ',')]
    pub named_wires: Vec<Wire>,
    /// Who takes part [default: bare, kernel, xdp, redirect, xdp-uplink, redirect-uplink, auto, encrypted, policies, vip, aliased, vip-older]
    #[arg(long = "peer", value_delimiter = ',')]
    peers: Vec<Peer>,
    /// Docker's own overlay, too: two daemons in a swarm. Needs Docker to be installed, running or
    /// not
    #[arg(long)]
    docker: bool,
    /// Separate swarms in place of the default peers: swarm, swarm-older, mesh and mesh-twin. Needs 'cargo xtask build-engines'
    #[arg(long)]
    swarm: bool,
    /// Puts the swarms' nodes on one bridge, instead of two subnets behind a router
    #[arg(long, requires = "swarm")]
    pub bridge: bool,
    /// How often it is everyone's turn [default: 11, or 20 with --long]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// The CPUs of who sends and of who answers
    #[arg(long, value_delimiter = ',', default_values = ["0"])]
    pub cpus: Vec<usize>,
    /// The same for TCP streams
    #[arg(long, value_delimiter = ',', default_values = ["0"])]
    pub stream_cpus: Vec<usize>,
    /// The CPU that counts live frames, which are sent by the first of the others
    #[arg(long, default_value = "1")]
    pub watching_cpu: usize,
    /// Fail when a ratio to kernel vxlan is worse than in this file, which an earlier run has left
    #[arg(long, value_name = "FILE", value_parser = from_workspace)]
    pub baseline: Option<PathBuf>,
    /// Also fail if nothing that was measured has a limit
    #[arg(long)]
    pub strict: bool,
    /// What cargo adds
    #[command(flatten)]
    pub cargo: CargoArgs,
}

impl Args {
    /// Whether something of this name is to be measured.
    pub fn wants(&self, name: &str) -> bool {
        let name = name.to_lowercase();
        let mut words = self.words.iter().chain(&self.only).peekable();
        words.peek().is_none() || words.any(|word| name.contains(&word.to_lowercase()))
    }

    pub fn takes_part(&self, peer: Peer) -> bool {
        let is_default = self.peers.is_empty() && !self.swarm && Peer::UNASKED.contains(&peer);
        is_default
            || self.peers.contains(&peer)
            || (self.docker && peer == Peer::Docker)
            || (self.swarm && Peer::SWARMS.contains(&peer))
    }

    pub fn rounds(&self) -> u32 {
        let usual = if self.cargo.long { 20 } else { 11 };
        if test_mode() {
            1
        } else {
            self.rounds.unwrap_or(usual)
        }
    }

    /// The kinds of wires to measure on.
    pub fn wires(&self) -> &[Wire] {
        if !self.named_wires.is_empty() {
            &self.named_wires
        } else if self.cargo.long {
            &Wire::ALL
        } else {
            &[Wire::Gso, Wire::Mtu]
        }
    }

    /// Whether the user has asked for particular results, and so wants to see all of them.
    pub fn is_selective(&self) -> bool {
        self.swarm
            || self.docker
            || !(self.peers.is_empty() && self.words.is_empty() && self.only.is_empty())
    }

    pub fn first_cpu(&self) -> usize {
        self.cpus.first().copied().unwrap_or_default()
    }

    pub fn last_cpu(&self) -> usize {
        self.cpus.last().copied().unwrap_or_default()
    }
}

/// Cargo runs benches in their package's directory, so also look in the workspace's.
fn from_workspace(file: &str) -> anyhow::Result<PathBuf> {
    let root = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    [PathBuf::from(file), root.join(file)]
        .into_iter()
        .find(|path| path.is_file())
        .with_context(|| format!("no file {file}"))
}
