//! Finds out the servers of `podman run --dns`, which netavark passes to no plugin.
//!
//! podman answers no question about a container until it has started it. So a `podman inspect` outlives
//! the plugin, and completes [a file](overlay_api::Attachment::resolvers_file) that the agent reads.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::{Command, Stdio};

/// podman's global options that take no value.
const SWITCHES: [&str; 5] = ["--debug", "--noout", "--syslog", "--transient-store", "-D"];
/// Those that would keep its output from the file.
const REDIRECTIONS: [&str; 2] = ["--noout", "--out"];

/// Writes the network's servers to `path`, and has podman add those of the container `id`.
///
/// # Errors
/// Fails if the file can't be written, or podman can't be started.
pub fn record(path: &Path, id: &str, of_network: &[IpAddr]) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent().unwrap_or(path))?;
    // The command for an earlier start may still have its file.
    let _ = fs::remove_file(path);
    let mut file = File::create(path)?;
    file.lock()?;
    let servers = Vec::from_iter(of_network.iter().map(IpAddr::to_string));
    writeln!(file, "{}", servers.join(","))?;
    let Some(mut podman) = calling_podman() else {
        return Ok(());
    };
    let format = "--format={{range .HostConfig.Dns}}{{.}},{{end}}";
    podman.args(["container", "inspect", format, "--", id]);
    podman
        .stdin(Stdio::null())
        .stdout(file)
        .stderr(Stdio::null())
        .spawn()
        .map(drop)
}

/// The program that has called netavark, with the options that select its storage, if it is podman.
fn calling_podman() -> Option<Command> {
    let netavark = fs::read_to_string(format!("/proc/{}/status", parent_id())).ok()?;
    let pid = netavark
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))?
        .trim();
    let program = format!("/proc/{pid}/exe");
    let target = fs::read_link(&program).ok()?;
    if !target.file_name()?.to_str()?.starts_with("podman") {
        return None;
    }
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut podman = Command::new(program);
    podman.args(global_options(
        String::from_utf8_lossy(&line).split('\0').skip(1),
    ));
    Some(podman)
}

fn global_options<'a>(mut words: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut options = Vec::new();
    while let Some(option) = words.next().filter(|word| word.starts_with('-')) {
        let is_complete = option.contains('=') || SWITCHES.contains(&option);
        let value = if is_complete { None } else { words.next() };
        if !REDIRECTIONS.iter().any(|name| option.starts_with(name)) {
            options.extend([option].into_iter().chain(value));
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_options_before_the_command_are_kept() {
        let line =
            "--root /a --syslog --out f --runroot=/b --noout run --dns 192.0.2.1 tool --root /c";
        assert_eq!(
            global_options(line.split(' ')).join(" "),
            "--root /a --syslog --runroot=/b"
        );
    }
}
