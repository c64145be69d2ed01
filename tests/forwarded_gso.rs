//! A task's large responses pass the host of a published port as GSO packets, also on the path for kernels whose
//! programs can't clear the tunnel's GSO type.
//!
//! ```text
//!   outside ── router ─┬─ host1: the published port
//!                      └─ host2 ─ the task
//! ```

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Container, Host, Lab, LabSpec, Ns, Outside, Overlay, Teller, Told, test, wait_until,
};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use crate::BIN;

const ATTACH: &str = "--keep-tunnel-gso";
const HANG: Duration = Duration::from_secs(60);
const DEVICE: &str = "ovl-unwrapped";
/// Counts the GSO packets from the network. The wrapped ones must not depend on the host's firewall.
const FIREWALL: &str = "nft add table inet watch; \
    add chain inet watch in { type filter hook prerouting priority -400; }; \
    add rule inet watch in udp dport 9 drop; \
    add chain inet watch through { type filter hook forward priority 0; }; \
    add rule inet watch through tcp sport 80 meta length > 3000 counter";

#[test]
fn large_responses_stay_whole_and_in_order() {
    test(BIN, LabSpec::default(), |lab| {
        let (overlay, outside, task) = publish(lab)?;
        let host = lab.host(1);
        // Packets that different CPUs handle overtake each other anyway.
        let mut only = CpuSet::new();
        only.set(sched_getcpu());
        let on_one_cpu = || {
            sched_setaffinity(None, &only)?;
            Teller::serve(&task, 80, "web")?;
            for ip in [host.ip.into(), "2001:db8:0:1::5".parse::<IpAddr>()?] {
                wait_whole(host, &outside, (ip, 8080).into())?;
                let before = out_of_order(&outside)?;
                // After one of the first windows, such a response ends with a GSO packet and a small one.
                for len in (10_000..150_000).step_by(1_300) {
                    Told::connect(&outside.ns, (ip, 8080))?.echo(len)?;
                }
                ensure!(
                    out_of_order(&outside)? == before,
                    "segments from {ip} have overtaken others"
                );
            }
            Ok(())
        };
        outside.ns.within(on_one_cpu)?;
        Ok(overlay)
    });
}

#[test]
fn a_connection_outlives_the_device_and_the_agent() {
    test(BIN, LabSpec::default(), |lab| {
        let (mut overlay, outside, task) = publish(lab)?;
        Teller::serve(&task, 80, "web")?;
        let (host, port) = (lab.host(1), (lab.host(1).ip, 8080).into());
        wait_whole(host, &outside, port)?;
        let mut connection = Told::connect(&outside.ns, port)?;
        for damage in [
            format!("del {DEVICE}"),
            format!("set {DEVICE} down"),
            "del ovl-unwrap".to_owned(),
            "set ovl-unwrap down".to_owned(),
        ] {
            host.ns.run(&format!("ip link {damage}"))?;
            connection.echo(500_000).context(damage.clone())?;
            wait_whole(host, &outside, port).context(damage)?;
        }

        // The agent has yet to take this device into use.
        host.ns.run(&format!("ip link del {DEVICE}"))?;
        wait_until("the device is created again", HANG, || {
            let shown = host.ns.run(&format!("ip link show {DEVICE} up"));
            shown.is_ok_and(|link| !link.is_empty())
        })?;
        host.ns.run(&format!("ip link set {DEVICE} down"))?;
        wait_whole(host, &outside, port).context("set down at once")?;

        overlay.agents.remove(0).kill();
        connection.echo(500_000)?;
        wait_until("the interfaces end with the agent", HANG, || {
            host.ns
                .run("ip link")
                .is_ok_and(|links| !links.contains("ovl-unwrap"))
        })?;
        connection.echo(500_000)?;
        overlay.agents.insert(0, lab.start_agent(1, ATTACH)?);
        wait_whole(host, &outside, port)?;
        connection.echo(500_000)?;
        Ok(overlay)
    });
}

/// Returns the client and the task's namespace too.
fn publish(lab: &Lab) -> Result<(Overlay, Outside, Ns)> {
    let outside = Outside::connect(lab)?;
    outside.with_ipv6(lab)?;
    let overlay = Overlay::start_network(lab, &[ATTACH; 2], "--ipv6")?;
    lab.host(1)
        .overlay("service create web --network uber-net --publish 8080:80")?;
    lab.host(1).ns.run(FIREWALL)?;
    let task = lab.add_container("web")?;
    Container::attach(
        lab.host(2),
        &task,
        "web.1",
        "--network uber-net --service web",
    )?;
    Ok((overlay, outside, task))
}

/// Waits until the host forwards GSO packets of a response.
fn wait_whole(host: &Host, outside: &Outside, port: SocketAddr) -> Result<()> {
    let counter = || host.ns.run("nft list chain inet watch through");
    let before = counter()?;
    wait_until("GSO packets are forwarded", HANG, || {
        let echoed =
            Told::connect(&outside.ns, port).and_then(|mut connection| connection.echo(100_000));
        echoed
            .and_then(|()| counter())
            .is_ok_and(|now| now != before)
    })
}

fn out_of_order(outside: &Outside) -> Result<String> {
    outside.ns.run("nstat -asz TcpExtTCPOFOQueue")
}
