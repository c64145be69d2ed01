//! Unusual configurations. The network `pods` exists, and the first container is not attached.

use anyhow::{Result, ensure};
use overlay_lab::Lab;
use overlay_lab::cni::{Runtime, code, conf};
use serde_json::json;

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

pub fn a_new_network_avoids_a_vpn(lab: &Lab, runtime: &Runtime) -> Result<()> {
    let (host, ns) = (&lab.host(1).ns, lab.c(1));
    host.run("ip route add 10.0.0.0/8 dev eth0 table 52")?;
    let config = conf("1.1.0", "new", &json!({ "create": true }));
    let added = runtime.add(ns, "new", "", &config)?;
    ensure!(added["ips"][0]["gateway"] == "172.16.0.1", "{added}");
    runtime.call_in("DEL", ns, "new", &config)?.ok()?;
    host.run("ip route flush table 52").map(drop)
}
