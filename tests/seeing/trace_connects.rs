//! `trace` checks its prediction with a real connection, and follows replies and packets to other hosts.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, Teller, Told, wait_until};

use super::trace::trace;

/// The client is on host1. The server is on host2, and listens at port 80.
pub fn checks_its_prediction(lab: &Lab, client: &Container, server: &Container) -> Result<()> {
    let concludes = |line: &str, arrives: bool, words: &str| {
        let trace = trace(lab.host(1), line)?;
        let is_right =
            trace["arrives"] == arrives && trace["conclusion"].to_string().contains(words);
        ensure!(is_right, "not {words:?}: {trace:#}");
        Ok(trace)
    };
    let line = &format!("{} {} --port 80", client.name, server.name);
    ensure!(concludes(line, true, "It arrives.")?["connection"]["result"] == "established");

    // No prediction reads a qdisc, or knows whether a rule has used up its rate.
    const NO_QUEUE: [&str; 2] = [
        "tc qdisc add dev eth0 root pfifo limit 0",
        "tc qdisc del dev eth0 root",
    ];
    const OVER_RATE: [&str; 2] = [
        "iptables -A INPUT -p tcp -m limit --limit 1000/s -j DROP",
        "iptables -F",
    ];
    let to_vip = &format!("{} lone --port 80", client.name);
    let lone = lab.add_container("lone")?;
    lab.host(1).overlay("service create lone --network shop")?;
    let task = Container::attach(
        lab.host(1),
        &lone,
        "lone.1",
        "--network shop --service lone",
    )?;
    let _lone = Teller::serve(&lone, 80, "lone.1")?;
    for (ns, [fault, repair], line, words) in [
        (
            &client.ns,
            NO_QUEUE,
            line,
            "SYN was last seen in the socket of web.1",
        ),
        (
            &client.ns,
            OVER_RATE,
            line,
            "answer was last seen on an interface of web.1",
        ),
        (
            &server.ns,
            NO_QUEUE,
            line,
            "SYN was last seen on an interface of api.2",
        ),
        (
            &lone,
            NO_QUEUE,
            to_vip,
            "SYN was last seen on an interface of lone.1",
        ),
    ] {
        // The queue would drop ARP too.
        wait_until("it works at first", Duration::from_secs(20), || {
            concludes(line, true, "It arrives.").is_ok()
        })?;
        ns.run(fault)?;
        concludes(line, false, words)?;
        let predicted = if fault == OVER_RATE[0] {
            "Nothing that was checked stops it."
        } else {
            "It arrives."
        };
        concludes(&format!("{line} --no-connect"), true, predicted)?;
        ns.run(repair)?;
    }
    task.detach(lab.host(1))?;

    let predicts = |arrives, words| concludes(&format!("{line} --no-connect"), arrives, words);
    client.ns.run("iptables -A OUTPUT ! -o lo -j DROP")?;
    predicts(false, "the firewall inside web.1 drops the connection")?;
    client.ns.run("iptables -F")?;
    client.ns.run("ip link add vpn0 up type bridge")?;
    client
        .ns
        .run(&format!("ip route add {} dev vpn0", server.ip))?;
    predicts(true, "web.1 routes it through its own interface vpn0")?;
    client.ns.run("ip link del vpn0")?;

    let ports = "sysctl -qw net.ipv4.ip_local_reserved_ports";
    client.ns.run(&format!("{ports}=1024-65535"))?;
    concludes(line, false, "no free source port")?;
    client.ns.run(&format!("{ports}=1"))?;

    server
        .ns
        .run(&format!("ip route add unreachable {}", client.ip))?;
    concludes(line, true, "api.2 has no route back to")?;
    server
        .ns
        .run(&format!("ip route del unreachable {}", client.ip))?;

    // The router is no host of the cluster.
    let _outside = Teller::serve(lab.router(), 7000, "router")?;
    let line = &format!("{} 172.31.1.1 --port 7000", client.name);
    ensure!(
        concludes(line, true, "Nothing that was checked")?["connection"]["result"] == "skipped"
    );
    concludes(&format!("{line} --connect"), true, "It arrives.")?;

    let other = lab.host(2);
    let line = &format!("{} {} --port 7000", client.name, other.ip);
    concludes(line, true, "no program of host2 listens")?;
    let _database = Teller::serve(&other.ns, 7000, "database")?;
    concludes(line, true, "It arrives.")?;
    other
        .ns
        .run("iptables -A INPUT -p tcp --dport 7000 -j DROP")?;
    concludes(
        line,
        true,
        "A real connection fails, because host2 drops it by the rule '-A INPUT",
    )?;
    other.ns.run("iptables -F INPUT")?;
    Told::connect(&client.ns, (other.ip, 7000))?;

    other.ns.run("ip link add docker9 up type bridge")?;
    other.ns.run("ip addr add 172.29.0.1/16 dev docker9")?;
    concludes(
        "172.29.5.9 host2 --port 8080",
        true,
        "to its containers on docker9",
    )?;
    other.ns.run("ip link del docker9").map(drop)
}
