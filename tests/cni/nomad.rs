//! The plugin with Nomad's arguments.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::cni::Runtime;
use overlay_lab::{Lab, wait_until};
use serde_json::Value;

use super::{SOON, address};

/// Runs the job `shop` on both hosts, and a job of that name in another namespace.
pub fn allocations_are_tasks_of_their_job(
    lab: &Lab,
    [one, two]: [&Runtime; 2],
    config: &Value,
) -> Result<()> {
    let allocations = [
        (one, 1, "11111111-aaaa", "default", "web"),
        (two, 2, "22222222-aaaa", "default", "db;K8S_POD_NAME=pg"),
        (one, 3, "33333333-aaaa", "test", "web"),
    ];
    let mut ips = Vec::new();
    for (runtime, number, id, namespace, group) in allocations {
        let args = format!(
            "IgnoreUnknown=true;NOMAD_JOB_ID=shop;NOMAD_NAMESPACE={namespace};NOMAD_GROUP_NAME={group}"
        );
        ips.push(address(&runtime.add(lab.c(number), id, &args, config)?)?);
    }
    for (name, expected) in [
        ("shop", &ips[..2]),
        ("shop.web.11111111", &ips[..1]),
        ("db.shop.default", &ips[1..2]),
        ("pg", &ips[1..2]),
        ("shop.test", &ips[2..]),
    ] {
        let mut found = BTreeSet::new();
        wait_until(name, SOON, || {
            let text = lab
                .c(1)
                .run(&format!("dig +short +time=2 +tries=1 @10.9.0.1 {name}"));
            let text = text.unwrap_or_default();
            found = text
                .lines()
                .filter_map(|it| it.parse::<IpAddr>().ok())
                .collect();
            found == expected.iter().copied().collect()
        })
        .with_context(|| format!("{found:?}"))?;
    }
    lab.host(1).overlay("service create shop --network pods")?;
    let tasks = lab.host(1).overlay("service ps -q shop")?;
    let tasks: BTreeSet<&str> = tasks.lines().collect();
    ensure!(tasks == ["pg", "shop.web.11111111"].into(), "{tasks:?}");
    lab.host(1).overlay("service rm shop")?;
    for (runtime, number, id, ..) in allocations {
        runtime.call_in("DEL", lab.c(number), id, config)?.ok()?;
    }
    Ok(())
}
