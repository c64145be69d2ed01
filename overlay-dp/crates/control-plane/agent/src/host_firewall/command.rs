//! Runs the programs that configure other firewalls.

use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::Command;
use tokio::runtime::Builder;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a program, and returns its output, or `None` if it is not installed. Blocks the thread.
///
/// # Errors
/// Returns an error if the program fails or does not end in time.
pub fn run(program: &str, arguments: &[&str]) -> Result<Option<String>> {
    // When the agent exits, its own runtime stops its timers before it waits for blocking threads.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null());
        tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output()).await
    });
    let output = match ended.with_context(|| format!("{program} does not answer"))? {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.with_context(|| format!("can't run {program}"))?,
    };
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        bail!("{program}: {}", text.lines().next().unwrap_or_default());
    }
    Ok(Some(String::from_utf8_lossy_owned(output.stdout)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_runs_while_the_agents_runtime_shuts_down() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);
        let _entered = handle.enter();
        assert_eq!(run("echo", &["a"]).unwrap().as_deref(), Some("a\n"));
    }
}
