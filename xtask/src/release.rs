//! `dist`: makes all files of a release in target/dist. The Debian package comes first, and the
//! other packages are made from its files.

pub mod image;
mod podman;
pub mod publish;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum as _};

use crate::cross::Architecture;
use crate::process::{find_program, output, root, run, step};
use crate::{cargo_tools, dist, glibc};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What to release, and under which name.
#[derive(Args)]
pub struct Options {
    /// For one kind of CPU only
    #[arg(long, value_name = "ARCH")]
    arch: Option<Architecture>,
    /// Where the image will be published, without a tag; the chart refers to it
    #[arg(long, value_name = "NAME", default_value = "overlay-dp")]
    image: String,
    /// The repository's URL, for the image's labels
    #[arg(long, value_name = "URL")]
    source: Option<String>,
}

/// Makes the release, for one architecture or for all.
///
/// # Errors
/// Returns an error if this machine's glibc is too new, if a dependency's license or source is not allowed, if a tool is missing, or if
/// a build fails.
pub fn make(options: &Options) -> Result<()> {
    glibc::check_builder()?;
    find_program("helm").context("helm packs the chart: install it")?;
    let architectures = options
        .arch
        .map_or(Architecture::value_variants().to_vec(), |only| vec![only]);
    architectures
        .iter()
        .copied()
        .try_for_each(image::check_emulator)?;
    check_dependencies(&["licenses", "sources"])?;
    let out = root().join("target/dist");
    let _ = fs::remove_dir_all(&out);
    fs::create_dir_all(&out)?;
    for architecture in architectures {
        let built = dist::deb(dist::Build::Release, Some(architecture))?;
        let deb = out.join(built.file_name().context("no package")?);
        fs::copy(&built, &deb)?;
        let tree = unpack(&deb)?;
        glibc::check(&tree.join("usr/bin/overlay-dp"))?;
        tarball(&tree, &archive("linux", architecture))?;
        rpm(architecture, &out)?;
        image::from_package(architecture, &deb, options.source.as_deref())?;
    }
    chart(&options.image, &out)?;
    checksums(&out)?;
    step(format!("{} written", out.display()));
    Ok(())
}

/// The image's name with this version's tag. Unlike forges, registries only accept lower case.
fn tagged(image: &str) -> String {
    format!("{}:{VERSION}", image.to_lowercase())
}

/// The path of a release's archive, whose kind is `linux` or `image`.
fn archive(kind: &str, architecture: Architecture) -> PathBuf {
    root().join(format!(
        "target/dist/overlay-dp-{VERSION}-{kind}-{architecture}.tar.gz"
    ))
}

/// Packs the Helm chart, with the release's image as its default.
fn chart(image: &str, out: &Path) -> Result<()> {
    let copy = tempfile::tempdir()?;
    run(Command::new("cp")
        .arg("-rT")
        .arg(root().join("overlay-dp/dist/helm/overlay-dp"))
        .arg(copy.path()))?;
    let path = copy.path().join("values.yaml");
    let values = fs::read_to_string(&path)?;
    let (before, after) = values
        .split_once("image: overlay-dp:latest")
        .context("the chart has another default image")?;
    fs::write(path, format!("{before}image: {}{after}", tagged(image)))?;
    run(Command::new("helm")
        .arg("package")
        .arg(copy.path())
        .arg("--destination")
        .arg(out))
}

/// Runs these checks of cargo-deny on all that goes into the program and its eBPF objects.
///
/// # Errors
/// Returns an error if one fails.
pub fn check_dependencies(checks: &[&str]) -> Result<()> {
    let deny = cargo_tools::CARGO_DENY.ensure()?;
    step(format!("checking {}", checks.join(" and ")));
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
            .args(checks))?;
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
