//! Cargo's subcommands that make and check packages, each in a pinned version.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::process::{cargo, output, run, step, tools};

/// Makes the Debian package.
pub const CARGO_DEB: Tool = Tool("cargo-deb", "3.8.0", &[]);
/// Makes the RPM.
pub const CARGO_GENERATE_RPM: Tool = Tool("cargo-generate-rpm", "0.21.1", &[]);
/// Checks the licenses and sources of dependencies.
pub const CARGO_DENY: Tool = Tool("cargo-deny", "0.19.0", &[]);
/// Collects the dependencies' licenses.
pub const CARGO_ABOUT: Tool = Tool("cargo-about", "0.9.3", &["--features=cli"]);

/// A program of crates.io: its name, its version, and options for `cargo install`.
#[derive(Clone, Copy)]
pub struct Tool(&'static str, &'static str, &'static [&'static str]);

impl Tool {
    /// Returns the program in the [`tools`] directory. Compiles it if it isn't there.
    ///
    /// # Errors
    /// Returns an error if it can't be compiled.
    pub fn ensure(self) -> Result<PathBuf> {
        let (Tool(name, version, options), tools) = (self, tools()?);
        let program = tools.join("bin").join(name);
        let found = output(Command::new(&program).arg("--version")).unwrap_or_default();
        if found.split_whitespace().any(|word| word == version) {
            return Ok(program);
        }
        step(format!(
            "compiling {name} {version} into {} (once, a few minutes)",
            tools.display()
        ));
        run(cargo()
            // A debug build, because optimizing takes long.
            .args([
                "install",
                name,
                "--version",
                version,
                "--locked",
                "--force",
                "--debug",
            ])
            .args(options)
            .env("CARGO_PROFILE_DEV_DEBUG", "0")
            // Its warnings are about the PATH and the tool's own dependencies.
            .arg("--quiet")
            .arg("--root")
            .arg(&tools)
            // This isn't a project of this workspace, so it must not use its target directory.
            .current_dir("/"))?;
        Ok(program)
    }
}
