//! Checks the clock, and the plugins of container engines.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use overlay_api::doctor::{Check, Level};
use overlay_core::shell;
use time::OffsetDateTime;
use tokio::process::Command;

/// How long another program may take.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How far this program's file may be in the future, as after a copy from another time zone.
const SLACK: Duration = Duration::from_secs(24 * 3600);

/// Each engine's program, and where it finds plugins. The first place is the usual one.
const ENGINES: [(&str, &[&str]); 3] = [
    (
        "podman",
        &[
            "/usr/lib/netavark",
            "/usr/libexec/netavark",
            "/usr/local/lib/netavark",
            "/usr/lib/cni",
        ],
    ),
    ("nomad", &["/opt/cni/bin"]),
    ("nerdctl", &["/opt/cni/bin", "/usr/lib/cni"]),
];

/// Certificates need the right day.
pub async fn clock() -> Check {
    let now = SystemTime::now();
    let day = OffsetDateTime::from(now).date();
    let installed = std::env::current_exe().and_then(|own| own.metadata()?.modified());
    if installed.is_ok_and(|installed| installed > now + SLACK) {
        let text = format!(
            "this host's date is {day}, which is before this program was built: set the clock, or run 'timedatectl set-ntp true'"
        );
        return Check::new("clock", Level::Problem, text);
    }
    let synchronized = output("timedatectl show --property NTPSynchronized --value").await;
    match synchronized.as_deref().map(str::trim) {
        Some("no") => {
            let text = format!(
                "this host's date is {day}, but its clock is not synchronized: run 'timedatectl set-ntp true'"
            );
            Check::new("clock", Level::Warning, text)
        }
        Some("yes") => Check::new("clock", Level::Ok, format!("{day}, synchronized")),
        _ => Check::new("clock", Level::Ok, day.to_string()),
    }
}

/// Checks that the engines that are installed can find this program as their plugin.
pub fn plugins() -> Vec<Check> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |name: &str| std::env::split_paths(&path).any(|dir| dir.join(name).exists());
    let own = std::env::current_exe().unwrap_or_else(|_| "/usr/bin/overlay-dp".into());
    let check = |(engine, dirs): (&str, &[&str])| match dirs
        .iter()
        .find(|dir| Path::new(dir).join("overlay-dp").exists())
    {
        Some(dir) => Check::new(
            engine,
            Level::Ok,
            format!("the overlay-dp plugin is in {dir}"),
        ),
        None => {
            let (dir, own) = (dirs[0], shell::quote(own.display()));
            let text = format!(
                "the overlay-dp plugin is not installed; to install it, run: mkdir -p {dir} && ln -s {own} {dir}/overlay-dp"
            );
            Check::new(engine, Level::Warning, text)
        }
    };
    let installed = ENGINES
        .into_iter()
        .filter(|(engine, _)| is_installed(engine));
    installed.map(check).collect()
}

/// The output of a command, if it succeeds in time.
async fn output(line: &str) -> Option<String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next()?);
    command.args(words).stdin(Stdio::null()).kill_on_drop(true);
    let done = tokio::time::timeout(TIMEOUT, command.output())
        .await
        .ok()?
        .ok()?;
    done.status
        .success()
        .then(|| String::from_utf8_lossy_owned(done.stdout))
}
