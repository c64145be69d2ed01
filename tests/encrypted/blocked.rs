//! Firewalls between the hosts of an encrypted network.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, Host, test, wait_until};

use super::{BIN, Secret, spec, wait_reaches, wait_traced};

const SOON: Duration = Duration::from_secs(60);

#[test]
fn a_closed_port_is_reported_while_traffic_needs_it() {
    test(BIN, spec(), |lab| {
        let secret = Secret::start(lab, "tcx")?;
        let (host1, host2) = (lab.host(1), lab.host(2));
        let firewall = |hook: &str, rules: &str| {
            format!(
                "nft add table inet closed {{ chain drops {{ type filter hook {hook} priority 0; {rules}; }}; }}"
            )
        };
        // Encrypted traffic bypasses its own host's firewall, so probes must as well.
        host2.ns.run(&firewall("output", "udp dport 4500 drop"))?;
        let rules = format!(
            "udp dport 4789 drop; ip daddr {} udp dport 4500 drop",
            host2.ip
        );
        lab.router().run(&firewall("forward", &rules))?;
        // This only spares the wait for the next regular probe.
        host1.overlay("key rotate")?;
        let esp = format!(
            "encrypted packets from host1 to host2 are lost: allow 4500/udp from {} to {}",
            host1.ip, host2.ip
        );
        for host in [host1, host2] {
            wait_reported(host, &esp, "trace test.1 test.2")?;
        }

        lab.router().run("nft flush chain inet closed drops")?;
        lab.router()
            .run("nft add rule inet closed drops udp dport 4789 drop")?;
        wait_reaches(secret.c(1), secret.c(2))?;
        wait_until("the data port is silent", SOON, || {
            let vteps = host1.overlay_json("vtep ls");
            vteps.is_ok_and(|it| it[0]["data_path"] != "answers")
        })?;
        lab.verify_clean(SOON)?;
        wait_traced(host1, "trace test.1 test.2")?;

        // Only an unencrypted network needs the data port.
        host1.overlay("network create plain")?;
        for (host, name) in [(host1, "p1"), (host2, "p2")] {
            Container::attach(host, &lab.add_container(name)?, name, "--network plain")?;
        }
        wait_reported(host1, "allow 4789/udp", "trace p1 p2")?;
        lab.router().run("nft delete table inet closed")?;
        lab.verify_clean(SOON)?;
        Ok(secret.agents)
    });
}

/// Waits until `verify` finds nothing but this fault, and the other commands name it too.
fn wait_reported(host: &Host, fault: &str, trace: &str) -> Result<()> {
    wait_until(fault, SOON, || {
        let found = host.differences().unwrap_or_default();
        matches!(&found[..], [only] if only.contains(fault))
    })
    .with_context(|| format!("{:?}", host.differences()))?;
    for (line, fails) in [
        ("host ls", false),
        ("doctor --iface eth0", true),
        (trace, true),
    ] {
        let done = host.overlay_any(line)?;
        let is_right = done.stdout.contains(fault) && done.status.success() != fails;
        ensure!(is_right, "{line}: {}{}", done.stdout, done.stderr);
    }
    Ok(())
}
