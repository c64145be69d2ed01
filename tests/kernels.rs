//! The data path's tests on other kernels than this machine's, each booted by QEMU: what `cargo xtask kernels` does.

use std::path::Path;
use std::process::Command;

#[test]
fn linux_6_1() {
    on("6.1");
}

#[test]
fn linux_6_12() {
    on("6.12");
}

fn on(series: &str) {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args(["xtask", "kernels", series])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .status();
    assert!(status.expect("cargo starts").success(), "see above");
}
