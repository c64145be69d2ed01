//! A manager runs `verify`, `monitor` and `doctor --report` for all hosts.
//!
//! ```text
//!   test.1 ─ host1, the manager ── router ── host2 ─ test.2
//! ```

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{
    Background, Host, Lab, LabSpec, Overlay, join_args, ping, released, test, wait_until,
};

use crate::BIN;

const SOON: Duration = Duration::from_secs(30);

pub fn a_manager_sees_the_faults_of_a_worker(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let manager = lab.host(1);
    ensure!(
        manager.overlay("verify --all-hosts")?.trim()
            == "host1: no differences\nhost2: no differences"
    );
    ensure!(manager.overlay("verify")?.contains("Only this host"));
    only_managers_may_ask(lab.host(2))?;

    std::fs::remove_file(
        lab.host(2)
            .pin(&format!("port-{}-*", lab.host(2).port_ifindex("test.2")?))?,
    )?;
    let own = manager.differences()?;
    ensure!(
        matches!(&own[..], [only] if only.contains("from test.2 on host2 are lost")),
        "{own:?}"
    );
    let found = manager.overlay_any("verify --all-hosts")?;
    found.fails_with(&["difference"])?;
    ensure!(
        found
            .stdout
            .lines()
            .any(|line| line.starts_with("host2: ") && line.contains("program")),
        "{found:?}"
    );
    manager.overlay("verify --all-hosts --repair")?;
    lab.host(2).overlay("verify")?;

    manager.overlay("policy add shut --network uber-net --to container:test.2 --action deny")?;
    let flow = manager.first_monitored("--all-hosts --reason policy --container test.1", || {
        drop(ping(&overlay.c(1).ns, overlay.c(2).ip, 1, 56, false))
    })?;
    ensure!(
        flow["host"] == "host2" && flow["to"]["name"] == "test.2",
        "{flow}"
    );
    a_quiet_stream_ends_with_its_reader(manager)?;
    the_report_needs_no_program(lab)?;

    let pid = &lab.host(2).overlay_json("status")?["pid"];
    manager.ns.run(&format!("kill -STOP {pid}"))?;
    let named = host2_is_never_clean(manager);
    manager.ns.run(&format!("kill -CONT {pid}"))?;
    named?;
    wait_until("both are clean again", SOON, || {
        manager.overlay("verify --all-hosts").is_ok()
    })?;
    Ok(())
}

#[test]
fn a_host_of_the_previous_release_is_checked() {
    test(&released(), LabSpec::default(), |lab| {
        let manager = lab.host(1);
        manager.install(BIN.as_ref());
        let agents = vec![
            lab.start_agent(1, "")?,
            lab.start_agent(2, &join_args(manager, false)?)?,
        ];
        wait_until("its version is known", SOON, || {
            manager
                .overlay_json("host ls")
                .is_ok_and(|hosts| hosts[1]["version"].is_string() && hosts[1]["state"] == "alive")
        })?;
        wait_until("both are checked", SOON, || {
            let shown = manager.overlay("verify --all-hosts");
            shown.is_ok_and(|shown| shown.contains("host2: no differences"))
        })?;
        Ok(agents)
    });
}

fn only_managers_may_ask(worker: &Host) -> Result<()> {
    for command in ["verify", "monitor"] {
        worker.overlay_fails(&format!("{command} --all-hosts"), &["only managers"])?;
    }
    // The worker's agent passes this on, and the other host refuses.
    let response = worker.request("GET /v1/hosts/host1/report HTTP/1.0\r\n\r\n")?;
    ensure!(response.contains("only managers"), "{response}");
    Ok(())
}

fn a_quiet_stream_ends_with_its_reader(manager: &Host) -> Result<()> {
    let mut monitor = manager
        .overlay_cmd("monitor --all-hosts --reason replay")
        .stdout(Stdio::piped())
        .spawn()?;
    drop(monitor.stdout.take());
    let ended = wait_until("monitor ends", SOON, || {
        matches!(monitor.try_wait(), Ok(Some(_)))
    });
    monitor.kill()?;
    ensure!(monitor.wait()?.success());
    ended
}

/// It has the firewall's rules in our own words too.
fn the_report_needs_no_program(lab: &Lab) -> Result<()> {
    lab.host(2).ns.run("nft add table inet own ; add chain inet own in { type filter hook input priority 5 ; } ; add rule inet own in tcp dport 9 drop")?;
    let report = lab.host(1).overlay("doctor --all-hosts --report -")?;
    for (host, words) in [
        ("host1", "172.31.1.5/24"),
        ("host2", "via 192.168.1.1"),
        ("host2", ":7946"),
        ("host2", "Verdict(Drop)"),
        ("host2", "uber-net"),
    ] {
        ensure!(
            report
                .lines()
                .any(|line| line.starts_with(host) && line.contains(words)),
            "no {words} in {report}"
        );
    }
    Ok(())
}

fn host2_is_never_clean(manager: &Host) -> Result<()> {
    let log = tempfile::NamedTempFile::new()?;
    let mut monitor = manager
        .overlay_cmd("monitor --all-hosts")
        .stderr(log.reopen()?)
        .spawn()?;
    let doctor = Background::start(manager.overlay_cmd("doctor --all-hosts --report -"))?;
    let verify = Background::start(manager.overlay_cmd("verify --all-hosts"))?;
    let warning = "host2: NOT WATCHED: ";
    let warned = wait_until(warning, SOON, || {
        std::fs::read_to_string(&log).is_ok_and(|text| text.contains(warning))
    });
    monitor.kill()?;
    monitor.wait()?;
    warned?;
    for (command, words) in [(verify, "NOT CHECKED"), (doctor, "NOT INCLUDED")] {
        let done = command.finish(3 * SOON)?;
        let is_named = done.stdout.contains(&format!("host2: {words}: "));
        ensure!(is_named && !done.status.success(), "{done:?}");
    }
    Ok(())
}
