//! `arm64`: boots an emulated 64-bit ARM machine with Debian's kernel and the package's binary.
//! Containers on two hosts there ping each other, plain and encrypted.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cross::Architecture;
use crate::packages::{self, Package, package};
use crate::process::{is_root, output, root, run, step};
use crate::{dist, engines};

const TOOLS: [Package; 3] = [
    package(
        "qemu-system-arm",
        "qemu-system-aarch64",
        "boots the ARM machine",
    ),
    package("kmod", "depmod", "indexes its kernel's modules"),
    package("cpio", "cpio", "packs its files"),
];
/// They are only unpacked, so nothing has to run on this machine.
const PACKAGES: &str = "linux-image-cloud-arm64,busybox-static,iproute2,kmod,libgcc-s1";
const INIT: &str = include_str!("arm64/init.sh");
/// The last line of [`INIT`].
const PASSED: &str = "arm64: passed";
const TIMEOUT_SECONDS: &str = "900";
/// Run in the guest's root directory. Puts the kernel and the initramfs beside it.
const PACK: &str = "mv boot/vmlinuz-* ../vmlinuz && depmod -b . $(ls lib/modules) \
                    && find . | cpio --quiet -o -H newc > ../initramfs";

/// Returns whether the pings were answered.
///
/// # Errors
/// Returns an error if the package or the machine can't be made.
pub fn check() -> Result<bool> {
    ensure!(is_root(), "Debian's packages are unpacked as root");
    packages::ensure(&[&packages::ENGINES, &TOOLS])?;
    let deb = dist::deb(dist::Build::Release, Some(Architecture::Arm64))?;
    let dir = root().join("target/arm64");
    make_guest(&deb, &dir)?;
    step("booting");
    let mut qemu = Command::new("timeout");
    qemu.current_dir(&dir)
        .args([
            TIMEOUT_SECONDS,
            "qemu-system-aarch64",
            "-machine",
            "virt",
            "-cpu",
            "neoverse-n1",
        ])
        .args([
            "-smp",
            "2",
            "-m",
            "3G",
            "-nic",
            "none",
            "-no-reboot",
            "-display",
            "none",
        ])
        .args([
            "-serial",
            "file:console",
            "-kernel",
            "vmlinuz",
            "-initrd",
            "initramfs",
        ])
        .args(["-append", "console=ttyAMA0 quiet panic=-1"]);
    let has_ended = output(&mut qemu).is_some();
    let console = fs::read(dir.join("console")).unwrap_or_default();
    let console = String::from_utf8_lossy(&console);
    print!("{console}");
    ensure!(
        has_ended,
        "QEMU has failed, or has not ended within {TIMEOUT_SECONDS} s"
    );
    Ok(console.lines().any(|line| line.trim() == PASSED))
}

fn make_guest(deb: &Path, dir: &Path) -> Result<()> {
    step("unpacking Debian for arm64");
    let tree = dir.join("root");
    let _ = fs::remove_dir_all(dir);
    fs::create_dir_all(dir)?;
    let mut unpack = engines::mmdebstrap("bookworm", PACKAGES, &tree)?;
    run(unpack.args(["--arch=arm64", "--variant=extract"]))?;
    run(Command::new("dpkg-deb")
        .arg("--extract")
        .arg(deb)
        .arg(&tree))?;
    fs::write(tree.join("init"), INIT)?;
    fs::set_permissions(tree.join("init"), fs::Permissions::from_mode(0o755))?;
    run(Command::new("sh").current_dir(&tree).args(["-c", PACK]))
}
