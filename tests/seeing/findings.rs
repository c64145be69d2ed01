//! All commands and the metrics have the same findings, and warnings change no exit status.
//!
//! ```text
//!   test.1 ─ host1, the manager ── router ── host2 ─ test.2
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::http::get;
use overlay_lab::{Container, Host, LabSpec, Overlay, test, wait_until};
use serde_json::Value;

use super::WEB;
use super::trace::trace;
use crate::BIN;

const SOON: Duration = Duration::from_secs(30);
/// The loss must show in six probes, and there is one in a second.
const LOSS_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn lasting_loss_is_a_fault_and_a_dead_host_is_one_line() {
    test(BIN, LabSpec::default(), |lab| {
        let (mut overlay, host) = (
            Overlay::start(lab, &format!("--metrics {WEB}"))?,
            lab.host(1),
        );
        lab.router().run(&format!(
            "iptables -A FORWARD -s {} -p udp --dport 4789 -m statistic --mode nth --every 2 --packet 0 -j DROP",
            host.ip
        ))?;
        wait_for(host, "packet-loss", LOSS_TIMEOUT)?;
        let done = host.overlay_any("doctor")?;
        done.fails_with(&["problem"])?;
        let line = done
            .stdout
            .lines()
            .find(|line| line.contains("probes to it were lost"));
        ensure!(
            line.is_some_and(|line| !line.contains("--repair")),
            "{done:?}"
        );
        ensure!(host.overlay("host ls")?.contains("probes to it were lost"));
        wait_until("the metric has it", SOON, || {
            let series = r#"overlay_dp_findings{code="packet-loss",level="fault"} 1"#;
            get(&host.ns, WEB, "/metrics").is_ok_and(|page| page.body.contains(series))
        })?;
        lab.router().run("iptables -F FORWARD")?;
        host.overlay("verify")?;

        lab.unplug(2)?;
        overlay.agents.remove(1).kill();
        wait_for(host, "host-down", SOON)?;
        ensure!(host.overlay_json("verify")? == serde_json::json!([]));
        let all = host.overlay_any("verify --all-hosts")?.stdout;
        ensure!(
            all.lines().filter(|line| line.contains("host2")).count() == 1,
            "{all}"
        );
        lab.plug(2)?;
        overlay.agents.push(lab.start_agent(2, "")?);
        Ok(overlay)
    });
}

/// The client is on `host`, and reaches `api`.
pub fn a_stale_address_is_named(host: &Host, client: &Container) -> Result<()> {
    const GONE: &str = "10.0.0.77";
    let asking = client.ns.start(&format!("ping -c 120 {GONE}"))?;
    let flow = host.first_monitored("--reason unknown-destination", || ())?;
    ensure!(
        flow["to"]["ip"] == GONE && flow["from"]["name"] == *client.name,
        "{flow}"
    );
    let finding = wait_for(host, "stale-address", SOON)?;
    ensure!(finding["subject"] == *client.name, "{finding}");
    let traced = trace(host, &format!("{} api --port 80", client.name))?;
    ensure!(
        traced["arrives"] == true && traced["conclusion"].to_string().contains(GONE),
        "{traced:#}"
    );
    host.overlay("verify")?;
    ensure!(host.overlay("verify --all-hosts")?.contains(&format!(
        "warning: {}: keeps asking for {GONE}",
        client.name
    )));
    drop(asking);
    wait_until("it is no longer named", SOON, || {
        host.overlay("status")
            .is_ok_and(|status| !status.contains(GONE))
    })
}

/// Waits until `status` has a finding with this code, and returns that.
fn wait_for(host: &Host, code: &str, timeout: Duration) -> Result<Value> {
    let mut found = None;
    wait_until(code, timeout, || {
        let status = host.overlay_json("status").unwrap_or_default();
        let mut all = status["findings"].as_array().into_iter().flatten();
        found = all.find(|finding| finding["code"] == code).cloned();
        found.is_some()
    })?;
    found.context("no finding")
}
