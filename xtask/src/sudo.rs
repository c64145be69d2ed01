//! Lets an ordinary user build, and gives root only to the steps that need it.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::process::{is_root, root, step, target_dir};

/// How often sudo's timestamp is renewed, so that it doesn't ask again after a long build.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// The beginnings of the variables that root's steps get.
const VARIABLES: [&str; 8] = [
    "OVERLAY_DP_",
    "PROPTEST_",
    "RUST_",
    "CARGO_TARGET_DIR",
    "NO_COLOR",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];

/// Whether [`as_root`] will work. The first call may ask for the user's password.
pub fn is_available() -> bool {
    static IS_AVAILABLE: OnceLock<bool> = OnceLock::new();
    is_root()
        || *IS_AVAILABLE.get_or_init(|| {
            step("labs and apt need root, so they run through sudo; everything is built as you");
            let is_granted = Command::new("sudo")
                .arg("true")
                .status()
                .is_ok_and(|status| status.success());
            std::thread::spawn(move || {
                let mut renew = Command::new("sudo");
                // Unlike running a command, this leaves the terminal alone.
                renew
                    .args(["--non-interactive", "--validate"])
                    .stdin(Stdio::null())
                    .stderr(Stdio::null());
                while is_granted && renew.status().is_ok_and(|status| status.success()) {
                    std::thread::sleep(RENEW_INTERVAL);
                }
            });
            is_granted
        })
}

/// A command that runs this one as root.
pub fn as_root(command: &Command) -> Command {
    let own = command
        .get_envs()
        .filter_map(|(name, value)| value.and(name.to_str()));
    let mut words = prefix(own)
        .into_iter()
        .map(OsString::from)
        .chain([command.get_program().to_owned()]);
    let mut wrapped = Command::new(words.next().unwrap_or_default());
    wrapped
        .args(words)
        .args(command.get_args())
        .current_dir(command.get_current_dir().unwrap_or(root()));
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapped.env(name, value),
            None => wrapped.env_remove(name),
        };
    }
    wrapped
}

/// The words before a command that give it root, and keep these further variables. There are none for root.
pub fn prefix<'a>(variables: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    if is_root() {
        return Vec::new();
    }
    let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names = inherited.filter(|name| VARIABLES.iter().any(|start| name.starts_with(start)));
    let names = Vec::from_iter(names.chain(variables.into_iter().chain(["CI"]).map(str::to_owned)));
    vec![
        "sudo".to_owned(),
        format!("--preserve-env={}", names.join(",")),
        own_program(),
        "as-root".to_owned(),
        "--".to_owned(),
    ]
}

/// The path of this program, which works even if cargo has replaced the file.
pub fn own_program() -> String {
    format!("/proc/{}/exe", std::process::id())
}

/// Runs the task `as-root`: a command, after which the build directory belongs to its owner again. Returns whether
/// the command has succeeded.
///
/// # Errors
/// Fails if it can't be started.
pub fn serve(words: &[OsString]) -> Result<bool> {
    // Ctrl-C reaches the command too, and this process must outlive it.
    overlay_lab::stop_on_signals()?;
    let (program, arguments) = words.split_first().context("no command")?;
    let status = Command::new(program)
        .args(arguments)
        .status()
        .with_context(|| format!("can't start {}", program.display()))?;
    overlay_lab::remove_stale();
    let owner = root().metadata()?;
    let mut dirs = vec![root().join("target"), target_dir()];
    dirs.dedup();
    for dir in dirs.iter().filter(|dir| dir.exists()) {
        // A test that still runs may delete a file first, so chown's failure is not the command's.
        Command::new("find")
            .arg(dir.join("."))
            .args([
                "-xdev",
                "-ignore_readdir_race",
                "!",
                "-uid",
                &owner.uid().to_string(),
            ])
            .args([
                "-exec",
                "chown",
                "--no-dereference",
                &format!("{}:{}", owner.uid(), owner.gid()),
                "{}",
                "+",
            ])
            .status()?;
    }
    Ok(status.success())
}
