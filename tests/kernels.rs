//! The data path's tests on other kernels than this machine's, each booted by QEMU: what `cargo xtask kernels` does.

use std::path::Path;
use std::process::Command;

#[test]
fn linux_6_1_loads_the_programs() {
    run_kernels(&["6.1", "--only=verifier"]);
}

#[test]
fn linux_6_1_removes_no_live_code() {
    run_kernels(&["--only=dead_code"]);
}

/// Each of these keeps an emulated CPU busy for minutes.
mod whole {
    use super::run_kernels;

    #[test]
    fn linux_6_1() {
        run_kernels(&["6.1"]);
    }

    #[test]
    fn linux_6_12() {
        run_kernels(&["6.12"]);
    }
}

fn run_kernels(arguments: &[&str]) {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args(["xtask", "kernels"])
        .args(arguments)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .status();
    assert!(status.expect("cargo starts").success(), "see above");
}
