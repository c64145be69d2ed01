//! Runs programs with a deadline, and ends them by PID.

use std::io::{BufRead as _, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::faults;

const POLL: Duration = Duration::from_millis(2);
/// How long after its time limit the output of a program is still read.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

static STOP: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// From now on, SIGINT and SIGTERM make every wait in this library fail instead of ending this
/// process, so that the lab is removed. A second signal ends it at once.
///
/// # Errors
/// Returns an error if the handlers can't be installed.
pub fn stop_on_signals() -> Result<()> {
    let flag = STOP.get_or_init(Arc::default);
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(flag))?;
        signal_hook::flag::register(signal, Arc::clone(flag))?;
    }
    Ok(())
}

/// Checks whether to go on.
///
/// # Errors
/// Returns an error if a signal has come since [`stop_on_signals`] was called.
pub fn check_signals() -> Result<()> {
    if STOP.get().is_some_and(|stop| stop.load(Ordering::Relaxed)) {
        bail!("interrupted");
    }
    Ok(())
}

/// Whether this machine's CPUs are emulated, as `cargo xtask kernels` sets. Then all waits in this
/// library may take longer, and UDP loads are a twentieth.
pub fn emulated() -> bool {
    std::env::var_os("OVERLAY_LAB_EMULATED").is_some()
}

/// Extends a timeout if the CPUs are emulated.
pub(crate) fn patient(timeout: Duration) -> Duration {
    if emulated() { timeout * 6 } else { timeout }
}

/// Polls `yes` until it returns true.
///
/// # Errors
/// Returns an error if that takes longer than `timeout`, or if a signal comes. `what` says in the
/// error what was waited for.
pub fn wait_until(what: &str, timeout: Duration, mut yes: impl FnMut() -> bool) -> Result<()> {
    let timeout = patient(timeout);
    let began = Instant::now();
    while !yes() {
        check_signals()?;
        if began.elapsed() > timeout {
            bail!("{what}: not within {} s", timeout.as_secs_f32());
        }
        // Most questions start a program, so long waits ask less often.
        let pause = began.elapsed() / 16;
        thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(200)));
    }
    Ok(())
}

/// A program that has ended.
#[derive(Debug)]
pub struct Done {
    /// Its command line.
    pub command: String,
    /// How it ended.
    pub status: ExitStatus,
    /// What it wrote to its standard output.
    pub stdout: String,
    /// What it wrote to its standard error.
    pub stderr: String,
}

impl Done {
    /// Returns its standard output.
    ///
    /// # Errors
    /// Returns an error with all its output if its exit code is not 0.
    pub fn ok(self) -> Result<String> {
        if !self.status.success() {
            bail!(
                "{} failed ({})\n{}{}",
                self.command,
                self.status,
                self.stdout,
                self.stderr
            );
        }
        Ok(self.stdout)
    }

    /// Checks that it failed with exactly one error message, in its last line, and that this
    /// contains all `words`, ignoring case. There may be log lines before.
    ///
    /// # Errors
    /// Returns an error with all its output if not.
    pub fn fails_with(&self, words: &[&str]) -> Result<()> {
        let shown = format!("{}:\n{}{}", self.command, self.stdout, self.stderr);
        ensure!(!self.status.success(), "did not fail: {shown}");
        let is_error = |line: &&str| line.starts_with("overlay-dp: ") || line.starts_with("error:");
        let mut errors = self.stderr.lines().filter(is_error);
        let error = errors.next().with_context(|| shown.clone())?;
        ensure!(errors.next().is_none(), "{shown}");
        ensure!(self.stderr.trim_end().ends_with(error), "{shown}");
        let error = error.to_lowercase();
        for word in words {
            ensure!(
                error.contains(&word.to_lowercase()),
                "no '{word}' in {shown}"
            );
        }
        Ok(())
    }
}

/// A program that runs while the test goes on. Killed when dropped.
///
/// If it is `overlay-dp` on a lab's host, a panic fails the lab's test. So does the exit of an agent
/// that the test has neither signalled nor waited for.
#[derive(Debug)]
pub struct Background {
    command: String,
    child: Child,
    stdout: Output,
    stderr: Output,
    /// The host's instance, if this is an agent that must not fail yet.
    agent_of: Option<String>,
}

impl Background {
    /// Starts it, and collects its output for [`Background::finish`].
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn start(mut command: Command) -> Result<Background> {
        let shown = shown(&command);
        let instance = command
            .get_envs()
            .find(|(name, _)| *name == "OVERLAY_DP_INSTANCE")
            .and_then(|(_, value)| Some(value?.to_str()?.to_owned()));
        let is_agent = command.get_args().any(|arg| arg == "attach");
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("can't start {shown}"))?;
        Ok(Background {
            stdout: Output::collect(child.stdout.take().context("no stdout")?, None),
            stderr: Output::collect(child.stderr.take().context("no stderr")?, instance.clone()),
            agent_of: instance.filter(|_| is_agent),
            command: shown,
            child,
        })
    }

    /// Its PID. A command run by nsenter has nsenter's PID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal; no error if it has ended.
    pub fn signal(&mut self, signal: Signal) {
        if let Some(instance) = self.agent_of.take()
            && let Ok(Some(status)) = self.child.try_wait()
            && !status.success()
        {
            faults::report(&instance, format!("the agent exited by itself ({status})"));
        }
        if self.is_running() {
            // It is our unreaped child: its PID can't be another process's.
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// Waits for its end.
    ///
    /// # Errors
    /// Returns an error if it has not ended after `timeout`, or if a signal comes; it is killed then.
    /// It is also an error if another process still keeps its output open after `timeout`.
    pub fn finish(mut self, timeout: Duration) -> Result<Done> {
        // The caller gets the exit status.
        self.agent_of = None;
        let timeout = patient(timeout);
        let started = Instant::now();
        let status = loop {
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            let late = started.elapsed() > timeout;
            let interrupted = check_signals();
            if late || interrupted.is_err() {
                self.signal(Signal::KILL);
                self.child.wait()?;
                interrupted?;
                bail!(
                    "{} did not end within {} s\n{}{}",
                    self.command,
                    timeout.as_secs_f32(),
                    self.stdout.read_for(Duration::ZERO).text,
                    self.stderr.read_for(Duration::ZERO).text
                );
            }
            thread::sleep(POLL);
        };
        let remaining = || timeout.saturating_sub(started.elapsed());
        let stdout = self.stdout.read_for(remaining());
        let stderr = self.stderr.read_for(remaining());
        ensure!(
            stdout.is_complete && stderr.is_complete,
            "{} has ended, but another process kept its output open for {} s\n{}{}",
            self.command,
            timeout.as_secs_f32(),
            stdout.text,
            stderr.text
        );
        Ok(Done {
            command: self.command.clone(),
            status,
            stdout: stdout.text,
            stderr: stderr.text,
        })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }
}

/// The lines of a pipe, which a thread reads. The pipe can outlive its program: a child may inherit
/// it, and ssh passes it to the process that has the shared connection. The mutex only makes this `Sync`.
#[derive(Debug)]
struct Output(Mutex<Receiver<String>>);

/// The text that has been read from an [`Output`].
struct Collected {
    text: String,
    /// Whether all writers have closed the pipe.
    is_complete: bool,
}

impl Output {
    /// Starts reading. A panic in the text is recorded as a fault of `instance`.
    fn collect(pipe: impl Read + Send + 'static, instance: Option<String>) -> Output {
        let (lines, received) = mpsc::channel();
        thread::spawn(move || {
            let (mut pipe, mut bytes) = (BufReader::new(pipe), Vec::new());
            // After a read error, the output so far is still useful.
            while pipe.read_until(b'\n', &mut bytes).is_ok_and(|len| len > 0) {
                let line = String::from_utf8_lossy(&bytes).into_owned();
                if let Some(instance) = &instance
                    && line.contains(faults::PANIC)
                {
                    faults::report(instance, line.trim().to_owned());
                }
                // Without a receiver, the pipe must still be drained for its other writers.
                let _ = lines.send(line);
                bytes.clear();
            }
        });
        Output(Mutex::new(received))
    }

    /// Returns the text up to the pipe's end, or what arrives within `timeout` and [`OUTPUT_TIMEOUT`].
    fn read_for(&mut self, timeout: Duration) -> Collected {
        let deadline = Instant::now() + timeout + OUTPUT_TIMEOUT;
        let lines = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::new();
        let is_complete = loop {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else {
                break false;
            };
            match lines.recv_timeout(left) {
                Ok(line) => text += &line,
                Err(error) => break error == mpsc::RecvTimeoutError::Disconnected,
            }
        };
        Collected { text, is_complete }
    }
}

/// Runs a program to its end, ignoring [`stop_on_signals`]. For cleaning up.
pub(crate) fn tidy(program: &str, args: &[&str]) -> String {
    let mut command = Command::new(program);
    command.args(args).env("PATH", search_path());
    match command.stdin(Stdio::null()).output() {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(_) => String::new(),
    }
}

/// `PATH` with the directories of administrators' programs, which some shells lack.
pub(crate) fn search_path() -> String {
    let path = std::env::var("PATH").unwrap_or_default();
    format!("{path}:/usr/local/sbin:/usr/sbin:/sbin")
}

/// The path of a program, if it is installed.
pub fn program(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&search_path())
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
}

/// The path of a program that a test needs.
///
/// # Panics
/// Panics if it is not installed.
pub fn require_program(name: &str) -> PathBuf {
    program(name).unwrap_or_else(|| {
        panic!("this test needs {name}: 'cargo xtask test --extended' installs it")
    })
}

/// The command line as typed, without the nsenter in front.
fn shown(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy().into_owned()];
    words.extend(
        command
            .get_args()
            .map(|arg| arg.to_string_lossy().into_owned()),
    );
    if words[0] == "nsenter"
        && let Some(end) = words.iter().position(|word| word == "--")
    {
        words.drain(..=end);
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_limit_holds_when_another_process_keeps_the_pipes() {
        for (rest, cause) in [("wait", "did not end"), ("exit", "kept its output open")] {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("sleep 60 & echo $!; {rest}")]);
            let finished = Background::start(shell)
                .unwrap()
                .finish(Duration::from_secs(1));
            let error = finished.unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
            let holder = error.lines().last().unwrap().parse().unwrap();
            // This fails if `finish` has waited for that process to end.
            kill_process(Pid::from_raw(holder).unwrap(), Signal::KILL).unwrap();
        }
    }
}
