//! `dist`: makes all files of a release in target/dist. The Debian package comes first, and the
//! other packages are made from its files.

mod image;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum as _;

use crate::cross::Architecture;
use crate::process::{find_program, output, root, run, step};
use crate::{cargo_tools, dist};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Makes the release, for one architecture or for all.
///
/// # Errors
/// Returns an error if a dependency's license or source is not allowed, if a tool is missing, or if
/// a build fails.
pub fn make(only: Option<Architecture>) -> Result<()> {
    find_program("helm").context("helm packs the chart: install it")?;
    check_dependencies()?;
    let out = root().join("target/dist");
    let _ = fs::remove_dir_all(&out);
    fs::create_dir_all(&out)?;
    let all = Architecture::value_variants().iter().copied();
    for architecture in all.filter(|it| only.is_none_or(|only| only == *it)) {
        let built = dist::deb(false, Some(architecture))?;
        let deb = out.join(built.file_name().context("no package")?);
        fs::copy(&built, &deb)?;
        let tree = unpack(&deb)?;
        let name =
            |kind: &str| out.join(format!("overlay-dp-{VERSION}-{kind}-{architecture}.tar.gz"));
        tarball(&tree, &name("linux"))?;
        rpm(architecture, &out)?;
        image::make(
            architecture,
            &deb,
            &format!("overlay-dp:{VERSION}"),
            &name("image"),
        )?;
    }
    let chart = root().join("overlay-dp/dist/helm/overlay-dp");
    run(Command::new("helm")
        .arg("package")
        .arg(chart)
        .arg("--destination")
        .arg(&out))?;
    checksums(&out)?;
    step(format!("{} written", out.display()));
    Ok(())
}

/// Checks the licenses and sources of all that goes into the program and its eBPF objects.
fn check_dependencies() -> Result<()> {
    let deny = cargo_tools::CARGO_DENY.ensure()?;
    step("checking licenses and sources");
    for manifest in ["overlay-dp/Cargo.toml", "overlay-ebpf/Cargo.toml"] {
        run(Command::new(&deny)
            .current_dir(root())
            .args([
                "--locked",
                "--exclude-dev",
                "--manifest-path",
                manifest,
                "check",
            ])
            .args([
                "--deny",
                "warnings",
                "--config",
                "overlay-dp/dist/deny.toml",
            ])
            .args(["licenses", "sources"]))?;
    }
    Ok(())
}

/// Unpacks the package to where `overlay-dp/Cargo.toml` has the RPM's files.
fn unpack(deb: &Path) -> Result<PathBuf> {
    let tree = root().join("target/dist-tree");
    let _ = fs::remove_dir_all(&tree);
    run(Command::new("dpkg-deb")
        .arg("--extract")
        .arg(deb)
        .arg(&tree))?;
    fs::copy(
        root().join("LICENSE"),
        tree.join("usr/share/doc/overlay-dp/LICENSE"),
    )?;
    Ok(tree)
}

fn tarball(tree: &Path, path: &Path) -> Result<()> {
    run(Command::new("tar")
        .args([
            "--sort=name",
            "--owner=0",
            "--group=0",
            "--numeric-owner",
            "-czf",
        ])
        .arg(path)
        .arg("-C")
        .arg(tree)
        .arg("usr"))
}

fn rpm(architecture: Architecture, out: &Path) -> Result<()> {
    run(Command::new(cargo_tools::CARGO_GENERATE_RPM.ensure()?)
        .current_dir(root())
        .args([
            "--package",
            "overlay-dp",
            "--arch",
            architecture.name(),
            "--output",
        ])
        .arg(out))
}

fn checksums(out: &Path) -> Result<()> {
    let names = fs::read_dir(out)?.map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    let sums = output(Command::new("sha256sum").current_dir(out).args(names));
    Ok(fs::write(
        out.join("SHA256SUMS"),
        sums.context("sha256sum has failed")?,
    )?)
}
