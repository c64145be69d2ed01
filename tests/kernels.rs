//! The data path's tests on other kernels than this machine's, each booted by QEMU: what `cargo xtask kernels` does.

use std::path::Path;
use std::process::Command;

use overlay_lab::skip;

#[test]
fn linux_6_1() {
    on("6.1");
}

#[test]
fn linux_6_12() {
    on("6.12");
}

fn on(series: &str) {
    let ready = rustix::process::geteuid().is_root()
        && Command::new("qemu-system-x86_64")
            .arg("--version")
            .output()
            .is_ok();
    if !ready {
        skip(format!("Linux {series} needs root and QEMU"));
        return;
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args(["xtask", "kernels", series])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .status();
    assert!(status.expect("cargo starts").success(), "see above");
}
