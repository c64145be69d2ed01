//! Builds the container image. Its base is made from Debian's packages, so no registry is needed.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cross::Architecture;
use crate::engines;
use crate::packages::{self, Package, package};
use crate::process::{root, run, step};

const PODMAN: [Package; 2] = [
    package("podman", "podman", "builds the image"),
    package("runc", "runc", "runs the image's build steps"),
];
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

/// Writes the image with the package `deb` to `path`, as the compressed output of `podman save`.
pub fn make(architecture: Architecture, deb: &Path, name: &str, path: &Path) -> Result<()> {
    packages::ensure(&[&packages::ENGINES, &PODMAN])?;
    if architecture.is_foreign() {
        packages::ensure(&[&EMULATOR])?;
        let works = Command::new("arch-test")
            .arg(architecture.to_string())
            .output()?;
        ensure!(
            works.status.success(),
            "programs for {architecture} don't run here: register QEMU with 'systemctl restart systemd-binfmt'"
        );
    }
    step(format!("building the image for {architecture}"));
    let dir = root().join("target/dist-image");
    let _ = fs::remove_dir_all(&dir);
    let (context, base, archive) = (
        dir.join("context"),
        dir.join("base.tar"),
        path.with_extension(""),
    );
    fs::create_dir_all(&context)?;
    fs::copy(deb, context.join(deb.file_name().unwrap_or_default()))?;
    let arch = format!("--arch={architecture}");
    let mut unpack = engines::mmdebstrap("bookworm", "iptables", &base)?;
    run(unpack.args([&arch, CLEAN_UP]))?;
    let name = format!("docker.io/library/{name}");
    let podman = || {
        // Its storage is apart from the user's, and needs no mounts.
        let mut podman = Command::new("podman");
        podman.args([
            "--storage-driver=vfs",
            "--cgroup-manager=cgroupfs",
            "--runtime=runc",
        ]);
        podman.arg("--root").arg(dir.join("storage"));
        podman.arg("--runroot=/run/overlay-dp-image");
        podman
    };
    run(podman()
        .args(["import", "--quiet", &arch])
        .arg(&base)
        .arg("base"))?;
    run(podman()
        .args([
            "build",
            "--quiet",
            "--layers=false",
            "--network=none",
            "--pull=never",
            &arch,
        ])
        .args(["--build-arg=BASE=localhost/base", "--tag", &name, "--file"])
        .arg(root().join("overlay-dp/dist/kubernetes/Containerfile"))
        .arg(&context))?;
    run(podman()
        .args(["save", "--quiet", "--output"])
        .arg(&archive)
        .arg(&name))?;
    run(Command::new("gzip").arg(&archive))?;
    let _ = fs::remove_dir_all("/run/overlay-dp-image");
    Ok(fs::remove_dir_all(&dir)?)
}
