//! The arguments that benchmarks share, most of which cargo adds.

use clap::Args;

/// To flatten into a benchmark's own arguments.
#[derive(Args)]
pub struct CargoArgs {
    #[arg(long, hide = true)]
    bench: bool,
    /// Everything once, quickly
    #[arg(long)]
    test: bool,
    /// All cases, at full size
    #[arg(long)]
    pub long: bool,
    /// Whether cargo only asks what there is.
    #[arg(long, hide = true)]
    pub list: bool,
    #[arg(long, hide = true)]
    format: Option<String>,
}
