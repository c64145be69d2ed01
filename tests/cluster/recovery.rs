//! The disasters that Raft doesn't cover. Each test types a procedure of docs/cluster.md, "Recovery".

mod backup;
mod first_backup;
mod majority;
mod new_ca;
mod snapshot;
mod split;

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Cluster, Container, Host, Lab, PingRun, start_ping, wait_until};

use crate::cluster::{HEALED, SECOND, SOON, column};

/// The remedy that each report of a conflict must name.
const REMEDY: &str = "overlay-dp cluster recover --force";

/// Adds a container in a new namespace. `network` may be followed by further options.
fn add(lab: &Lab, host: usize, name: &str, network: &str) -> Result<Container> {
    let ns = lab.add_container(name)?;
    Container::attach(lab.host(host), &ns, name, &format!("--network {network}"))
}

/// Runs a command that must succeed, and prints its output as the operator sees it.
fn show(host: &Host, line: &str) -> Result<String> {
    let output = host.overlay(line)?;
    println!("{}# overlay-dp {line}\n{output}", host.ns.label());
    Ok(output)
}

/// The entries under a heading in the report of a recovery.
fn entries<'a>(report: &'a str, heading: &str) -> Vec<&'a str> {
    let lines = report.lines();
    let below = lines.skip_while(|line| line.strip_suffix(':') != Some(heading));
    let indented = below.skip(1).map_while(|line| line.strip_prefix("  "));
    indented.collect()
}

/// Checks that, for each of `wanted`, an entry under `heading` begins with it.
fn lists(report: &str, heading: &str, wanted: &[&str]) -> Result<()> {
    let entries = entries(report, heading);
    for start in wanted {
        let is_listed = entries.iter().any(|entry| entry.starts_with(start));
        ensure!(is_listed, "no '{start}' under '{heading}':\n{report}");
    }
    Ok(())
}

/// Waits until `overlay-dp <kind> ls` shows exactly these names on each of `hosts`.
fn wait_names(lab: &Lab, hosts: &[usize], kind: &str, names: &[&str]) -> Result<()> {
    let wanted: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
    for &number in hosts {
        let mut found = None;
        wait_until(&format!("{kind} ls shows {names:?}"), HEALED, || {
            let listed = column(lab, number, &format!("{kind} ls"), "name");
            found = listed.ok().map(BTreeSet::from_iter);
            found.as_ref() == Some(&wanted)
        })
        .with_context(|| format!("host{number} has {found:?}"))?;
    }
    Ok(())
}

/// Waits until all running hosts see each other and have the same state, with these managers and
/// without a conflict.
fn wait_whole(cluster: &Cluster, managers: &[usize]) -> Result<()> {
    let mut seen = Vec::new();
    wait_until("all hosts have the same state", HEALED, || {
        let view = |number| {
            let status = cluster.host(number).overlay_json("cluster status").ok()?;
            let has_conflicts = !status["conflicts"].as_array()?.is_empty();
            let version = status["version"].as_str()?.to_owned();
            Some((version, cluster.managers(number).ok()?, has_conflicts))
        };
        seen = cluster.running().into_iter().map(view).collect();
        let is_right = matches!(&seen[0], Some((_, found, false)) if found == managers);
        is_right && seen.iter().all(|view| *view == seen[0])
    })
    .with_context(|| format!("versions, managers and conflicts: {seen:?}"))?;
    cluster.wait_settled(HEALED)
}

/// Waits until a host reports a conflict with each of `hosts`, and with no other. The managers may
/// know a host only by its address.
fn wait_conflicts(host: &Host, hosts: &[&str]) -> Result<()> {
    let mut status = serde_json::Value::Null;
    wait_until(&format!("conflicts with {hosts:?}"), HEALED, || {
        status = host.overlay_json("cluster status").unwrap_or_default();
        let conflicts = status["conflicts"].as_array().into_iter().flatten();
        let found: BTreeSet<&str> = conflicts.filter_map(|it| it["host"].as_str()).collect();
        found == hosts.iter().copied().collect()
    })
    .with_context(|| format!("on {}: {status:#}", host.ns.label()))
}

/// The value of a metric that counts something. `name` includes the labels.
fn metric(host: &Host, name: &str) -> Result<u64> {
    let metrics = host.metrics()?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name));
    let value = value.with_context(|| format!("no metric {name}"))?;
    Ok(value.trim().trim_end_matches(".0").parse()?)
}

/// Checks that no two containers of a network have the same address.
fn addresses_are_unique(containers: &[&Container]) -> Result<()> {
    let mut seen = BTreeSet::new();
    for it in containers {
        let is_new = seen.insert((&it.network, it.ip));
        ensure!(is_new, "{} has {}, which is in use", it.name, it.ip);
    }
    Ok(())
}

/// Pings that must never be answered.
struct Blocked {
    run: PingRun,
}

impl Blocked {
    /// Starts 100 pings each second, for up to three minutes.
    fn watch(from: &Container, to: IpAddr) -> Result<Blocked> {
        let run = start_ping(&from.ns, to, 18_000, SECOND / 100)?;
        Ok(Blocked { run })
    }

    /// Adds the policy `closed`, which isolates `to`, and starts to watch it.
    fn by_policy(manager: &Host, from: &Container, to: &Container) -> Result<Blocked> {
        from.wait_reaches(to, SOON)?;
        manager.overlay(&format!(
            "policy add closed --network {} --to container:{} --proto tcp --port 5432",
            to.network, to.name
        ))?;
        wait_until("the policy is in force", SOON, || !from.reaches(to))?;
        Blocked::watch(from, to.ip)
    }

    /// Checks that no ping was answered until now.
    fn held(self) -> Result<()> {
        let stats = self.run.stop()?;
        let is_closed = stats.received == 0 && stats.sent > 10;
        ensure!(is_closed, "it was open:\n{}", stats.output);
        Ok(())
    }
}

/// Waits until a container that has lost its network is gone from its host, which says why.
fn wait_detached(host: &Host, container: &Container) -> Result<()> {
    wait_until(&format!("{} is detached", container.name), HEALED, || {
        let links = container.ns.run("ip -br link show type veth");
        links.is_ok_and(|links| links.is_empty())
    })?;
    let (log, name) = (host.log(), format!("container={}", container.name));
    let is_logged = |line: &str| line.contains("container detached") && line.contains(&name);
    ensure!(log.lines().any(is_logged), "the log doesn't say so");
    Ok(())
}
