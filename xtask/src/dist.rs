//! `man` and `deb`: builds the manual pages and the Debian package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cross::{self, Architecture};
use crate::process::{AGENT_AS_TESTED, cargo, output, root, run, step};
use crate::{cargo_tools, ebpf, glibc, packages};

/// Where Debian's shells look for completions, below /usr/share, and the names of the files.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "bash-completion/completions", "overlay-dp"),
    ("zsh", "zsh/vendor-completions", "_overlay-dp"),
    ("fish", "fish/vendor_completions.d", "overlay-dp.fish"),
];

/// Writes the manual pages to target/man.
///
/// # Errors
/// Returns an error if the binary can't be built or run.
pub fn man() -> Result<()> {
    ebpf::build()?;
    let dir = root().join("target/man");
    write_man(&binary("dev")?, &dir)?;
    step(format!("{} pages in {}", count(&dir)?, dir.display()));
    Ok(())
}

/// Builds target/debian/overlay-dp_*.deb. With `debug`, the binary isn't optimized. `architecture`
/// is this machine's by default.
///
/// # Errors
/// Returns an error if a tool is missing and can't be installed, or if the build fails.
pub fn deb(debug: bool, architecture: Option<Architecture>) -> Result<PathBuf> {
    packages::ensure(&[&packages::DEB])?;
    ebpf::build()?;
    let cargo_deb = cargo_tools::CARGO_DEB.ensure()?;
    let profile = if debug { "dev" } else { "release" };
    let foreign = architecture.filter(|wanted| wanted.is_foreign());
    let mut packaging = Command::new(cargo_deb);
    // The program writes its own manual pages and completions, so one that runs here is needed.
    let native = binary(profile)?;
    let mut packed = native.clone();
    if let Some(foreign) = foreign {
        cross::build(foreign, profile)?;
        packaging.args(["--target", &foreign.target()]);
        let target = root().join("target");
        packed = target
            .join(foreign.target())
            .join(packed.strip_prefix(&target)?);
    }
    assets(&native, &packed.with_file_name("deb-assets"))?;
    glibc::check(&packed)?;
    if debug {
        // Compressing well takes longer than building.
        packaging.arg("--fast");
    }
    step("packaging");
    let dir = root().join("target/debian");
    run(packaging
        .current_dir(root())
        .args([
            "--package",
            "overlay-dp",
            "--no-build",
            "--no-dbgsym",
            "--strip",
        ])
        .args(["--profile", profile, "--output"])
        .arg(format!("{}/", dir.display())))?;
    let made = newest(&dir)?;
    step(format!("{} written", made.display()));
    Ok(made)
}

/// Builds the binary.
pub fn binary(profile: &str) -> Result<PathBuf> {
    step(format!("building overlay-dp ({profile})"));
    let mut build = cargo();
    build.arg("build");
    let dir = if profile == "dev" {
        build.args(AGENT_AS_TESTED);
        "debug"
    } else {
        build.args(["--locked", "--package", "overlay-dp", "--profile", profile]);
        profile
    };
    run(&mut build)?;
    Ok(root().join("target").join(dir).join("overlay-dp"))
}

fn write_man(binary: &Path, dir: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(dir);
    run(Command::new(binary).arg("man").arg(dir))
}

/// Creates the files that cargo-deb packs besides the binary: see `overlay-dp/Cargo.toml`.
fn assets(binary: &Path, dir: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(dir);
    write_man(binary, &dir.join("man"))?;
    // cargo-deb compresses nothing that is below target.
    run(Command::new("gzip").arg("-9nr").arg(dir.join("man")))?;
    for (shell, place, name) in COMPLETIONS {
        let script = output(Command::new(binary).args(["completion", shell]))
            .with_context(|| format!("no completion for {shell}"))?;
        let place = dir.join("share").join(place);
        fs::create_dir_all(&place)?;
        fs::write(place.join(name), script)?;
    }
    Ok(())
}

fn count(dir: &Path) -> Result<usize> {
    Ok(fs::read_dir(dir)?.count())
}

fn newest(dir: &Path) -> Result<PathBuf> {
    let files = fs::read_dir(dir)?.flatten().map(|file| file.path());
    let debs = files.filter(|file| file.extension().is_some_and(|ext| ext == "deb"));
    let newest = debs.max_by_key(|file| fs::metadata(file).and_then(|m| m.modified()).ok());
    newest.with_context(|| format!("no package in {}", dir.display()))
}
