//! An `overlay-dp attach` running on a host of the lab.

use std::fs::{self, OpenOptions};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::lab::Host;
use crate::process::{emulated, search_path, wait_until};

const READY: Duration = Duration::from_secs(30);
const STOPPED: Duration = Duration::from_secs(10);

/// A running agent. Dropping it sends SIGTERM, and SIGKILL if it doesn't exit.
#[derive(Debug)]
pub struct AgentProc {
    child: Child,
    host: Host,
    left: bool,
}

impl AgentProc {
    pub(crate) fn start(host: &Host, args: &str) -> Result<AgentProc> {
        // An emulated CPU may be too slow for a handshake. Try again, as people would.
        let mut tries = if emulated() { 5 } else { 1 };
        loop {
            let mut agent = AgentProc::spawn(host, args)?;
            tries -= 1;
            match agent.wait_ready(READY) {
                Err(error) if tries == 0 || agent.is_running() => return Err(error),
                Err(_) => {}
                Ok(()) => return Ok(agent),
            }
        }
    }

    pub(crate) fn spawn(host: &Host, args: &str) -> Result<AgentProc> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&host.log)?;
        // Set a host name, so that people can tell the hosts apart in tables. Each of these
        // programs execs the next one, so the child's PID is the agent's.
        let child = Command::new("unshare")
            .args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#])
            .arg(host.ns.label())
            .arg("nsenter")
            .arg(format!("--net={}", host.ns.path().display()))
            .arg(host.bin())
            .args(["attach", "--iface", "eth0"])
            .args(args.split_whitespace())
            .env("PATH", search_path())
            .env("OVERLAY_DP_INSTANCE", &host.instance)
            // Not the option, which the released agent would refuse.
            .env("OVERLAY_DP_SMALL_MAPS", host.small_maps.to_string())
            // The log is a file, and ends up in test reports.
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C must reach only the demo, which then stops its agents in order.
            .process_group(0)
            .spawn()
            .context("can't start an agent")?;
        Ok(AgentProc {
            child,
            host: host.clone(),
            left: false,
        })
    }

    pub(crate) fn wait_ready(&mut self, within: Duration) -> Result<()> {
        let mut ended = None;
        let what = format!("the agent on {} is ready", self.host.ns.label());
        let socket = Path::new("/run/overlay-dp").join(&self.host.instance);
        let socket = socket.join("api.sock");
        wait_until(&what, within, || {
            ended = self.child.try_wait().ok().flatten();
            // Without a socket, no command needs to try.
            ended.is_some() || (socket.exists() && self.host.has_agent())
        })
        .with_context(|| self.log())?;
        if let Some(status) = ended {
            bail!(
                "the agent on {} ended ({status}):\n{}",
                self.host.ns.label(),
                self.log()
            );
        }
        Ok(())
    }

    /// The host it runs on.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its log file, shared with earlier agents on this host.
    pub fn log_path(&self) -> &Path {
        &self.host.log
    }

    /// The contents of its log file.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.host.log).unwrap_or_default()
    }

    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Kills it with SIGKILL, as the out-of-memory killer would: it can't clean up.
    pub fn kill(mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }

    /// Sends SIGTERM, as systemd does, and waits until it has exited.
    ///
    /// # Errors
    /// Returns an error if it doesn't exit within 10 s; it is killed then.
    pub fn stop(mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM);
        self.ended()
    }

    /// Waits until it has exited after it was stopped by other means, such as `overlay-dp detach`.
    ///
    /// # Errors
    /// Returns an error if it doesn't exit within 10 s.
    pub fn ended(&mut self) -> Result<ExitStatus> {
        let mut status = None;
        wait_until("the agent ends", STOPPED, || {
            status = self.child.try_wait().ok().flatten();
            status.is_some()
        })
        .with_context(|| self.log())?;
        status.context("it has no exit status")
    }

    pub(crate) fn leave(mut self) {
        self.left = true;
    }

    fn signal(&mut self, signal: Signal) {
        if self.is_running() {
            // It is our unreaped child: its PID can't be another process's.
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }
}

impl Drop for AgentProc {
    fn drop(&mut self) {
        if self.left {
            return;
        }
        self.signal(Signal::TERM);
        // Not `ended`, which doesn't wait after Ctrl-C.
        for _ in 0..STOPPED.as_millis() / 20 {
            if !self.is_running() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }
}
