//! A node whose state directory is deleted.

use std::fs;

use anyhow::{Result, ensure};
use overlay_lab::{Host, LabSpec, ping, test};
use serde_json::Value;

use super::pods::Pod;
use super::{ATTACH, BIN, begin};

const OPTIONS: &str = "--subnet 10.244.0.0/16 --gateway 10.244.0.9 --ip-range 10.244.128.0/17 \
                       --ipv6 --multicast off --label team=red";

fn shown(host: &Host) -> Result<Vec<Value>> {
    let shown = host.overlay_json("network inspect uber-net")?;
    let fields = [
        "vni",
        "subnet",
        "gateway",
        "multicast",
        "labels",
        "encrypted",
    ];
    Ok(fields.map(|field| shown[0][field].clone()).into())
}

#[test]
fn its_pods_and_their_network_go_on_in_a_new_cluster() {
    let spec = LabSpec {
        hosts: 1,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        begin(lab)?;
        let host = lab.host(1);
        let agent = lab.start_agent(1, ATTACH)?;
        host.overlay(&format!("network create uber-net {OPTIONS}"))?;
        let old = Pod::attach(host, lab.c(1), "shop/old")?;
        host.overlay("network update --encrypted uber-net")?;
        host.overlay("policy default uber-net deny")?;
        let before = shown(host)?;
        agent.kill();
        fs::remove_dir_all(format!("/var/lib/overlay-dp/{}", host.instance))?;

        let agent = lab.start_agent(1, ATTACH)?;
        let after = shown(host)?;
        ensure!(after == before, "{before:?} {after:?}");
        ensure!(host.overlay_json("policy default")?[0]["action"] == "deny");
        host.overlay("policy default uber-net allow")?;
        let new = Pod::attach(host, lab.c(2), "shop/new")?;
        let ip = new.ips[0].to_string();
        ensure!(ip.starts_with("10.244.128."), "{ip} is outside the range");
        let stats = ping(&new.ns, old.ips[0], 3, 56, false)?;
        ensure!(stats.lost() == 0, "{}", stats.output);
        Ok(agent)
    });
}
