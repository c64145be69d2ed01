//! Set-up scripts that run twice, with values from templates and from files of other systems.

use std::path::Path;

use anyhow::{Result, ensure};
use overlay_lab::{Background, Host, Lab, LabSpec, test, wait_until};

use crate::habits::{BIN, SOON};

#[test]
fn a_script_can_run_twice() {
    test(BIN, LabSpec::default(), |lab| {
        let agent = lab.start_agent(1, "")?;
        creating_can_be_repeated(lab)?;
        let host = lab.host(1);
        host.overlay_fails("detach", &["only manager and host", "--force"])?;
        let line = format!(
            "container add six --network net --netns {} -p [::]:81:80",
            lab.c(2).name()
        );
        host.overlay_fails(&line, &["has no IPv6"])?;
        values_may_be_untidy(host)?;
        an_instance_may_have_a_dot(lab.host(2))?;
        Ok(agent)
    });
}

fn creating_can_be_repeated(lab: &Lab) -> Result<()> {
    let (host, netns) = (lab.host(1), lab.c(1).name());
    let container =
        format!("container add c --network net --netns {netns} -p 8081:80 --rate 1mbit");
    let task = format!("container add --service web --network net --netns {netns} --ifname eth1");
    let fdb = "fdb add 02:00:00:00:00:09 --network net --vtep 192.0.2.9";
    for (line, other, difference) in [
        (
            "network create net --subnet 10.20.0.0/24 --ip-range 10.20.0.0/25",
            "--internal",
            "internal false instead of true",
        ),
        (
            "network create auto --ipv6 --label a=b",
            "--label c=d",
            "labels a=b instead of a=b c=d",
        ),
        (
            "service create web --network net -p 8080:80",
            "--ip 10.20.0.200",
            "instead of 10.20.0.200",
        ),
        (
            "policy add office --network net --proto tcp",
            "--port 81",
            "port none instead of 81",
        ),
        (&container, "--alias www", "alias none instead of www"),
        (&task, "--ip 10.20.0.99", "instead of 10.20.0.99"),
        (fdb, "--ip 10.20.0.9", "ip none instead of 10.20.0.9"),
    ] {
        let line = format!("{line} --if-not-exists");
        let created = host.overlay(&line)?;
        ensure!(host.overlay(&line)? == created, "{line}");
        host.overlay_fails(&format!("{line} {other}"), &["exists, but", difference])?;
        ensure!(
            host.overlay(&line)? == created,
            "{line} {other} has changed it"
        );
    }
    host.overlay_fails("network create auto --ipv6 --label a=b", &["exists"])?;
    let token = |options: &str| {
        let created = host.overlay_json(&format!("token create --if-not-exists {options}"))?;
        anyhow::Ok(created["token"].to_string())
    };
    let first = token("--ttl 1h")?;
    ensure!(first.contains("OVTKN") && token("--ttl 1h")? == first);
    ensure!(token("--ttl 1m")? != first && token("--ttl 1h --manager")? != first);
    Ok(())
}

fn values_may_be_untidy(host: &Host) -> Result<()> {
    let mut command = host.overlay_cmd("network inspect");
    let instance = format!("\u{feff}{}\r\n", host.instance);
    command
        .env("OVERLAY_DP_INSTANCE", instance)
        .arg("\u{feff}net\r");
    let shown = Background::start(command)?.finish(SOON)?.ok()?;
    ensure!(shown.contains("10.20.0.0/24"), "{shown}");
    let mut command = host.overlay_cmd("completion bash");
    command.env("OVERLAY_DP_INSTANCE", "");
    Background::start(command)?.finish(SOON)?.ok().map(drop)
}

/// Its agent also gets the empty variables of a template.
fn an_instance_may_have_a_dot(host: &Host) -> Result<()> {
    let instance = format!("--instance {}.example", host.instance);
    let mut command = host.overlay_cmd(&format!("{instance} attach --iface eth0 --small-maps"));
    command.envs(["OVERLAY_DP_TOKEN", "OVERLAY_DP_SMALL_MAPS", "RUST_LOG"].map(|name| (name, "")));
    let mut agent = Background::start(command)?;
    let started = wait_until("the agent answers", 3 * SOON, || {
        !agent.is_running() || host.overlay(&format!("{instance} verify")).is_ok()
    });
    let removed = host.overlay(&format!("{instance} detach"));
    let log = agent.finish(SOON)?;
    ensure!(
        log.status.success() && log.stderr.contains("attached"),
        "{log:?}"
    );
    started?;
    let pins = format!("/sys/fs/bpf/overlay-dp/{}:example", host.instance);
    ensure!(removed?.contains(&pins) && !Path::new(&pins).exists());
    Ok(())
}
