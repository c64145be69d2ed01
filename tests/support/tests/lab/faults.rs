//! A test fails if its agent panics or exits unexpectedly. The agent here is a shell script.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use anyhow::Result;
use overlay_lab::{AgentProc, Lab, LabSpec, test, wait_until};
use rustix::process::{Pid, Signal, kill_process};

const SOON: Duration = Duration::from_secs(30);

/// `attach --iface eth0 CODE` exits with CODE on SIGTERM, and with 0 on SIGUSR1.
const SCRIPT: &str = r#"
dir=/run/overlay-dp/$OVERLAY_DP_INSTANCE
case $1 in
attach)
    trap "rm $dir/api.sock; exit $4" TERM
    trap "rm $dir/api.sock; exit 0" USR1
    [ "$5" = panic ] && echo "thread 'worker' panicked at src/agent.rs:1:1:" >&2
    mkdir -p $dir && touch $dir/api.sock
    sleep 600 & wait ;;
panic) echo "thread 'main' panicked at src/cli.rs:1:1:" >&2; exit 101 ;;
*) [ -e $dir/api.sock ] && echo '[]' ;;
esac
"#;

/// Runs a test whose agent has these arguments. Returns the test's failure, or nothing if it passes.
fn failure<T>(args: &str, body: impl FnOnce(&Lab, AgentProc) -> Result<T>) -> String {
    let spec = LabSpec {
        hosts: 1,
        containers: 0,
        ..LabSpec::default()
    };
    let run = || {
        test("/bin/true", spec, |lab| {
            // /run may not allow execution.
            let script = format!("{}/{}", env!("CARGO_TARGET_TMPDIR"), lab.id());
            // Another thread's child could inherit a file that this process has open for writing,
            // which then can't be executed. So `cp` writes it.
            let text = lab.dir().join("script");
            fs::write(&text, format!("#!/bin/sh{SCRIPT}"))?;
            lab.router()
                .cmd("cp", [text.as_os_str(), script.as_ref()])
                .status()?;
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
            lab.host(1).install(script.as_ref());
            let kept = body(lab, lab.start_agent(1, args)?)?;
            Ok((kept, Removed(script)))
        });
    };
    let panic = catch_unwind(AssertUnwindSafe(run)).err();
    panic.map_or(String::new(), |panic| *panic.downcast().unwrap())
}

struct Removed(String);

impl Drop for Removed {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn exit(agent: &mut AgentProc, signal: Signal) -> Result<()> {
    kill_process(Pid::from_raw(agent.pid().try_into()?).unwrap(), signal)?;
    wait_until("the agent exits", SOON, || !agent.is_running())
}

#[test]
fn a_panic_or_an_unexpected_exit_fails_the_test() {
    let fails = |failure: String, words: &str| assert!(failure.contains(words), "'{failure}'");
    assert_eq!(failure("0", |_, agent| Ok(agent)), "");
    fails(failure("1", |_, agent| Ok(agent)), "when it was stopped");
    fails(
        failure("0 panic", |_, agent| Ok(agent)),
        "host1: thread 'worker'",
    );
    let command = failure("0", |lab, agent| {
        lab.host(1).overlay_any("panic")?;
        Ok(agent)
    });
    fails(command, "host1: thread 'main'");

    // Neither a successor nor the test's own SIGKILL hides an exit.
    let replaced = failure("0", |lab, mut agent| {
        exit(&mut agent, Signal::USR1)?;
        agent.kill();
        lab.start_agent(1, "0")
    });
    fails(replaced, "exited by itself");
    let skipped = failure("0", |lab, mut agent| {
        exit(&mut agent, Signal::USR1)?;
        lab.verify_clean(Duration::ZERO)
    });
    fails(skipped, "these differ");
    let awaited = failure("0", |lab, mut agent| {
        exit(&mut agent, Signal::USR1)?;
        lab.ends_without_agents();
        agent.ended()
    });
    assert_eq!(awaited, "");
}
