//! What all `ls` commands share.

use std::collections::HashSet;

use anyhow::Result;
use clap::Args;
use serde::Serialize;

use super::print;

/// How a list is printed.
#[derive(Clone, Copy, Debug, Args)]
pub struct Listing {
    /// Print only names or addresses, one per line
    #[arg(short, long)]
    quiet: bool,
}

impl Listing {
    /// Prints the table of `rows`, or with `--quiet` each `name` once.
    pub(super) fn print<T: Serialize, N: ToString>(
        self,
        json: bool,
        rows: &[T],
        name: impl Fn(&T) -> N,
        table: impl FnOnce(&[T]) -> String,
    ) -> Result<()> {
        if !self.quiet {
            return print(json, &rows, || table(rows));
        }
        let mut names: Vec<String> = rows.iter().map(|row| name(row).to_string()).collect();
        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        // A script would take an empty line for a name.
        if names.is_empty() && !json {
            return Ok(());
        }
        print(json, &names, || names.join("\n"))
    }
}
