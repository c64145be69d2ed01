//! A kernel from Debian's source with little more than the options that overlay-dp requires. Like that
//! of Raspberry Pi OS, it has neither AF_XDP, BTF nor UDP socket diagnostics.

use std::fs;
use std::process::Command;

use anyhow::Result;

use super::Kernel;
use crate::packages::{self, Package, package};
use crate::process::{root, run, step};

/// Its name on the command line.
pub const NAME: &str = "minimal";

const SOURCE: Package = package(
    "linux-source-6.12",
    "/usr/src/linux-source-6.12.tar.xz",
    "the source of the minimal kernel",
);
const TOOLS: [Package; 5] = [
    package("make", "make", "builds that kernel"),
    package("flex", "flex", "builds that kernel"),
    package("bison", "bison", "builds that kernel"),
    package("bc", "bc", "builds that kernel"),
    package("libelf-dev", "/usr/include/libelf.h", "builds that kernel"),
];

/// Builds the kernel in target/kernels, unless it is up to date.
///
/// # Errors
/// Fails if the source can't be installed, or doesn't compile.
pub fn build() -> Result<Kernel> {
    packages::ensure(&[&[SOURCE], &TOOLS])?;
    let dir = root().join("target/kernels").join(NAME);
    step("building the minimal kernel");
    if !dir.join(".config").exists() {
        fs::create_dir_all(&dir)?;
        run(Command::new("tar")
            .args(["--strip-components=1", "-xf", SOURCE.proof])
            .current_dir(&dir))?;
    }
    let config = root().join("xtask/src/kernels/minimal.config");
    let jobs = format!("-j{}", std::thread::available_parallelism()?);
    for targets in [&["allnoconfig"][..], &["bzImage", "modules"]] {
        run(Command::new("make")
            .args(["-s", &jobs])
            .args(targets)
            .env("KCONFIG_ALLCONFIG", &config)
            .current_dir(&dir))?;
    }
    Ok(Kernel {
        release: fs::read_to_string(dir.join("include/config/kernel.release"))?
            .trim()
            .to_owned(),
        image: dir.join("arch/x86/boot/bzImage"),
        modules: dir,
    })
}
