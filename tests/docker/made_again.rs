//! A network that Docker or the cluster has lost comes back as it was.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Dockerd, Host, wait_until};
use serde_json::{Value, json};

use super::bed::{SOON, ip, with_dockers};

const OPTIONS: &str = "--subnet 10.0.7.0/24 --gateway 10.0.7.254 --ip-range 10.0.7.128/26 --internal \
                       --encrypted --multicast off --label team=red --policy-default deny";

/// What Docker shows of the network, without what differs each time.
fn of_docker(docker: &Dockerd) -> Result<Value> {
    let shown = docker.docker("network inspect uber-net")?;
    let mut shown: Value = serde_json::from_str(&shown)?;
    let shown = shown[0].as_object_mut().context("no network")?;
    shown.retain(|field, _| !["Id", "Created"].contains(&field.as_str()));
    Ok(json!(shown))
}

/// The same of the cluster's.
fn of_cluster(host: &Host) -> Result<Vec<Value>> {
    let shown = host.overlay_json("network inspect uber-net")?;
    let fields = [
        "subnet",
        "gateway",
        "internal",
        "encrypted",
        "multicast",
        "labels",
    ];
    Ok(fields.map(|field| shown[0][field].clone()).into())
}

/// The policy default of the only network.
fn default_of(host: &Host) -> Result<String> {
    let shown = host.overlay("policy default")?;
    let action = shown.split_whitespace().last().context("no default")?;
    Ok(action.to_owned())
}

#[test]
fn a_lost_network_comes_back_as_it_was() {
    with_dockers(["172.31.1.1", "192.168.1.1"], |lab, bed| {
        let ([docker, _], host) = (&bed.dockers, lab.host(1));
        host.overlay(&format!("network create uber-net {OPTIONS}"))?;
        host.overlay("docker create uber-net")?;
        let before = of_docker(docker)?;
        let config = &before["IPAM"]["Config"][0];
        ensure!(config["IPRange"] == "10.0.7.128/26", "{before:#}");
        ensure!(config["Gateway"] == "10.0.7.254", "{before:#}");
        ensure!(before["Labels"] == json!({ "team": "red" }), "{before:#}");
        docker.docker("network prune --force")?;
        host.overlay("docker create uber-net")?;
        let after = of_docker(docker)?;
        ensure!(after == before, "{before:#} {after:#}");

        // Docker still has this one, and needs it.
        let before = of_cluster(host)?;
        host.overlay("network rm uber-net")?;
        docker.run("first", "--network uber-net")?;
        let after = of_cluster(host)?;
        ensure!(after == before, "{before:?} {after:?}");
        let first = ip(docker, "first", "uber-net")?;
        ensure!(first.to_string() == "10.0.7.128", "{first}");
        ensure!(default_of(host)? == "deny");
        docker.docker("rm -f first")?;

        // A default that was changed later.
        host.overlay("policy default uber-net allow")?;
        host.overlay("policy default uber-net audit")?;
        wait_until("the plugin has recorded it", SOON, || {
            ["docker.json", "docker.journal"].iter().any(|file| {
                std::fs::read_to_string(host.state_dir().join(file))
                    .is_ok_and(|records| records.contains(r#""audit""#))
            })
        })?;
        wait_until("the network is removed", SOON, || {
            host.overlay("network rm uber-net").is_ok()
        })?;
        docker.run("second", "--network uber-net")?;
        ensure!(default_of(host)? == "audit");
        docker.docker("rm -f second")?;
        docker.docker("network rm uber-net").map(drop)
    });
}
