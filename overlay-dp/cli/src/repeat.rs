//! `--if-not-exists`, which every `create` and `add` takes.

use clap::Args;

/// Lets a script run again.
#[derive(Clone, Copy, Debug, Args)]
pub struct Repeat {
    /// Succeed without a change if an equal one exists; if it differs, fail and say how
    #[arg(long)]
    if_not_exists: bool,
}

impl Repeat {
    /// The URI of the request that creates the object at `path`.
    pub fn uri(self, path: &str) -> String {
        match self.if_not_exists {
            true => format!("{path}?if_not_exists=true"),
            false => path.to_owned(),
        }
    }
}
