//! `verify` finds what other programs change in the tables, and rules that can't be loaded.

use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Host, Lab, wait_until};
use serde_json::json;

use super::pods::Pod;
use super::{Policies, SOON, app};

/// Waits until `verify` reports a difference with these words.
pub fn wait_for_difference(host: &Host, words: &str) -> Result<()> {
    let mut found = Vec::new();
    let waited = wait_until(words, SOON, || {
        found = host.differences().unwrap_or_default();
        found.iter().any(|line| line.contains(words))
    });
    waited.with_context(|| format!("verify reports {found:?}"))
}

/// None of these changes alters the number of chains or rules.
pub fn are_found_and_repaired(lab: &Lab, policies: &Policies<'_>, web: &Pod) -> Result<()> {
    let host = lab.host(1);
    // `nft` lists these ports and addresses in another form than they are loaded.
    let ports = json!([{ "port": 4242 }, { "port": 4243, "endPort": 4250 }]);
    let block = json!({ "cidr": "192.0.2.0/24", "except": ["192.0.2.7/32"] });
    let from = json!([{ "podSelector": app("spy") }, { "ipBlock": block }]);
    let ingress = json!([{ "from": from, "ports": ports }]);
    policies.apply(
        "web",
        json!({ "podSelector": app("web"), "ingress": ingress }),
    );
    wait_until("the pod has its rules", SOON, || {
        let rules = web.ns.run("nft list ruleset");
        rules.is_ok_and(|rules| rules.contains("4242"))
    })?;
    lab.verify_clean(SOON)?;

    let tables = web.ns.run("nft list tables")?;
    let table = tables.trim().trim_start_matches("table ");
    let judge = host
        .ns
        .run(&format!("nft --handle list chain {table} passing"))?;
    let jump = judge.lines().find(|line| line.contains("jump judge"));
    let handle = jump.and_then(|line| line.rsplit(' ').next());
    let handle = handle.with_context(|| judge.clone())?;
    for (ns, change, object) in [
        (
            &web.ns,
            format!("add element {table} hosts-4 {{ 192.0.2.9 }}"),
            "set hosts-4",
        ),
        (
            &host.ns,
            format!("replace rule {table} passing handle {handle} accept"),
            "chain passing",
        ),
        (
            &web.ns,
            format!("add table {table} {{ flags dormant; }}"),
            "flags dormant",
        ),
    ] {
        ns.run(&format!("nft {change}"))?;
        wait_for_difference(host, &format!("changed by another program: {object}"))?;
        host.overlay_any("verify --repair")?;
        let rules = ns.run("nft list ruleset")?;
        let left = host.differences()?;
        let is_left = left.iter().any(|line| line.contains(object));
        ensure!(!is_left, "{left:?}: {rules}");
    }
    a_failed_load_is_reported(lab, policies, web, table)?;
    policies.delete("web")
}

/// A table with the flag `owner` can only be changed by the process that has created it.
fn a_failed_load_is_reported(
    lab: &Lab,
    policies: &Policies<'_>,
    web: &Pod,
    table: &str,
) -> Result<()> {
    let mut nft = web.ns.cmd("nft", ["--interactive"]);
    let mut owner = nft.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let mut input = owner.stdin.take().context("no standard input")?;
    writeln!(input, "delete table {table}")?;
    writeln!(input, "add table {table} {{ flags owner; }}")?;
    wait_until("the table has an owner", SOON, || {
        let rules = web.ns.run("nft list ruleset");
        rules.is_ok_and(|rules| rules.contains("flags owner"))
    })?;
    let ingress = json!([{ "ports": [{ "port": 4343 }] }]);
    policies.apply(
        "web",
        json!({ "podSelector": app("web"), "ingress": ingress }),
    );
    wait_for_difference(lab.host(1), "NetworkPolicy objects can't be loaded")?;
    drop(input);
    owner.wait()?;
    // The agent tries again by itself.
    wait_until("the pod has its new rules", SOON * 3, || {
        let rules = web.ns.run("nft list ruleset");
        rules.is_ok_and(|rules| rules.contains("4343"))
    })
}
