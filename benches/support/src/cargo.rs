//! What cargo adds to the command line of a benchmark.

use clap::Args;

/// To flatten into a benchmark's own arguments.
#[derive(Args)]
pub struct CargoArgs {
    #[arg(long, hide = true)]
    bench: bool,
    /// Everything once, quickly
    #[arg(long)]
    test: bool,
    /// Whether cargo only asks what there is.
    #[arg(long, hide = true)]
    pub list: bool,
    #[arg(long, hide = true)]
    format: Option<String>,
}
