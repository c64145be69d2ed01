//! Hosts in two clouds, each behind a 1:1 NAT. The router is both providers and the internet.
//!
//! ```text
//!   host1 172.31.1.5 = 198.51.100.1 ─┬─ router ── 198.51.100.2 = 192.168.1.5 host2
//!   host3 172.31.2.5 = 198.51.100.3 ─┘ (one VPC)
//! ```

use std::fs;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, Lab, LabSpec, all_reach_each_other, test, token, wait_until};

use super::{BIN, KEEP, SOON};

const CLOUDS: &str = "
table ip clouds {
  chain border {
    type filter hook prerouting priority -300
    ip saddr 172.31.0.0/16 ip daddr 172.31.0.0/16 jump vpc
    ip daddr != 198.51.100.0/24 drop
    ip saddr set ip saddr map { 172.31.1.5 : 198.51.100.1, 192.168.1.5 : 198.51.100.2, 172.31.2.5 : 198.51.100.3 }
    ip daddr set ip daddr map { 198.51.100.1 : 172.31.1.5, 198.51.100.2 : 192.168.1.5, 198.51.100.3 : 172.31.2.5 }
  }
  chain vpc { accept; }
}";

#[test]
fn hosts_behind_nat() {
    let spec = LabSpec {
        hosts: 3,
        containers: 6,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let script = lab.dir().join("clouds.nft");
        fs::write(&script, format!("{CLOUDS}\n"))?;
        lab.router().run(&format!("nft -f {}", script.display()))?;
        let start = |n: usize, join: &str| {
            lab.start_agent(n, &format!("{KEEP} --advertise-addr 198.51.100.{n} {join}"))
        };
        let mut agents = vec![start(1, "")?];
        let join = format!("--join 198.51.100.1 --token {}", token(lab.host(1), false)?);
        agents.extend([start(2, &join)?, start(3, &join)?]);
        lab.host(1).overlay("network create plain")?;
        lab.host(1).overlay("network create secret --encrypted")?;
        let mut containers = Vec::new();
        for (n, ns) in (0..).zip(lab.containers()) {
            let network = format!("--network {}", ["plain", "secret"][n / 3]);
            let host = lab.host(n % 3 + 1);
            containers.push(Container::attach(host, ns, ns.label(), &network)?);
        }
        wait_vteps(lab, 1, ["172.31.2.5", "198.51.100.2"])?;
        wait_vteps(lab, 2, ["198.51.100.1", "198.51.100.3"])?;
        wait_vteps(lab, 3, ["172.31.1.5", "198.51.100.2"])?;
        let hosts = lab.host(1).overlay("host ls")?;
        ensure!(hosts.contains("198.51.100.3"), "{hosts}");
        all_reach_each_other(&containers, SOON)?;
        let trace = lab.host(1).overlay("trace c1 c2")?;
        ensure!(trace.contains("decapsulated"), "{trace}");

        // A restarted agent continues with the private addresses, also before it hears from anybody.
        agents.pop().context("no agent")?.stop()?;
        containers[0].wait_reaches(&containers[2], SOON)?;
        agents.remove(0).stop()?;
        agents.push(start(3, "")?);
        wait_vteps(lab, 3, ["172.31.1.5", "198.51.100.2"])?;
        containers[0].wait_reaches(&containers[2], SOON)?;
        agents.insert(0, start(1, "")?);
        all_reach_each_other(&containers, SOON)?;

        // The VPC is split, and both hosts go back to their public addresses.
        lab.router().run("nft insert rule ip clouds vpc drop")?;
        wait_vteps(lab, 1, ["198.51.100.2", "198.51.100.3"])?;
        wait_vteps(lab, 3, ["198.51.100.1", "198.51.100.2"])?;
        all_reach_each_other(&containers, SOON)?;
        wait_until("host2 warns of the plain network", SOON, || {
            agents[1].log().contains("network 'plain' is not encrypted")
        })?;
        ensure!(!agents[1].log().contains("network 'secret' is not"));
        Ok(agents)
    });
}

/// Waits until a host sends to these addresses, in this order.
fn wait_vteps(lab: &Lab, host: usize, wanted: [&str; 2]) -> Result<()> {
    wait_until(&format!("host{host} sends to {wanted:?}"), SOON, || {
        let rows = lab.host(host).overlay_json("vtep ls");
        rows.is_ok_and(|rows| [0, 1].map(|n| rows[n]["address"] == wanted[n]) == [true; 2])
    })
}
