//! `swarm test` on a healthy swarm, and with faults on the router and on a node.

use anyhow::{Result, ensure};

use crate::docker::swarm::bed::{Bed, wait_slowly};
use crate::docker::swarm::cloud::README;
use crate::docker::swarm::install::{TIMEOUT, run, swarm};
use crate::docker::swarm::quick_start::printed;

const PREFIX: &str = "overlay-dp-test";

pub fn passes_and_leaves_nothing(bed: &Bed, image: &str) -> Result<()> {
    swarm(bed, image, "test --port 2377")?.fails_with(&["a program on", "uses that port"])?;
    interrupt(bed, image, "INT")?;
    ensure!(!bed.docker(2).docker("service ls")?.contains(PREFIX));
    nothing_is_left(bed)?;
    interrupt(bed, image, "KILL")?;
    let report = run(bed, &printed(README, "swarm test", image)?)?
        .finish(TIMEOUT)?
        .ok()?;
    ensure!(report.matches(" 3 passed").count() == 8, "{report}");
    let speeds = report.lines().filter_map(|line| {
        let (_, mbit) = line.trim_end().strip_suffix(" Mbit/s")?.rsplit_once(' ')?;
        mbit.parse::<f64>().ok()
    });
    ensure!(speeds.filter(|mbit| *mbit > 0.0).count() == 3, "{report}");
    nothing_is_left(bed)
}

/// Each hop of the ring has faults of its own. The rules for tunnels only match containers' packets, so the agents'
/// probes can't find and avoid them.
pub fn names_each_fault(bed: &Bed, image: &str) -> Result<()> {
    let [one, two, three] = [1, 2, 3].map(|number| bed.lab.host(number).ip);
    // A late crypt worker sends its datagrams as one GSO packet. The lossy rule must see them one by
    // one, as on a real wire.
    bed.lab
        .host(3)
        .ns
        .run("ethtool -K eth0 tx-udp-segmentation off")?;
    let rule = "DOCKER-USER -p tcp --dport 7000 -j DROP";
    bed.lab.host(1).ns.run(&format!("iptables -I {rule}"))?;
    fails(
        bed,
        image,
        "--port 7777",
        &[
            format!("forward ip saddr {one} ip daddr {two} udp dport 4500 drop"),
            format!(
                "forward ip saddr {three} ip daddr {one} udp dport 4500 meta length < 200 numgen inc mod 9 0 drop"
            ),
            format!("forward ip daddr {two} tcp dport 7777 drop"),
            format!("source ip daddr {three} tcp dport 7777 masquerade"),
        ],
        &[
            ("encryption", 1, "4500/udp"),
            ("encryption", 3, "many packets are lost"),
            ("published-port", 1, "may drop TCP port 7777"),
            ("published-port", 2, "sees the client"),
            ("published-port", 3, "DOCKER-USER"),
        ],
    )?;
    bed.lab.host(1).ns.run(&format!("iptables -D {rule}"))?;
    // The inner frame's type, and its IP protocol.
    let (large, tcp) = (
        "udp dport 4790 @th,224,16 0x800 meta length > 1000",
        "@th,312,8 6",
    );
    fails(
        bed,
        image,
        "--no-encryption",
        &[
            format!("forward ip saddr {one} ip daddr {two} udp dport 4790 drop"),
            format!("forward ip saddr {two} ip daddr {three} {large} drop"),
            format!("forward ip saddr {three} ip daddr {one} {large} {tcp} drop"),
        ],
        &[
            ("udp", 1, "4790/udp"),
            ("udp", 2, "MTU"),
            ("tcp", 3, "offload"),
        ],
    )
}

/// Runs the test with these rules on the router. Expects exactly these failures, each with its check and its sender.
fn fails(
    bed: &Bed,
    image: &str,
    options: &str,
    rules: &[String],
    expected: &[(&str, usize, &str)],
) -> Result<()> {
    let router = bed.lab.router();
    router.run(
        "nft add table ip faults ; add chain ip faults forward { type filter hook forward priority 0 ; } ; \
         add chain ip faults source { type nat hook postrouting priority 100 ; }",
    )?;
    for rule in rules {
        router.run(&format!("nft add rule ip faults {rule}"))?;
    }
    let done = swarm(bed, image, &format!("test {options}"))?;
    router.run("nft delete table ip faults")?;
    done.fails_with(&["failed"])?;
    let failures = done
        .stdout
        .lines()
        .filter(|line| line.contains(": ") && !line.starts_with("note"));
    ensure!(
        failures.clone().count() == expected.len(),
        "{}",
        done.stdout
    );
    for (line, (check, sender, cause)) in failures.zip(expected) {
        let start = format!("{check}, {} to ", bed.lab.host(*sender).ns.name());
        ensure!(
            line.starts_with(&start) && line.contains(cause),
            "no {cause} in {}",
            done.stdout
        );
    }
    println!("{}", done.stdout);
    Ok(())
}

/// Signals a test as soon as it starts its servers.
fn interrupt(bed: &Bed, image: &str, signal: &str) -> Result<()> {
    let test = run(
        bed,
        &format!(
            "run --rm --name {signal} --network none -v /run/docker.sock:/run/docker.sock {image} swarm test"
        ),
    )?;
    wait_slowly("the test has begun", || {
        Ok(bed.docker(2).docker("service ls")?.contains("-server"))
    })?;
    bed.docker(2)
        .docker(&format!("kill -s {signal} {signal}"))?;
    ensure!(test.finish(TIMEOUT)?.status.code() > Some(128));
    Ok(())
}

fn nothing_is_left(bed: &Bed) -> Result<()> {
    wait_slowly("nothing of the test is left", || {
        for docker in &bed.dockers {
            for command in [
                "ps -a",
                "network ls",
                "exec overlay-dp overlay-dp network ls",
            ] {
                let listed = docker.docker(command)?;
                ensure!(!listed.contains(PREFIX), "{listed}");
            }
        }
        Ok(true)
    })
}
