//! Builds the container image. Its base is made from Debian's packages, so no registry is needed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::podman::Podman;
use super::{VERSION, archive};
use crate::cross::Architecture;
use crate::engines;
use crate::packages::{self, Package, package};
use crate::process::{cargo, cargo_home, git, output, root, run, step};

const EMULATOR: [Package; 2] = [
    package(
        "qemu-user-static",
        "qemu-aarch64-static",
        "runs the build steps of another CPU's image",
    ),
    package("arch-test", "arch-test", "checks that the emulator works"),
];
/// The image must not name this machine or its mirror.
const CLEAN_UP: &str =
    r#"--customize-hook=cd "$1" && rm -f etc/apt/sources.list etc/hostname etc/resolv.conf"#;

/// Checks that the build steps of this architecture's image can run here.
///
/// # Errors
/// Returns an error if they need an emulator that the kernel doesn't know.
pub fn check_emulator(architecture: Architecture) -> Result<()> {
    if architecture.is_foreign() {
        packages::ensure(&[&EMULATOR])?;
        ensure!(
            output(Command::new("arch-test").arg(architecture.to_string())).is_some(),
            "programs for {architecture} don't run here: register QEMU with 'systemctl restart \
             systemd-binfmt'"
        );
    }
    Ok(())
}

/// Writes the image with the package `deb` to target/dist, as the compressed output of `podman save`.
///
/// # Errors
/// Returns an error if the build fails.
pub fn from_package(architecture: Architecture, deb: &Path, source: Option<&str>) -> Result<()> {
    step(format!("building the image for {architecture}"));
    let podman = Podman::new()?;
    let context = podman.scratch("context");
    fs::create_dir_all(&context)?;
    fs::copy(deb, context.join(deb.file_name().unwrap_or_default()))?;
    let arch = format!("--arch={architecture}");
    let base = debian(&podman, "iptables", &[&arch])?;
    run(podman
        .command(&["import", "--quiet", &arch])
        .arg(base)
        .arg("base"))?;
    let source = format!("--build-arg=SOURCE={}", source.unwrap_or_default());
    let path = archive("image", architecture).with_extension("");
    build(
        &podman,
        "kubernetes/Containerfile",
        &context,
        &[&arch, &source],
        &path,
    )?;
    run(Command::new("gzip").arg(&path))
}

/// Builds the image from the sources as README does, and saves it to `path`. In place of Rust's official
/// image, it uses a Debian with this machine's toolchain and downloaded crates.
///
/// # Errors
/// Returns an error if the build fails.
pub fn from_sources(path: &Path) -> Result<()> {
    step("making the base images");
    let podman = Podman::new()?;
    let base = debian(&podman, "iptables", &[])?;
    run(podman.command(&["import", "--quiet"]).arg(base).arg("base"))?;
    run(cargo().args(["fetch", "--locked"]))?;
    let builder = debian(&podman, "gcc,libc6-dev", &[])?;
    let sysroot =
        output(Command::new("rustc").arg("--print=sysroot")).context("rustc has no sysroot")?;
    for (from, names, to) in [
        (PathBuf::from(sysroot.trim()), ["bin", "lib"], "opt/rust"),
        (
            cargo_home()?.join("registry"),
            ["index", "cache"],
            "root/.cargo/registry",
        ),
    ] {
        let rename = format!("--transform=s,^,./{to}/,S");
        run(Command::new("tar")
            .args([&rename, "-rf"])
            .arg(&builder)
            .arg("-C")
            .arg(from)
            .args(names))?;
    }
    let search_path = "--change=ENV PATH=/opt/rust/bin:/usr/bin";
    let offline = "--change=ENV CARGO_NET_OFFLINE=true";
    run(podman
        .command(&["import", "--quiet", offline, search_path])
        .arg(builder)
        .arg("rust"))?;
    step("building the image");
    build(
        &podman,
        "Containerfile",
        root(),
        &["--build-arg=RUST=localhost/rust"],
        path,
    )
}

/// Makes the archive of a minimal Debian 12 with these packages, and these options of mmdebstrap.
fn debian(podman: &Podman, packages: &str, options: &[&str]) -> Result<PathBuf> {
    packages::ensure(&[&packages::ENGINES])?;
    let path = podman.scratch("debian.tar");
    run(engines::mmdebstrap("bookworm", packages, &path)?
        .arg(CLEAN_UP)
        .args(options))?;
    Ok(path)
}

/// Builds a Containerfile of overlay-dp/dist on the image `base`, and saves the result to `path`.
fn build(podman: &Podman, file: &str, context: &Path, options: &[&str], path: &Path) -> Result<()> {
    let name = format!("docker.io/library/overlay-dp:{VERSION}");
    let commit = output(&mut git(&["rev-parse", "HEAD"])).unwrap_or_default();
    run(podman
        .command(&["build", "--layers=false", "--network=none", "--pull=never"])
        .args(options)
        .arg(format!("--build-arg=REVISION={}", commit.trim()))
        .args(["--build-arg=BASE=localhost/base", "--tag", &name, "--file"])
        .arg(root().join("overlay-dp/dist").join(file))
        .arg(context))?;
    // podman refuses to replace an archive.
    let saved = podman.scratch("image.tar");
    run(podman
        .command(&["save", "--quiet", "--output"])
        .arg(&saved)
        .arg(name))?;
    Ok(fs::rename(saved, path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_containerfiles_have_the_same_labels_and_the_workspaces_versions() {
        let [sources, package] = ["Containerfile", "kubernetes/Containerfile"]
            .map(|file| fs::read_to_string(root().join("overlay-dp/dist").join(file)).unwrap());
        let (_, labels) = sources.split_once("ARG SOURCE").unwrap();
        assert!(package.ends_with(labels));
        assert!(labels.contains(&format!("image.version=\"{VERSION}\"")));
        assert!(sources.contains(concat!("/rust:", env!("CARGO_PKG_RUST_VERSION"), "-")));
    }
}
