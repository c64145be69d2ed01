//! A reference plugin that follows ours in a list.

use anyhow::{Result, ensure};
use overlay_lab::cni::{Runtime, conf};
use overlay_lab::{Lab, Load, iperf3};
use serde_json::json;

use super::address;

pub fn bandwidth_limits_both_directions(lab: &Lab) -> Result<()> {
    let runtime = Runtime::new(lab.host(1));
    let config = conf("1.0.0", "net", &json!({ "create": true }));
    let (limited, peer) = (lab.c(1), lab.c(2));
    let added = runtime.add(limited, "limited", "", &config)?;
    let rates = json!({
        "ingressRate": 20_000_000, "ingressBurst": 1_000_000,
        "egressRate": 20_000_000, "egressBurst": 1_000_000,
        "prevResult": added,
    });
    let rates = conf("1.0.0", "net", &rates);
    runtime.chain("ADD", "bandwidth", limited, &rates)?;
    let other = runtime.add(peer, "peer", "", &config)?;
    for (from, to, result) in [(limited, peer, &other), (peer, limited, &added)] {
        let stream = iperf3(from, to, address(result)?, Load::Tcp, 2)?;
        ensure!(stream.gbit > 0.0 && stream.gbit < 0.04, "{stream:?}");
    }
    runtime.chain("DEL", "bandwidth", limited, &rates)?;
    Ok(())
}
