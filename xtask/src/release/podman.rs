//! A podman whose images and logins are apart from the user's.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use tempfile::TempDir;

use crate::packages::{self, Package, package};
use crate::process::root;

const PODMAN: [Package; 2] = [
    package("podman", "podman", "builds the image"),
    package("runc", "runc", "runs the image's build steps"),
];

/// Dropping this removes its storage.
pub struct Podman {
    dir: TempDir,
    /// podman limits the length of this path.
    run_dir: TempDir,
}

impl Podman {
    /// Creates an empty storage. Installs podman if it is missing.
    pub fn new() -> Result<Podman> {
        packages::ensure(&[&PODMAN])?;
        Ok(Podman {
            dir: TempDir::with_prefix_in("podman-", root().join("target"))?,
            run_dir: TempDir::with_prefix_in("overlay-dp-image-", "/run")?,
        })
    }

    /// A path for a file that is removed with the storage.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The command with these first arguments.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut podman = Command::new("podman");
        podman
            // This driver needs no mounts.
            .arg("--storage-driver=vfs")
            .args(["--cgroup-manager=cgroupfs", "--runtime=runc", "--root"])
            .arg(self.scratch("storage"))
            .arg("--runroot")
            .arg(self.run_dir.path())
            .args(arguments)
            .env("REGISTRY_AUTH_FILE", self.run_dir.path().join("auth.json"));
        podman
    }
}
