//! Installs packages without starting or enabling their services. Tests run their own daemons, in labs.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::BUSYBOX;
use crate::process::{self, output, root};
use crate::sudo::as_root;

/// Replaces the helpers through which packages' scripts manage services. Unlike a `policy-rc.d` or a mask,
/// it only affects one run of apt, so an interruption leaves nothing to undo.
const WRAPPER: &str = include_str!("no-services.sh");
const HELPERS: [&str; 4] = [
    "deb-systemd-helper",
    "deb-systemd-invoke",
    "invoke-rc.d",
    "update-rc.d",
];

/// Installs packages by name. Of alternatives such as `a|b`, it takes the first one that apt knows.
pub fn install<'a>(names: impl Iterator<Item = &'a str>) -> Result<()> {
    let wrappers = root().join("target/no-services");
    fs::create_dir_all(&wrappers)?;
    // Tiers that run side by side take turns, because 'apt-get update' doesn't wait for its lock.
    let lock = fs::File::create(wrappers.with_extension("lock"))?;
    lock.lock()?;
    for helper in HELPERS.map(|name| wrappers.join(name)) {
        fs::write(&helper, WRAPPER)?;
        fs::set_permissions(&helper, fs::Permissions::from_mode(0o755))?;
    }
    run_as_root(apt_get().arg("update"))?;
    let install = || {
        let mut command = apt_get();
        let path = format!(
            "DPkg::Path={}:/usr/sbin:/usr/bin:/sbin:/bin",
            wrappers.display()
        );
        command.args(["-o", &path, "install", "--yes", "--no-install-recommends"]);
        command
    };
    let mut names: Vec<&str> = names.map(choose).collect();
    if names.contains(&BUSYBOX.name) {
        // It replaces the package busybox, which most Debian systems have, and provides the same.
        run_as_root(install().arg(BUSYBOX.name))?;
    }
    let emulators = Vec::from_iter(names.extract_if(.., |name| {
        name.starts_with("qemu-system") && has_backported_qemu()
    }));
    if !emulators.is_empty() {
        run_as_root(
            install()
                .args(backports()?)
                .arg("--no-remove")
                .args(emulators),
        )?;
    }
    // Debian's Docker would otherwise replace the packages of Docker's own repository.
    run_as_root(install().arg("--no-remove").args(names))
}

/// The address of this machine's mirror of Debian.
pub fn debian_mirror() -> Result<String> {
    let format = ["indextargets", "--format", "$(REPO_URI)"];
    let ours = ["Identifier: Packages", "Origin: Debian", "Component: main"];
    let mirrors = output(Command::new("apt-get").args(format).args(ours)).unwrap_or_default();
    let mirror = mirrors.lines().find(|uri| !uri.contains("security"));
    let mirror = mirror.context("apt has no mirror of Debian's")?;
    Ok(mirror.to_owned())
}

/// QEMU's tools from the backports conflict with the release's own emulators.
fn has_backported_qemu() -> bool {
    output(Command::new("dpkg-query").args(["--show", "qemu-utils"]))
        .is_some_and(|shown| shown.contains("~bpo"))
}

/// The options with which apt installs from the backports. Its configuration stays as it is.
fn backports() -> Result<Vec<String>> {
    let release = fs::read_to_string("/etc/os-release")?;
    let codename = release
        .lines()
        .find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let codename = codename.context("/etc/os-release has no VERSION_CODENAME")?;
    let (dir, mirror) = (root().join("target/backports"), debian_mirror()?);
    fs::create_dir_all(dir.join("lists/partial"))?;
    let sources = format!("deb {mirror} {codename} main\ndeb {mirror} {codename}-backports main\n");
    fs::write(dir.join("sources.list"), sources)?;
    let mut options = vec![
        format!("-oDir::Etc::SourceList={}/sources.list", dir.display()),
        "-oDir::Etc::SourceParts=/dev/null".to_owned(),
        format!("-oDir::State::Lists={}/lists", dir.display()),
    ];
    run_as_root(apt_get().args(&options).arg("update"))?;
    options.push(format!("--target-release={codename}-backports"));
    Ok(options)
}

fn choose(alternatives: &str) -> &str {
    let is_known = |name| {
        output(Command::new("apt-cache").args(["show", name]))
            .is_some_and(|shown| !shown.is_empty())
    };
    match alternatives.split_once('|') {
        Some((first, _)) if is_known(first) => first,
        Some((_, others)) => choose(others),
        None => alternatives,
    }
}

fn run_as_root(command: &Command) -> Result<()> {
    process::run(&mut as_root(command))
}

fn apt_get() -> Command {
    let mut command = Command::new("apt-get");
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        // Ubuntu would restart the services that use an updated library.
        .env("NEEDRESTART_SUSPEND", "1")
        // Unattended upgrades may hold the lock.
        .args(["-qq", "-o", "DPkg::Lock::Timeout=300"]);
    command
}
