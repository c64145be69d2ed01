//! Runs other programs, with progress lines, and without the outer cargo's environment.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};

/// Arguments with which cargo builds the agent's debug binary with the same features as all tests
/// together. Otherwise most dependencies would be compiled again. Features of dev-dependencies only
/// apply if a test is built, whatever crate it is from.
pub const AGENT_AS_TESTED: [&str; 5] = ["--workspace", "--bin", "overlay-dp", "--test", "lab"];

/// The directory for tools that are compiled once, each in a pinned version. target/tools is a link
/// to the user's cache, so that other copies of the repository use them, too.
///
/// # Errors
/// Returns an error if it can't be created.
pub fn tools() -> Result<PathBuf> {
    let tools = root().join("target/tools");
    if tools.is_dir() {
        return Ok(tools);
    }
    let home = env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    // The XDG Base Directory Specification says to ignore relative paths.
    let cache = cache.filter(|cache| cache.is_absolute()).or(home);
    let cache = cache.context("neither HOME nor XDG_CACHE_HOME is set")?;
    let cache = cache.join("overlay-dp/tools");
    fs::create_dir_all(&cache).with_context(|| cache.display().to_string())?;
    // If only the cache was removed, the link still exists.
    if !tools.is_dir() {
        fs::create_dir_all(root().join("target"))?;
        symlink(&cache, &tools).with_context(|| tools.display().to_string())?;
    }
    Ok(tools)
}

/// The directory with cargo's downloads.
///
/// # Errors
/// Returns an error if the environment names none.
pub fn cargo_home() -> Result<PathBuf> {
    let default = || Some(env::home_dir()?.join(".cargo"));
    env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(default)
        .context("neither HOME nor CARGO_HOME is set")
}

/// The repository's root directory.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap_or(Path::new("."))
}

/// Cargo's build directory.
pub fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// Prints which step begins.
pub fn step(text: impl AsRef<str>) {
    eprintln!("==> {}", text.as_ref());
}

/// Runs a step, and prints how long it took.
pub fn timed<T>(name: &str, work: impl FnOnce() -> T) -> T {
    step(name);
    let started = Instant::now();
    let result = work();
    step(format!("{name}: {} s", started.elapsed().as_secs()));
    result
}

/// A git command for this repository.
pub fn git(words: &[&str]) -> Command {
    let mut git = Command::new("git");
    // Accept files of any owner, because in CI the checkout may belong to another user.
    git.args(["-c", "safe.directory=*"]);
    git.current_dir(root()).args(words);
    git
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// The cargo that runs this task, for builds with the workspace's own toolchain.
pub fn cargo() -> Command {
    in_workspace(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A program that runs in the repository's root, without the variables of xtask's own package.
pub fn in_workspace(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root());
    for (name, _) in env::vars_os() {
        if names_xtask_package(&name) {
            command.env_remove(name);
        }
    }
    command
}

/// Removes the variables by which a developer selects other agents, seeds and sizes for a test.
pub fn without_test_settings(command: &mut Command) -> &mut Command {
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("OVERLAY_DP_") {
            command.env_remove(name);
        }
    }
    command
}

/// A cargo for another workspace. It doesn't get the variables that the outer cargo, its rustup
/// proxy or the user have set for the workspace's own build, except for access to registries.
pub fn foreign_cargo(cargo: &Path, rustc: &Path) -> Command {
    let mut command = Command::new(cargo);
    for (name, _) in env::vars_os() {
        if steers_build(&name) {
            command.env_remove(name);
        }
    }
    command.env("RUSTC", rustc);
    command
}

/// Whether cargo sets this variable for the program that it runs (`CARGO_PKG_NAME`, …). Build
/// scripts that watch such variables would run again each time.
fn names_xtask_package(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
}

fn steers_build(name: &OsStr) -> bool {
    const KEPT: [&str; 9] = [
        "CARGO_HOME",
        "CARGO_HTTP_",
        "CARGO_NET_",
        "CARGO_REGISTRIES_",
        "CARGO_REGISTRY_",
        "CARGO_SOURCE_",
        "CARGO_TERM_",
        "RUSTUP_",
        "RUST_BACKTRACE",
    ];
    let name = name.to_string_lossy();
    (name.starts_with("CARGO") || name.starts_with("RUST") || name == "LD_LIBRARY_PATH")
        && !KEPT.iter().any(|kept| name.starts_with(kept))
}

/// Runs a command. The user sees its output.
///
/// # Errors
/// Returns an error if it can't be started, or if its exit code isn't 0.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command
        .stdin(Stdio::null())
        .status()
        .with_context(|| format!("can't start {}", shown(command)))?;
    if !status.success() {
        bail!("{} failed ({status})", shown(command));
    }
    Ok(())
}

/// Returns a command's output, or `None` if it can't be started or fails.
pub fn output(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then_some(text)
}

/// Finds a program where root's shell would.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// The command line for an error message: the program's name, without its path, and its arguments.
fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let program = program.file_name().unwrap_or(program.as_os_str());
    std::iter::once(program)
        .chain(command.get_args())
        .map(|part| part.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outer_build_is_not_inherited() {
        for gone in [
            "CARGO",
            "CARGO_MANIFEST_DIR",
            "CARGO_TARGET_DIR",
            "CARGO_ENCODED_RUSTFLAGS",
            "RUSTFLAGS",
            "RUSTC",
            "RUSTC_WRAPPER",
            "LD_LIBRARY_PATH",
        ] {
            assert!(steers_build(OsStr::new(gone)), "{gone}");
        }
        for kept in [
            "PATH",
            "HOME",
            "CARGO_HOME",
            "CARGO_HTTP_CAINFO",
            "RUSTUP_TOOLCHAIN",
            "https_proxy",
        ] {
            assert!(!steers_build(OsStr::new(kept)), "{kept}");
        }
    }
}
