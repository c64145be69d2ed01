//! A podman on a host of the lab: all that it keeps is in the lab's directory.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Debian, Done, Host, Lab, program, require_program};

use super::BIN;

const PATIENCE: Duration = Duration::from_secs(60);
/// No container outlives this, whatever becomes of the test.
const AT_MOST_SECONDS: u32 = 600;
const IMAGE: &str = "overlay-lab";

/// Whether this machine's podman is older than version 5, which has dropped CNI.
pub fn has_cni() -> bool {
    let shown = Command::new(require_program("podman"))
        .arg("--version")
        .output()
        .unwrap();
    let shown = String::from_utf8_lossy(&shown.stdout);
    let major = shown
        .split([' ', '.'])
        .find_map(|word| word.parse::<u32>().ok());
    major.expect("podman has a version") < 5
}

/// Gone with all its containers when dropped.
pub struct Podman {
    host: Host,
    dir: PathBuf,
    /// What its command lines begin with.
    enter: Vec<String>,
}

impl Podman {
    /// This machine's podman, or another Debian's. It uses CNI if it [can](has_cni), and netavark otherwise.
    pub fn new(lab: &Lab, number: usize, debian: Option<&Debian>) -> Result<Podman> {
        let backend = match debian {
            None if has_cni() => "cni",
            _ => "netavark",
        };
        let dir = lab.dir().join(format!("podman{number}"));
        for part in ["root", "run", "tmp", "net", "plugins", "rootfs"] {
            fs::create_dir_all(dir.join(part))?;
        }
        // A copy, as it may be looked at from elsewhere.
        fs::copy(BIN, dir.join("plugins/overlay-dp"))?;
        let at = dir.display();
        let conf = format!(
            r#"[engine]
cgroup_manager="cgroupfs"
events_logger="file"
runtime="runc"
lock_type="file"
[containers]
default_ulimits=["nofile=1024:4096","nproc=1024:4096"]
[network]
network_backend="{backend}"
cni_plugin_dirs=["{at}/plugins","/usr/lib/cni"]
netavark_plugin_dirs=["{at}/plugins"]
network_config_dir="{at}/net"
"#
        );
        fs::write(dir.join("containers.conf"), conf)?;
        let podman = Podman {
            host: lab.host(number).clone(),
            dir,
            enter: debian.map(Debian::enter).unwrap_or_default(),
        };
        podman.import()?;
        Ok(podman)
    }

    /// Installs a CNI configuration for this host's agent. It must name the instance, because podman 4.3 cleans up
    /// after a container in a process that doesn't inherit the environment.
    pub fn conflist(&self, text: &str) -> Result<()> {
        let mut config: serde_json::Value = serde_json::from_str(text)?;
        config["plugins"][0]["instance"] = self.host.instance.as_str().into();
        let path = self.dir.join("net/10-overlay-dp.conflist");
        Ok(fs::write(path, config.to_string())?)
    }

    /// An image of busybox, and places for this machine's programs.
    fn import(&self) -> Result<()> {
        let rootfs = self.dir.join("rootfs");
        for part in ["etc", "usr", "tmp", "proc", "sys", "dev", "run"] {
            fs::create_dir_all(rootfs.join(part))?;
        }
        for link in ["bin", "sbin", "lib", "lib64"] {
            symlink(Path::new("usr").join(link), rootfs.join(link))?;
        }
        let busybox = program("busybox").context("no busybox")?;
        fs::copy(busybox, rootfs.join("busybox"))?;
        fs::write(rootfs.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
        let image = self.dir.join("image.tar");
        let tar = Command::new("tar")
            .arg("-cf")
            .arg(&image)
            .arg("-C")
            .arg(&rootfs)
            .arg(".")
            .status()?;
        ensure!(tar.success(), "tar failed");
        self.run(&format!("import {} {IMAGE}", image.display()))
            .map(drop)
    }

    fn command(&self, words: impl IntoIterator<Item = String>) -> Command {
        let at = self.dir.display();
        let state =
            format!("--root {at}/root --runroot {at}/run --tmpdir {at}/tmp --storage-driver vfs");
        let state: Vec<String> = state.split(' ').map(str::to_owned).collect();
        let mut all = self.enter.clone();
        all.push("podman".to_owned());
        all.extend(state);
        all.extend(words);
        let mut command = self.host.ns.cmd(&all[0], &all[1..]);
        command
            .env("CONTAINERS_CONF", self.dir.join("containers.conf"))
            .env("OVERLAY_DP_INSTANCE", &self.host.instance);
        command
    }

    /// Runs `podman …`, the words of `line` split at blanks, and returns what it printed.
    pub fn run(&self, line: &str) -> Result<String> {
        let printed = self.run_any(line)?.ok();
        let printed = printed.with_context(|| format!("on {}", self.host.ns.label()))?;
        Ok(printed.trim_end().to_owned())
    }

    /// As [`Podman::run`], whatever its exit code.
    pub fn run_any(&self, line: &str) -> Result<Done> {
        self.run_with(line, &[])
    }

    /// As [`Podman::run_any`], followed by the arguments in `more` as they are.
    pub fn run_with(&self, line: &str, more: &[&str]) -> Result<Done> {
        let words = line
            .split_whitespace()
            .chain(more.iter().copied())
            .map(str::to_owned);
        Background::start(self.command(words))?.finish(PATIENCE)
    }

    /// The output of `overlay-dp verify`, with this podman in its search path.
    pub fn verify(&self) -> Result<String> {
        let (podman, wrapper) = (self.command([]), self.dir.join("podman"));
        let words = std::iter::once(podman.get_program()).chain(podman.get_args());
        let line = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
        fs::write(
            &wrapper,
            format!("#!/bin/sh\nPATH=${{PATH#*:}} exec {line} \"$@\"\n"),
        )?;
        self.host
            .ns
            .run(&format!("chmod +x {}", wrapper.display()))?;
        let mut verify = self.host.ns.cmd(BIN, ["verify"]);
        verify.envs(
            podman
                .get_envs()
                .filter_map(|(key, value)| Some((key, value?))),
        );
        verify.env("PATH", format!("{}:/usr/sbin:/usr/bin", self.dir.display()));
        Ok(Background::start(verify)?.finish(PATIENCE)?.stdout)
    }

    /// Starts a container that stays, with options such as `--network`.
    pub fn container(&self, name: &str, options: &str) -> Result<()> {
        let run = format!(
            "run -d --name {name} --cap-add NET_RAW --cgroup-parent /{} -v /usr:/usr:ro {options} \
             {IMAGE} /busybox sleep {AT_MOST_SECONDS}",
            // The lab removes control groups that begin as its namespaces do.
            self.host.ns.name()
        );
        self.run(&run).map(drop)
    }

    /// Whether a container pings what it calls so.
    pub fn pings(&self, from: &str, to: &str) -> bool {
        let ping = format!("exec {from} ping -q -c 1 -W 1 {to}");
        self.run_any(&ping).is_ok_and(|done| done.status.success())
    }

    /// All that podman knows of a container's network.
    pub fn networks(&self, name: &str) -> Result<serde_json::Value> {
        let told = self.run(&format!("inspect {name}"))?;
        let told: serde_json::Value = serde_json::from_str(&told)?;
        Ok(told[0]["NetworkSettings"]["Networks"].clone())
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        // Also after a signal, and whatever comes of it.
        let line = "rm -f -a -t 0 --volumes";
        let mut command = self.command(line.split(' ').map(str::to_owned));
        let _ = command.stdin(Stdio::null()).output();
    }
}
