//! Builds the agent for another CPU architecture than this machine's.

use std::fmt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};
use clap::ValueEnum;

use crate::packages::{self, Package, package};
use crate::process::{cargo, find_program, output, run, step};

/// The CPU architectures that the agent runs on, by Debian's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Architecture {
    /// x86-64
    Amd64,
    /// 64-bit ARM
    Arm64,
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}

impl Architecture {
    /// Whether it is not this machine's.
    #[must_use]
    pub fn is_foreign(self) -> bool {
        self.name() != std::env::consts::ARCH
    }

    /// The architecture's name in Rust.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// The compilation target for rustc.
    #[must_use]
    pub fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.name())
    }

    /// The C compiler for this architecture, which also links, and the C library.
    fn packages(self) -> [Package; 2] {
        let compiler = "compiles and links for that CPU";
        let library = "that CPU's C library";
        match self {
            Self::Amd64 => [
                package("gcc-x86-64-linux-gnu", "x86_64-linux-gnu-gcc", compiler),
                package(
                    "libc6-dev-amd64-cross",
                    "/usr/x86_64-linux-gnu/include/stdlib.h",
                    library,
                ),
            ],
            Self::Arm64 => [
                package("gcc-aarch64-linux-gnu", "aarch64-linux-gnu-gcc", compiler),
                package(
                    "libc6-dev-arm64-cross",
                    "/usr/aarch64-linux-gnu/include/stdlib.h",
                    library,
                ),
            ],
        }
    }
}

/// Builds the agent for another CPU architecture.
///
/// # Errors
/// Returns an error if the compiler or Rust's library for it can't be installed, or the
/// build fails.
pub fn build(architecture: Architecture, profile: &str) -> Result<()> {
    let target = architecture.target();
    let packages = architecture.packages();
    packages::ensure(&[&packages])?;
    let compiler = packages[0].proof;
    add_target(&target)?;
    step(format!("building overlay-dp ({profile}, {target})"));
    let variable = target.replace('-', "_");
    run(cargo()
        .args([
            "build",
            "--locked",
            "--package",
            "overlay-dp",
            "--profile",
            profile,
        ])
        .args(["--target", &target])
        .env(format!("CC_{variable}"), compiler)
        .env(
            format!("CARGO_TARGET_{}_LINKER", variable.to_uppercase()),
            compiler,
        ))
}

/// Installs Rust's standard library for `target`, unless it is there.
fn add_target(target: &str) -> Result<()> {
    let library =
        output(Command::new("rustc").args(["--print", "target-libdir", "--target", target]));
    if library.is_some_and(|dir| Path::new(dir.trim()).is_dir()) {
        return Ok(());
    }
    if find_program("rustup").is_none() {
        bail!("Rust's library for {target} is missing: install it as your Rust was installed");
    }
    run(Command::new("rustup").args(["target", "add", target]))
}
