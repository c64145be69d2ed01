//! `trace` checks its prediction with a real connection, and follows replies and packets to other hosts.

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, Teller, Told};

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

    // No prediction reads the sender's own firewall, or a qdisc.
    for (ns, fault, repair, words) in [
        (
            &client.ns,
            "iptables -A OUTPUT -p tcp -j DROP",
            "iptables -F",
            "SYN was last seen in the socket of web.1",
        ),
        (
            &client.ns,
            "iptables -A INPUT -p tcp -j DROP",
            "iptables -F",
            "answer was last seen on an interface of web.1",
        ),
        (
            &server.ns,
            "tc qdisc add dev eth0 root pfifo limit 0",
            "tc qdisc del dev eth0 root",
            "SYN was last seen on an interface of api.2",
        ),
    ] {
        ns.run(fault)?;
        concludes(line, false, words)?;
        concludes(&format!("{line} --no-connect"), true, "It arrives.")?;
        ns.run(repair)?;
    }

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
