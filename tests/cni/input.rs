//! Unusual configurations. The network `pods` exists, and the first container is not attached.

use anyhow::{Result, ensure};
use overlay_lab::Lab;
use overlay_lab::cni::{Runtime, code, conf};
use serde_json::{Value, json};

/// The configuration's name is no valid name of a network, and its network has another case.
pub fn every_command_takes_what_add_took(lab: &Lab, runtime: &Runtime) -> Result<()> {
    let ns = lab.c(1);
    let fields = json!({ "network": "PODS", "create": true, "cni.dev/valid-attachments": [] });
    let config = conf("1.1.0", &"long-".repeat(20), &fields);
    for verb in ["DEL", "GC"] {
        let added = runtime.add(ns, "long", "", &config)?;
        ensure!(added["ips"][0]["gateway"] == "10.9.0.1", "{added}");
        runtime.check(ns, "long", &config, &added)?.ok()?;
        runtime.call("STATUS", None, &config)?.ok()?;
        runtime.call_in(verb, ns, "long", &config)?.ok()?;
        ensure!(ns.run("ip link show eth0").is_err(), "{verb} left eth0");
    }
    Ok(())
}

pub fn protection_is_not_dropped(lab: &Lab, runtime: &Runtime) -> Result<()> {
    for field in ["encrypted", "internal"] {
        let config = conf("1.1.0", "pods", &json!({ "create": true, field: true }));
        let refused = runtime.call_in("ADD", lab.c(1), "open", &config)?;
        code(&refused, 7)?;
        ensure!(refused.stdout.contains(field), "{refused:?}");
        code(&runtime.call("STATUS", None, &config)?, 50)?;
    }
    Ok(())
}

pub fn a_field_without_effect_is_reported(lab: &Lab, runtime: &Runtime) -> Result<()> {
    let reported = || -> Result<usize> {
        let found = lab.host(1).differences()?.into_iter();
        Ok(found
            .filter(|line| line.contains("which network 'pods' lacks"))
            .count())
    };
    let other = json!({ "subnet": "10.8.0.0/24", "subnet6": "fd00:8::/64", "gateway": "10.8.0.1" });
    let same = json!({ "subnet": "10.9.0.0/24", "gateway": "10.9.0.1" });
    let configs = [other, same].map(|fields| conf("1.1.0", "pods", &fields));
    runtime.add(lab.c(1), "other", "", &configs[0])?;
    ensure!(reported()? == 3, "{:?}", lab.host(1).differences());
    runtime.add(lab.c(2), "same", "", &configs[1])?;
    ensure!(reported()? == 0, "{:?}", lab.host(1).differences());
    runtime
        .call_in("DEL", lab.c(1), "other", &configs[0])?
        .ok()?;
    runtime
        .call_in("DEL", lab.c(2), "same", &configs[1])?
        .ok()
        .map(drop)
}

pub fn a_dual_stack_network_gets_both_subnets(lab: &Lab, runtime: &Runtime) -> Result<()> {
    let subnets = json!({ "subnet": "10.7.0.0/24", "subnet6": "fd00:7::/64" });
    let config = conf("1.1.0", "dual", &subnets);
    let added = runtime.add(lab.c(1), "dual", "", &config)?;
    let gateways = [0, 1].map(|family| &added["ips"][family]["gateway"]);
    ensure!(gateways == ["10.7.0.1", "fd00:7::1"], "{added}");
    runtime
        .call_in("DEL", lab.c(1), "dual", &config)?
        .ok()
        .map(drop)
}

pub fn similar_ids_get_different_names(lab: &Lab, runtime: &Runtime, config: &Value) -> Result<()> {
    let containers = [
        (lab.c(1), "the-same-start-1"),
        (lab.c(2), "the-same-start-2"),
    ];
    for (ns, id) in containers {
        runtime.add(ns, id, "", config)?;
    }
    let listed = lab.host(1).overlay("container ls --local")?;
    ensure!(
        listed.contains("the-same-sta ") && listed.contains("the-same-start-2-"),
        "{listed}"
    );
    for (ns, id) in containers {
        runtime.call_in("DEL", ns, id, config)?.ok()?;
    }
    Ok(())
}

pub fn a_new_network_avoids_a_vpn(lab: &Lab, runtime: &Runtime) -> Result<()> {
    let (host, ns) = (&lab.host(1).ns, lab.c(1));
    host.run("ip route add 10.0.0.0/8 dev eth0 table 52")?;
    let config = conf("1.1.0", "new", &json!({ "create": true }));
    let added = runtime.add(ns, "new", "", &config)?;
    ensure!(added["ips"][0]["gateway"] == "172.16.0.1", "{added}");
    runtime.call_in("DEL", ns, "new", &config)?.ok()?;
    host.run("ip route flush table 52").map(drop)
}
