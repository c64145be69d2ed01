//! A cluster is upgraded host by host, and is used all the while.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use overlay_core::format::Format;
use overlay_lab::{
    Cluster, Container, Host, Lab, LabSpec, Ns, SteadyLoad, all_reach_each_other, released, test,
    wait_until,
};

use super::offered::{offered, recorded};
use super::{BIN, NOTICED};

/// Managers and workers in turn: host 1 made the cluster.
const ORDER: [usize; 5] = [4, 2, 1, 5, 3];
const LABELLED: &str = "network create shop --label team=red";
/// Commands whose records need format 8.
const SINCE_FORMAT_8: [&str; 3] = [
    "policy add smtp --network uber-net --egress --from service:web --proto tcp --port 25 \
     --action deny",
    "service create ftp --network uber-net --publish 21000-21099:21000-21099",
    "service update web --publish-add 8443:443",
];
/// Commands whose records need format 9.
const SINCE_FORMAT_9: [&str; 4] = [
    "policy add try --network trial --proto icmp --audit",
    "policy add pay --network trial --egress --to dns:example.com",
    "policy default trial audit",
    "network create closed --policy-default deny",
];

/// Hosts of both versions agree, tell each other what they have, and carry each other's traffic. Whatever a host
/// of one of them makes, one of the other can use and remove.
#[test]
fn hosts_of_both_versions_are_one_cluster() {
    let released = released();
    let spec = LabSpec {
        hosts: 5,
        containers: 5,
        ..LabSpec::default()
    };
    test(&released, spec, |lab| {
        let mut cluster = Cluster::start(lab, 3, "--on-exit keep")?;
        let first = lab.host(1);
        for line in [
            "network create uber-net",
            "network create vault --encrypted",
            "network create trial",
            "service create web --network uber-net",
            "policy add http --network uber-net --to service:web --proto tcp --port 80",
        ] {
            first.overlay(line)?;
        }
        let added = (1..=5).map(|n| Container::add(lab, n, lab.c(n), &format!("test.{n}")));
        let containers = added.collect::<Result<Vec<_>>>()?;
        let sealed = [(1, "s1"), (5, "s5")].map(|(number, name)| {
            let ns = lab.add_container(name)?;
            Container::attach(lab.host(number), &ns, name, "--network vault")
        });
        let sealed = sealed.into_iter().collect::<Result<Vec<_>>>()?;
        all_reach_each_other(&containers, NOTICED)?;
        all_reach_each_other(&sealed, NOTICED)?;
        let spare = [lab.add_container("m1")?, lab.add_container("m2")?];
        let load = SteadyLoad::start(&containers[1].ns, &containers[4].ns, containers[4].ip)?;

        // `verify` is one of the commands, and must succeed.
        lab.verify_clean(NOTICED)?;
        let shown = first.overlay("--version")?;
        let version = shown.split_whitespace().nth(1).context("no version")?;
        let mut before = offered(first)?;
        // This is the record to put into tests/released.
        let record = format!("{}/interface-{version}.txt", env!("CARGO_TARGET_TMPDIR"));
        fs::write(record, Vec::from_iter(before.clone()).join("\n") + "\n")?;
        before.extend(recorded()?);

        for (done, number) in (1..).zip(ORDER) {
            let old = &ORDER[done..];
            replace(&mut cluster, number, Path::new(BIN))?;
            // With the next one, which is still old; the last one has none.
            both_are_used(lab, &spare, number, *old.first().unwrap_or(&1))?;
            lab.verify_clean(NOTICED)?;
            versions_are_shown(lab.host(number), old, version)?;
            let is_upgraded_manager = number <= 3 && version != env!("CARGO_PKG_VERSION");
            ensure!(backup_before_upgrade(lab.host(number)).exists() == is_upgraded_manager);
            if done == 1 {
                for line in SINCE_FORMAT_9.into_iter().chain(SINCE_FORMAT_8) {
                    lab.host(number).overlay(line)?;
                }
                has_features_of_format_8(first)?;
                has_features_of_format_9(first)?;
            }
        }
        let mut gone = BTreeSet::new();
        wait_until("all that was offered still is", NOTICED, || {
            let now = offered(first).unwrap_or_default();
            gone = before.difference(&now).cloned().collect();
            gone.is_empty()
        })
        .with_context(|| format!("{gone:#?}"))?;
        // A manager is rolled back, and upgraded again.
        first.overlay(LABELLED)?;
        for (number, bin) in [(2, released.as_str()), (2, BIN)] {
            let backup = backup_before_upgrade(lab.host(number));
            if bin == BIN {
                fs::remove_file(&backup)?;
            }
            replace(&mut cluster, number, Path::new(bin))?;
            ensure!(backup.exists(), "the second upgrade has made no backup");
            both_are_used(lab, &spare, number, 1)?;
            lab.verify_clean(NOTICED)?;
            has_labels(lab.host(number))?;
            has_features_of_format_8(lab.host(number))?;
            has_features_of_format_9(lab.host(number))?;
        }
        let report = load.finish()?;
        ensure!(
            report.received == report.sent && report.bytes_received == report.bytes_sent,
            "{report:?}"
        );
        all_reach_each_other(&containers, NOTICED)?;
        all_reach_each_other(&sealed, NOTICED)?;
        lab.verify_clean(NOTICED)
    });
}

fn backup_before_upgrade(host: &Host) -> PathBuf {
    let (instance, version) = (&host.instance, env!("CARGO_PKG_VERSION"));
    format!("/var/lib/overlay-dp/{instance}/cluster/backups/before-{version}.backup").into()
}

/// An upgraded host shows that the hosts `old` run `release`, and whether that holds back features.
fn versions_are_shown(host: &Host, old: &[usize], release: &str) -> Result<()> {
    // All releases since the one that has added the latest format have it.
    let numbers = |version: &str| Vec::from_iter(version.split('.').flat_map(str::parse::<u32>));
    let is_outdated = numbers(release) < numbers(Format::LATEST.release());
    let is_right = |row: &serde_json::Value| {
        let is_old = old.iter().any(|n| row["name"] == *format!("host{n}"));
        let version = if is_old {
            release
        } else {
            env!("CARGO_PKG_VERSION")
        };
        row["version"] == version && (row["outdated"] == true) == (is_old && is_outdated)
    };
    let mut hosts = serde_json::Value::Null;
    wait_until("all hosts have said what they run", NOTICED, || {
        hosts = host.overlay_json("host ls").unwrap_or_default();
        let rows = hosts.as_array();
        rows.is_some_and(|rows| rows.len() == ORDER.len() && rows.iter().all(is_right))
    })
    .with_context(|| format!("{hosts:#}"))
}

fn has_labels(host: &Host) -> Result<()> {
    let found = host.overlay_json("network ls --label team=red")?;
    ensure!(found[0]["name"] == "shop", "{found}");
    Ok(())
}

/// The host knows what [`SINCE_FORMAT_8`] has created.
fn has_features_of_format_8(host: &Host) -> Result<()> {
    wait_until("the host has the ports and the policy", NOTICED, || {
        let services = host.overlay("service ls").unwrap_or_default();
        let policy = host.overlay_json("policy inspect smtp").unwrap_or_default();
        services.contains("21000-21099")
            && services.contains("8443")
            && policy[0]["direction"] == "egress"
    })
}

/// The host knows what [`SINCE_FORMAT_9`] has created.
fn has_features_of_format_9(host: &Host) -> Result<()> {
    let has_row = |command, words: [&str; 2]| {
        let table = host.overlay(command).unwrap_or_default();
        table
            .lines()
            .any(|row| words.iter().all(|word| row.contains(word)))
    };
    wait_until("the host has the policies and defaults", NOTICED, || {
        has_row("policy ls", ["try", "audit"])
            && has_row("policy ls", ["pay", "dns:example.com"])
            && has_row("policy default", ["trial", "audit"])
            && has_row("policy default", ["closed", "deny"])
    })
}

/// Stops a host's agent if it runs, and starts another binary's.
pub fn replace(cluster: &mut Cluster, number: usize, bin: &Path) -> Result<()> {
    if let Some(agent) = cluster.take(number) {
        let status = agent.stop()?;
        ensure!(status.success(), "host{number}: {status}");
    }
    cluster.host(number).install(bin);
    cluster.restart(number)?;
    cluster.wait_settled(NOTICED)
}

/// Each of two hosts makes what the other one uses and removes.
fn both_are_used(lab: &Lab, spare: &[Ns; 2], one: usize, other: usize) -> Result<()> {
    for (maker, user) in [(one, other), (other, one)] {
        let (maker, user) = (lab.host(maker), lab.host(user));
        for line in [
            "network create mixed --subnet 10.77.0.0/24",
            "service create api --network mixed",
            "policy add ping --network mixed --to service:api --proto icmp",
        ] {
            maker.overlay(line)?;
        }
        let attach = |host, ns: &Ns| {
            Container::attach(host, ns, ns.label(), "--network mixed --service api")
        };
        let containers = [attach(maker, &spare[0])?, attach(user, &spare[1])?];
        all_reach_each_other(&containers, NOTICED)?;
        containers[0].detach(maker)?;
        containers[1].detach(user)?;
        for line in ["policy rm ping", "service rm api", "network rm mixed"] {
            user.overlay(line)?;
        }
    }
    Ok(())
}
