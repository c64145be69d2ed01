//! An operator changes the managers while one is off, and reinstalls one.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Cluster, Host, Lab, test, token, wait_until};

use crate::cluster::{BIN, HEALED, SOON, column, spec};

#[test]
fn no_command_costs_the_quorum() {
    test(BIN, spec(4), |lab| {
        let mut cluster = Cluster::start(lab, 3, "")?;
        changes_are_logged_on_all_managers(lab)?;
        a_manager_behind_a_closed_port_is_no_spare(lab)?;
        cluster.wait_settled(HEALED)?;

        // Nobody has noticed yet that host3 is gone.
        cluster.kill(3);
        let advice = ["lose its quorum", "host demote host3"];
        lab.host(2).overlay_fails("detach", &advice)?;
        lab.host(1).overlay_fails("host demote host1", &advice)?;
        lab.host(1).overlay_fails("host rm host2", &advice)?;
        lab.host(3)
            .overlay_fails("detach", &["quorum", "--force"])?;
        lab.host(4).overlay("network create still")?;

        lab.host(1).overlay("host demote host3")?;
        lab.host(2).overlay("detach")?;
        cluster.take(2).context("no agent")?.ended()?;
        lab.host(4).overlay("network create after")?;
        cluster.restart(3)?;
        let backups = format!(
            "/var/lib/overlay-dp/{}/cluster/backups",
            lab.host(3).instance
        );
        wait_until("the former manager has no backups", SOON, || {
            !Path::new(&backups).exists()
        })?;
        cluster.restart_with(1, "")?;

        lab.host(1)
            .overlay_fails("detach", &["only manager", "--force"])?;
        cluster.kill(1);
        lab.host(1)
            .overlay_fails("detach", &["only manager", "--force"])?;
        cluster.restart(1)?;
        ensure!(column(lab, 1, "network ls", "name")? == ["after", "still"]);
        let created = r#"action="network.create" object="after""#;
        ensure!(
            lab.host(1).log().matches(created).count() == 1,
            "restarts repeat it"
        );
        lab.verify_clean(HEALED)
    });
}

fn changes_are_logged_on_all_managers(lab: &Lab) -> Result<()> {
    wait_spare(lab, &[1, 2, 3, 4], 1)?;
    let (manager, worker) = (lab.host(2), lab.host(4));
    let mut wanted = Vec::new();
    for (host, line, action, object) in [
        (worker, "network create net", "network.create", "net"),
        (
            worker,
            "service create web --network net",
            "service.create",
            "web",
        ),
        (worker, "policy add all --network net", "policy.add", "all"),
        (worker, "policy rm all", "policy.remove", "all"),
        (worker, "service rm web", "service.remove", "web"),
        (manager, "network rm net", "network.remove", "net"),
        (manager, "token rotate", "token.rotate", "worker"),
    ] {
        host.overlay(line)?;
        let host = host.ns.label();
        wanted.push(format!(
            r#"audit action="{action}" object="{object}" host="{host}" front_end="cli" user=""#
        ));
    }
    worker.overlay_fails("service rm web", &["no service"])?;
    let secret = token(manager, false)?;
    for number in 1..=3 {
        let log = || lab.host(number).log();
        let is_complete = || wanted.iter().all(|line| log().matches(line).count() == 1);
        wait_until(
            &format!("host{number} has logged each change once"),
            SOON,
            is_complete,
        )?;
        ensure!(log().contains(r#"root" version="#) && !log().contains(&secret[73..]));
    }
    ensure!(
        lab.host(1)
            .log()
            .contains(r#"action="host.join" object="host4""#)
    );
    Ok(())
}

fn a_manager_behind_a_closed_port_is_no_spare(lab: &Lab) -> Result<()> {
    let ip = lab.host(3).ip;
    for command in [
        "add table inet closed".to_owned(),
        "add chain inet closed forward { type filter hook forward priority 0 ; }".to_owned(),
        format!("add rule inet closed forward ip daddr {ip} udp dport 2377 drop"),
        format!("add rule inet closed forward ip saddr {ip} udp dport 2377 drop"),
    ] {
        lab.router().run(&format!("nft {command}"))?;
    }
    wait_until("the leader misses host3", HEALED, || {
        let status = lab.host(4).overlay_json("cluster status");
        status.is_ok_and(|it| it["silent"] == serde_json::json!(["host3"]))
    })?;
    wait_spare(lab, &[1, 2, 4], 0)?;
    wait_reported(lab.host(1), &["manager host3", "2377/udp"])?;
    lab.host(1)
        .overlay_fails("host demote host2", &["lose its quorum"])?;
    lab.router().run("nft delete table inet closed")?;
    wait_spare(lab, &[1, 2, 3, 4], 1)
}

/// Waits until the status and the metrics of these hosts say that `spare` managers may fail.
fn wait_spare(lab: &Lab, hosts: &[usize], spare: u64) -> Result<()> {
    let metric = format!("\noverlay_dp_cluster_managers_may_fail {spare}.0\n");
    wait_until(&format!("{spare} managers may fail"), HEALED, || {
        hosts.iter().map(|number| lab.host(*number)).all(|host| {
            let status = host.overlay_json("cluster status");
            status.is_ok_and(|it| it["quorum"] == true && it["may_fail"] == spare)
                && host.metrics().is_ok_and(|text| text.contains(&metric))
        })
    })
}

/// Waits until `verify` has a difference with all of these words.
pub fn wait_reported(host: &Host, words: &[&str]) -> Result<()> {
    let mut found = Vec::new();
    wait_until(&format!("verify reports {words:?}"), HEALED, || {
        found = host.differences().unwrap_or_default();
        found
            .iter()
            .any(|line| words.iter().all(|word| line.contains(word)))
    })
    .with_context(|| format!("on {}: {found:#?}", host.ns.label()))
}

#[test]
fn a_reinstalled_first_manager_is_noticed_on_both_sides() {
    test(BIN, spec(3), |lab| {
        let mut cluster = Cluster::start(lab, 3, "")?;
        let (first, second) = (lab.host(1), lab.host(2));
        first.overlay("network create net")?;
        let all: Vec<String> = lab.hosts().iter().map(|it| it.ip.to_string()).collect();
        let join = format!("--join {} --token {}", all.join(","), token(first, true)?);
        cluster.power_off(1)?;
        first.wipe_disk()?;
        cluster.power_on(1)?;

        let remedy = ["another cluster", "detach --force", "attach --join"];
        for host in [first, second] {
            wait_reported(host, &remedy)?;
            let status = host.overlay("status")?;
            ensure!(remedy.iter().all(|it| status.contains(it)), "{status}");
        }
        let metrics = first.metrics()?;
        ensure!(
            metrics.contains("\noverlay_dp_verify_differences 1.0\n"),
            "{metrics}"
        );

        // The command line for configuration management founds no cluster, and suits members too.
        first.overlay("detach --force")?;
        cluster.take(1).context("no agent")?.ended()?;
        let alone = join.replace(&all.join(","), &all[0]);
        first.overlay_fails(&format!("attach {alone}"), &["only this host"])?;
        cluster.join(1, &join)?;
        cluster.restart_with(2, &join)?;
        cluster.wait_settled(HEALED)?;
        ensure!(cluster.managers(3)? == [1, 2, 3]);
        ensure!(column(lab, 1, "network ls", "name")? == ["net"]);
        lab.verify_clean(HEALED)
    });
}
