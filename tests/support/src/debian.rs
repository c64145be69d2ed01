//! Programs of a newer Debian release: current container engines.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::process::{Background, search_path, wait_until};

/// Environment variable with the directory that `cargo xtask build-engines` creates.
const VARIABLE: &str = "OVERLAY_DP_ENGINES";
const STARTING: Duration = Duration::from_secs(10);
/// The mount namespace ends after this time.
const AT_MOST_SECONDS: u32 = 4 * 3600;

/// Shell script that makes a directory tree its root, with this machine's mounts in it. Nothing of
/// that is visible outside.
const ENTER: &str = r#"
set -e
mount --make-private /
mount --bind $1 $1
cd $1
mkdir -p old
for tree in dev proc run sys tmp; do mount --rbind /$tree $tree; done
pivot_root . old
mount --make-rprivate /old
umount -l /old
exec sleep $2
"#;

/// A mount namespace with that release's files, and this machine's devices, processes and `/run`.
#[derive(Debug)]
pub struct Debian {
    holder: Background,
}

impl Debian {
    /// The directory tree with current engines.
    ///
    /// # Errors
    /// Returns an error if the environment names none.
    pub fn tree() -> Result<PathBuf> {
        let tree = std::env::var_os(VARIABLE).map(PathBuf::from);
        tree.context("this needs current engines: run '$(cargo xtask build-engines)' first")
    }

    /// Enters the [tree](Debian::tree).
    ///
    /// # Errors
    /// Returns an error if there is none, or if it can't be entered.
    pub fn with_engines() -> Result<Debian> {
        let mut enter = Command::new("unshare");
        enter
            .args(["--mount", "--propagation", "unchanged"])
            .args(["sh", "-c", ENTER, "enter"])
            .arg(Debian::tree()?)
            .arg(AT_MOST_SECONDS.to_string())
            .env("PATH", search_path());
        let mut debian = Debian {
            holder: Background::start(enter)?,
        };
        let pid = debian.holder.pid();
        let command = Path::new("/proc").join(pid.to_string()).join("comm");
        wait_until("another Debian's files are mounted", STARTING, || {
            let name = std::fs::read_to_string(&command);
            name.is_ok_and(|name| name.trim() == "sleep") || !debian.holder.is_running()
        })?;
        ensure!(debian.holder.is_running(), "can't enter {VARIABLE}");
        Ok(debian)
    }

    /// Command prefix for running a program there.
    pub fn enter(&self) -> Vec<String> {
        let mounts = format!("--mount=/proc/{}/ns/mnt", self.holder.pid());
        vec!["nsenter".to_owned(), mounts, "--wdns=/".to_owned()]
    }
}
