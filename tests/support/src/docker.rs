//! Real Docker daemons on hosts of a lab.
//!
//! A daemon sees this machine's files. What it writes below /run, /etc and /var/lib is visible only
//! to itself, and disappears with it. Everything else is in the lab's directory.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::debian::Debian;
use crate::lab::{Host, Lab};
use crate::ns::Ns;
use crate::process::{Background, Done, program, wait_until};

/// Programs that are needed, with their Debian packages.
const NEEDED: [(&str, &str); 6] = [
    ("docker", "docker.io"),
    ("dockerd", "docker.io"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("iptables", "iptables"),
    ("busybox", "busybox-static"),
];

/// Shell script that starts dockerd. It runs in its own mount and UTS namespaces, with a directory
/// below /run, a host name and dockerd's arguments.
const DAEMON: &str = r#"
set -e
dir=$1 private=$1/private
mkdir -p $private
mount -t tmpfs overlay-lab $private
for tree in etc var/lib; do
    mkdir -p $private/$tree $private/work/$tree
    mount -t overlay -o lowerdir=/$tree,upperdir=$private/$tree,workdir=$private/work/$tree \
        overlay-lab /$tree
done
mkdir -p $private$dir
mount --bind $dir $private$dir
mount --rbind $private/run /run
mkdir -p /etc/docker/plugins
echo unix://$dir/overlay-dp.sock > /etc/docker/plugins/overlay-dp.spec
if [ -e $dir/resolv.conf ]; then
    rm -f /etc/resolv.conf
    cp $dir/resolv.conf /etc/resolv.conf
fi
hostname $2
shift 2
if [ -e $dir/hosts-agent ]; then
    mount -t bpf overlay-lab /sys/fs/bpf
    mkdir -p $dir/var-lib
    mount --bind $dir/var-lib /var/lib
    driver=overlay2
    grep -q containerd-snapshotter $dir/daemon.json && driver=overlayfs
    # As by default, the containers' namespaces are behind the link /var/run.
    exec dockerd "$@" -H unix:///run/docker.sock --storage-driver $driver --exec-root /var$dir/exec \
        --insecure-registry 203.0.113.0/24 --registry-mirror http://203.0.113.1:5000
fi
# Compiling the default filter of system calls is a third of what runc does for each container and command.
echo '{"defaultAction": "SCMP_ACT_ALLOW"}' > $dir/seccomp.json
# Swarm's tasks take the image that is there, and ask no registry.
DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1 exec dockerd "$@" --seccomp-profile $dir/seccomp.json
"#;

/// The image that [`Dockerd::load_image`] makes.
pub const IMAGE: &str = "overlay-lab";
const STARTING: Duration = Duration::from_secs(60);
const ENDING: Duration = Duration::from_secs(20);
/// How much of a crashed daemon's stack trace is shown.
const CRASH_LINES: usize = 40;
/// Containers end after this time, even if their daemon is gone.
const AT_MOST_SECONDS: u32 = 3600;

/// One host's dockerd. Dropping it removes its containers and stops it.
#[derive(Debug)]
pub struct Dockerd {
    host: Host,
    dir: PathBuf,
    /// Command prefix for running programs where dockerd's are.
    enter: Vec<String>,
    running: Option<Background>,
    /// After [`Dockerd::end`]: a process that keeps the daemon's mounts, and the daemon's command line.
    kept: Option<(Background, Vec<String>)>,
}

impl Dockerd {
    /// Checks that Docker's programs are installed.
    ///
    /// # Errors
    /// Returns an error that names the packages to install if a program is missing.
    pub fn check_installed() -> Result<()> {
        let missing = NEEDED.iter().filter(|(name, _)| program(name).is_none());
        let (names, mut packages): (Vec<&str>, Vec<&str>) = missing.copied().unzip();
        packages.dedup();
        ensure!(
            names.is_empty(),
            "for real Docker daemons, {} must be installed: apt-get install \
             --no-install-recommends {} (its service need not run)",
            names.join(", "),
            packages.join(" ")
        );
        Ok(())
    }

    /// The directory of host `number`'s daemon.
    pub fn dir(lab: &Lab, number: usize) -> PathBuf {
        lab.dir().join(format!("docker{number}"))
    }

    /// Arguments that make an agent on host `number` this daemon's plugin.
    pub fn agent_args(lab: &Lab, number: usize) -> String {
        let dir = Dockerd::dir(lab, number);
        let dir = dir.display();
        format!("--docker-plugin {dir}/overlay-dp.sock --docker-socket {dir}/docker.sock")
    }

    /// Prepares host `number`'s next daemon for an agent in a container: it gets Docker's usual socket, a BPF
    /// file system of its own, a /var/lib that outlives it in `var-lib`, storage for a large image, and access to a registry outside.
    ///
    /// # Errors
    /// Returns an error if its directory doesn't exist.
    pub fn host_agent(lab: &Lab, number: usize) -> Result<()> {
        Ok(fs::write(
            Dockerd::dir(lab, number).join("hosts-agent"),
            "",
        )?)
    }

    /// Same as [`Dockerd::host_agent`], with the containerd image store, which is the default from Docker 29 on.
    ///
    /// # Errors
    /// Same as [`Dockerd::host_agent`].
    pub fn host_agent_with_containerd(lab: &Lab, number: usize) -> Result<()> {
        let config = r#"{"features": {"containerd-snapshotter": true}}"#;
        fs::write(Dockerd::dir(lab, number).join("daemon.json"), config)?;
        Dockerd::host_agent(lab, number)
    }

    /// Starts or restarts this machine's dockerd on host `number`. [`Dockerd::wait`] waits until it is ready.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn start(lab: &Lab, number: usize) -> Result<Dockerd> {
        Dockerd::start_by(Vec::new(), lab, number)
    }

    /// Same as [`Dockerd::start`], with another Debian's dockerd.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn start_of(debian: &Debian, lab: &Lab, number: usize) -> Result<Dockerd> {
        Dockerd::start_by(debian.enter(), lab, number)
    }

    fn start_by(enter: Vec<String>, lab: &Lab, number: usize) -> Result<Dockerd> {
        let host = lab.host(number);
        let dir = Dockerd::dir(lab, number);
        fs::create_dir_all(&dir)?;
        // Used instead of this machine's configuration.
        if !dir.join("daemon.json").exists() {
            fs::write(dir.join("daemon.json"), "{}")?;
        }
        let name = host.ns.name();
        let at = dir.display();
        let line = format!(
            "unshare --mount --uts --propagation private sh -c DAEMON daemon {at} {name} \
             --config-file {at}/daemon.json --data-root {at}/root --exec-root {at}/exec \
             --pidfile {at}/dockerd.pid -H unix://{at}/docker.sock --storage-driver vfs \
             --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent /{name}"
        );
        let words = line.split_whitespace();
        let words = words.map(|word| if word == "DAEMON" { DAEMON } else { word });
        let words: Vec<&str> = enter.iter().map(String::as_str).chain(words).collect();
        let running = Background::start(host.ns.cmd(words[0], &words[1..]))?;
        Ok(Dockerd {
            host: host.clone(),
            dir,
            enter,
            running: Some(running),
            kept: None,
        })
    }

    /// Waits until it answers.
    ///
    /// # Errors
    /// Returns an error with its output if it exits instead.
    pub fn wait(&mut self) -> Result<()> {
        wait_until("dockerd answers", STARTING, || {
            !self.is_running() || self.docker("version").is_ok()
        })?;
        if self.is_running() {
            return Ok(());
        }
        let ended = self.running.take().context("dockerd was not started")?;
        ended.finish(ENDING)?.ok()?;
        bail!("dockerd has ended")
    }

    /// The host it runs on.
    pub fn host(&self) -> &Host {
        &self.host
    }

    fn is_running(&mut self) -> bool {
        self.running.as_mut().is_some_and(Background::is_running)
    }

    fn words(&self, line: &str) -> Vec<String> {
        let at = self.dir.display();
        let client = client();
        let line = format!("{client} --config {at}/client -H unix://{at}/docker.sock {line}");
        let words = line.split_whitespace().map(str::to_owned);
        self.enter.iter().cloned().chain(words).collect()
    }

    /// Runs `docker …`, with `line` split at blanks, and returns its output without the final newline.
    ///
    /// # Errors
    /// Returns an error with all its output if it fails.
    pub fn docker(&self, line: &str) -> Result<String> {
        let done = self.docker_any(line)?;
        let printed = done.ok().with_context(|| self.host.ns.label().to_owned())?;
        Ok(printed.trim_end().to_owned())
    }

    /// Same as [`Dockerd::docker`], but accepts any exit code.
    ///
    /// # Errors
    /// Returns an error if it can't be started or doesn't exit.
    pub fn docker_any(&self, line: &str) -> Result<Done> {
        self.start_docker(line, &[])?.finish(STARTING)
    }

    /// Starts `docker …`, with `line` split at blanks, and then `more` as they are.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn start_docker(&self, line: &str, more: &[&str]) -> Result<Background> {
        let mut words = self.words(line);
        words.extend(more.iter().copied().map(str::to_owned));
        Background::start(self.host.ns.cmd(&words[0], &words[1..]))
    }

    /// Returns one value of `docker inspect`. `what` is the template for `-f`, without braces.
    ///
    /// # Errors
    /// Same as [`Dockerd::docker`].
    pub fn inspect(&self, name: &str, what: &str) -> Result<String> {
        self.docker(&format!("inspect -f {{{{{what}}}}} {name}"))
    }

    /// The daemon's major and minor version.
    ///
    /// # Errors
    /// Same as [`Dockerd::docker`].
    pub fn release(&self) -> Result<(u32, u32)> {
        let version = self.docker("version -f {{.Server.Version}}")?;
        let mut numbers = version.split('.').map_while(|part| part.parse().ok());
        numbers.next().zip(numbers.next()).context(version.clone())
    }

    /// Creates the image [`IMAGE`] from busybox, which must be Debian's busybox-static, and from
    /// other programs of this machine with the libraries they need.
    ///
    /// # Errors
    /// Returns an error if a program is missing.
    pub fn load_image(&self, programs: &[&str]) -> Result<()> {
        let root = self.dir.join("image");
        fs::create_dir_all(root.join("etc"))?;
        fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
        fs::write(root.join("etc/passwd"), "root:x:0:0::/:/busybox\n")?;
        let mut files = vec![];
        for name in programs {
            let file = program(name).with_context(|| format!("no {name}"))?;
            files.extend(libraries(&self.host.ns, &file)?);
            fs::create_dir_all(root.join("bin"))?;
            fs::copy(&file, root.join("bin").join(name))?;
        }
        if let Some(libc) = files.iter().find(|file| file.ends_with("libc.so.6")) {
            let dir = libc.parent().unwrap_or(Path::new("/lib"));
            let found = ["libnss_dns.so.2", "libnss_files.so.2", "libresolv.so.2"];
            let found = found.map(|name| dir.join(name));
            files.extend(found.into_iter().filter(|file| file.exists()));
        }
        for file in files {
            let to = root.join(file.strip_prefix("/").unwrap_or(&file));
            fs::create_dir_all(to.parent().unwrap_or(&root))?;
            fs::copy(&file, &to)?;
        }
        let busybox = program("busybox").context("no busybox")?;
        fs::copy(busybox, root.join("busybox"))?;
        let image = self.dir.join("image.tar");
        let [from, to] = [root.display(), image.display()];
        self.host.ns.run(&format!("tar -cf {to} -C {from} ."))?;
        self.docker(&format!("import {to} {IMAGE}"))?;
        fs::remove_dir_all(&root)?;
        Ok(fs::remove_file(&image)?)
    }

    /// Starts a container that sleeps. `args` are options of `docker run`.
    ///
    /// # Errors
    /// Same as [`Dockerd::docker`].
    pub fn run(&self, name: &str, args: &str) -> Result<()> {
        let run = format!("run -d --name {name} {args} {IMAGE} /busybox sleep {AT_MOST_SECONDS}");
        self.docker(&run).map(drop)
    }

    /// Returns a container's namespace and its address on a network.
    ///
    /// # Errors
    /// Returns an error if it has none.
    pub fn adopt(&self, lab: &Lab, name: &str, network: &str) -> Result<(Ns, IpAddr)> {
        let pid = self.inspect(name, ".State.Pid")?.parse()?;
        let ip = self.inspect(
            name,
            &format!(".NetworkSettings.Networks.{network}.IPAddress"),
        )?;
        Ok((lab.adopt(name, pid)?, ip.parse()?))
    }

    /// Same as [`Dockerd::docker`], but ignores errors, and works even after a signal. For cleaning up.
    pub fn tidy(&self, line: &str) {
        let words = std::iter::once("20".to_owned()).chain(self.words(line));
        let mut command = self.host.ns.cmd("timeout", words);
        // The lab removes what is left.
        let _ = command.stdin(Stdio::null()).output();
    }

    /// Stops it and its containers. Its /run and its BPF file system end with it, as at a reboot.
    pub fn stop(&mut self) {
        self.signal_and_wait(Signal::TERM);
        self.kept = None;
    }

    /// Ends only the daemon, whose mounts stay for [`Dockerd::resume`].
    ///
    /// # Errors
    /// Returns an error if it isn't running.
    pub fn end(&mut self, signal: Signal) -> Result<()> {
        let pid = self
            .running
            .as_ref()
            .context("dockerd is not running")?
            .pid();
        if self.kept.is_none() {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
            let holder = self.start_beside(pid, &["sleep".into(), AT_MOST_SECONDS.to_string()])?;
            let command = format!("/proc/{}/comm", holder.pid());
            wait_until("the daemon's mounts are held", STARTING, || {
                fs::read_to_string(&command).is_ok_and(|name| name.trim() == "sleep")
            })?;
            self.kept = Some((
                holder,
                line.split_terminator('\0').map(String::from).collect(),
            ));
        }
        self.signal_and_wait(signal);
        Ok(())
    }

    /// Starts the daemon again after [`Dockerd::end`], and waits until it answers.
    ///
    /// # Errors
    /// Same as [`Dockerd::wait`].
    pub fn resume(&mut self) -> Result<()> {
        let (holder, line) = self.kept.as_ref().context("dockerd was not ended")?;
        self.running = Some(self.start_beside(holder.pid(), line)?);
        self.wait()
    }

    /// Starts a command with the mounts and the host name of a process.
    fn start_beside(&self, pid: u32, words: &[String]) -> Result<Background> {
        let target = format!("--target={pid}");
        let mut command = self.host.ns.cmd("nsenter", [&target, "--mount", "--uts"]);
        command.args(words);
        Background::start(command)
    }

    fn signal_and_wait(&mut self, signal: Signal) {
        if let Some(mut daemon) = self.running.take() {
            daemon.signal(signal);
            let began = Instant::now();
            while daemon.is_running() && began.elapsed() < ENDING {
                thread::sleep(Duration::from_millis(20));
            }
        }
    }

    /// Makes the daemon hang, or lets it go on. Its containers are not affected.
    pub fn set_frozen(&mut self, is_frozen: bool) {
        if let Some(daemon) = &mut self.running {
            daemon.signal(if is_frozen {
                Signal::STOP
            } else {
                Signal::CONT
            });
        }
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        if self.is_running() {
            let list = self.docker("ps -aq").unwrap_or_default();
            let all: Vec<&str> = list.split_whitespace().collect();
            if !all.is_empty() {
                self.tidy(&format!("rm -f {}", all.join(" ")));
            }
            self.tidy("swarm leave --force");
        } else if let Some(daemon) = self.running.take() {
            let ended = daemon.finish(Duration::from_secs(1));
            let log = ended.map_or_else(|error| error.to_string(), |done| done.stderr);
            let is_routine = |line: &&str| !line.starts_with("panic") && !line.starts_with("fatal");
            for line in log.lines().skip_while(is_routine).take(CRASH_LINES) {
                eprintln!("dockerd: {line}");
            }
        }
        self.stop();
    }
}

/// Debian's client, which matches Debian's daemon. The search path may have another one first.
fn client() -> &'static str {
    match Path::new("/usr/bin/docker").exists() {
        true => "/usr/bin/docker",
        false => "docker",
    }
}

/// The libraries that a program is linked with.
fn libraries(ns: &Ns, file: &Path) -> Result<Vec<PathBuf>> {
    let listed = ns.run(&format!("ldd {}", file.display()))?;
    let words = listed
        .split_whitespace()
        .filter(|word| word.starts_with('/'));
    Ok(words.map(PathBuf::from).collect())
}
