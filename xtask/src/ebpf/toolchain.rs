//! The compiler and linker for the eBPF programs.
//!
//! The compiler is the workspace's. Rust comes without a compiled `core` for this target, so it
//! needs the library's source. The linker uses the compiler's own LLVM, and so can always read its
//! bitcode.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::process::{foreign_cargo, in_workspace, output, run, step, tools};

const LINKER_VERSION: &str = "0.13.0";
/// Relative to the sysroot.
const CORE_SOURCE: &str = "lib/rustlib/src/rust/library/core/Cargo.toml";

/// The workspace's Rust toolchain.
pub struct Toolchain {
    /// The first line of `rustc -vV`.
    rustc: String,
    /// The version of its LLVM, such as `23.1.5`.
    llvm: String,
    /// Its directory.
    pub sysroot: PathBuf,
}

impl Toolchain {
    /// Asks `rustc` about itself, and installs nothing.
    ///
    /// # Errors
    /// Returns an error if it doesn't answer.
    pub fn find() -> Result<Self> {
        let rustc = |option| output(in_workspace("rustc").arg(option)).context("can't run rustc");
        Self::parse(&rustc("-vV")?, &rustc("--print=sysroot")?).context("rustc without a version")
    }

    fn parse(versions: &str, sysroot: &str) -> Option<Self> {
        let mut lines = versions.lines();
        let rustc = lines.next()?;
        let llvm = lines.find_map(|line| line.strip_prefix("LLVM version: "))?;
        Some(Self {
            rustc: rustc.to_owned(),
            llvm: llvm.to_owned(),
            sysroot: sysroot.trim().into(),
        })
    }

    /// Whether it has the source of `core`.
    pub fn can_build_core(&self) -> bool {
        self.sysroot.join(CORE_SOURCE).is_file()
    }

    /// Returns a cargo that accepts `-Z` options. Installs the source of `core` if it is missing.
    ///
    /// # Errors
    /// Returns an error if that can't be installed.
    pub fn unstable_cargo(&self) -> Result<Command> {
        if !self.can_build_core() {
            run(in_workspace("rustup").args(["component", "add", "rust-src"]))
                .context("the eBPF programs need rustup's Rust, with the component rust-src")?;
        }
        let mut command = self.cargo();
        command.env("RUSTC_BOOTSTRAP", "1");
        Ok(command)
    }

    /// Returns the versions of the compiler, its LLVM and the linker, as one line.
    pub fn versions(&self) -> String {
        let Self { rustc, llvm, .. } = self;
        format!("{rustc}, LLVM {llvm}, bpf-linker {LINKER_VERSION}")
    }

    /// Returns bpf-linker from target/tools, in the pinned version. Compiles it if there is none
    /// for this toolchain.
    ///
    /// # Errors
    /// Returns an error if it can't be compiled.
    pub fn linker(&self) -> Result<PathBuf> {
        let prefix = tools()?.join("bpf-linker");
        let linker = prefix.join("bin/bpf-linker");
        let library = self.llvm_library()?;
        let plain_name = prefix.join("lib/libLLVM.so");
        let version = output(Command::new(&linker).arg("--version")).unwrap_or_default();
        if version.split_whitespace().last() == Some(LINKER_VERSION)
            && fs::read_link(&plain_name).is_ok_and(|target| target == library)
        {
            return Ok(linker);
        }
        step(format!(
            "compiling bpf-linker {LINKER_VERSION} into target/tools (once, about a minute)"
        ));
        if prefix.exists() {
            fs::remove_dir_all(&prefix)?;
        }
        // Its build looks for the plain name, and the loader for the full one in the same place.
        fs::create_dir_all(prefix.join("lib"))?;
        symlink(&library, &plain_name)?;
        let full_name = library.file_name().unwrap_or_default();
        symlink(&library, plain_name.with_file_name(full_name))?;
        let major = self.llvm.split('.').next().unwrap_or_default();
        run(self
            .cargo()
            .args(["install", "bpf-linker", "--version", LINKER_VERSION])
            .args(["--locked", "--no-default-features", "--features"])
            .args([format!("llvm-{major}").as_str(), "--root"])
            .arg(&prefix)
            // This isn't a project of this workspace, so it must not use its target directory.
            .current_dir("/")
            .env("LLVM_PREFIX", &prefix))
        .with_context(|| format!("can't build bpf-linker {LINKER_VERSION} for LLVM {major}"))?;
        Ok(linker)
    }

    fn cargo(&self) -> Command {
        let program = |name| self.sysroot.join("bin").join(name);
        foreign_cargo(&program("cargo"), &program("rustc"))
    }

    fn llvm_library(&self) -> Result<PathBuf> {
        for entry in fs::read_dir(self.sysroot.join("lib"))? {
            let entry = entry?;
            if entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(b"libLLVM.so.")
            {
                return Ok(entry.path());
            }
        }
        let sysroot = self.sysroot.display();
        bail!("the Rust in {sysroot} has no LLVM library of its own: install Rust with rustup")
    }
}

#[cfg(test)]
mod tests {
    use super::Toolchain;

    #[test]
    fn reads_rustc_versions() {
        let text = "rustc 1.100.1 (abc 2026-11-25)\nrelease: 1.100.1\nLLVM version: 23.1.5\n";
        assert_eq!(
            Toolchain::parse(text, "/rust\n").unwrap().versions(),
            "rustc 1.100.1 (abc 2026-11-25), LLVM 23.1.5, bpf-linker 0.13.0"
        );
        assert!(Toolchain::parse("rustc 1.100.1\n", "/rust\n").is_none());
    }
}
