//! `trace` on a manager resolves names as a task on a worker does.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::NameServer;
use serde_json::Value;

use crate::docker::swarm::bed::{Bed, DRIVER, RESOLVER, SERVER, wait_slowly};

pub fn names_the_cause(bed: &Bed) -> Result<()> {
    let (docker, worker) = (bed.docker(2), bed.lab.host(3));
    let server = NameServer::start(bed.lab.router(), RESOLVER)?;
    server.set("mail.lan.test", [NameServer::ADDRESS.into()]);
    for network in ["front", "back", "other"] {
        docker.docker(&format!("network create -d {DRIVER} {network}"))?;
    }
    let client = format!(
        "-p 8000:80 -p mode=host,published=8001,target=80 --network name=front,alias=rival --network back --host pinned:192.0.2.7 --dns-search lan.test --constraint node.hostname=={}",
        worker.ns.name()
    );
    let services = [
        ("client", &*client, SERVER),
        (
            "web",
            "--network name=back,alias=www,alias=twice,alias=pinned,alias=rival",
            SERVER,
        ),
        (
            "local",
            "--network name=back,alias=twice",
            "exec /busybox httpd -f -p 127.0.0.1:80",
        ),
        ("apart", "--network other", SERVER),
        (
            "pending",
            "--network back --constraint node.labels.disk==ssd",
            SERVER,
        ),
    ];
    for (name, options, command) in services {
        bed.service(name, options, &[], command)?;
    }
    worker
        .ns
        .run("iptables -I DOCKER-USER -p tcp --dport 25 -j DROP")?;
    for (to, port, arrives, words) in [
        ("www", 80, true, "It arrives."),
        ("tasks.web", 80, true, "It arrives."),
        ("local", 80, true, "listens only on loopback (127.0.0.1:80)"),
        ("twice", 80, true, "several services (local, web)"),
        (
            "rival",
            80,
            true,
            "several services on the sender's networks (client, web)",
        ),
        ("10.0.0.200", 80, false, "ingress network"),
        ("pinned", 80, true, "/etc/hosts, and not to web"),
        ("localhost", 80, false, "own loopback address"),
        ("apart", 80, false, "client and apart share no network"),
        ("pending", 80, false, "no suitable node"),
        (
            "monitoring_prometheus",
            9090,
            false,
            "is on no overlay network",
        ),
        ("mail", 587, true, "Nothing that was checked stops it."),
        ("mail.example.test", 25, false, "DOCKER-USER"),
        ("nobody.example.com", 80, false, "DNS has no address"),
    ] {
        concludes(bed, &format!("client {to} --port {port}"), arrives, words)?;
    }
    concludes(
        bed,
        &format!("client {}", bed.vip(2, "apart")?),
        true,
        "the address of apart on other",
    )?;
    concludes(
        bed,
        &format!("192.0.2.9 {} --port 8001", docker.host().ip),
        false,
        "with mode=host, and so only on",
    )?;
    concludes(
        bed,
        "10.0.0.200 client --port 8001",
        true,
        "in the subnet of the task's address",
    )?;
    concludes(bed, "192.0.2.9 client --port 8001", true, "stops it.")?;
    worker
        .ns
        .run("iptables -I DOCKER-USER -s 192.0.2.9 -j DROP")?;
    concludes(bed, "192.0.2.9 client --port 8001", false, "DOCKER-USER")?;
    worker.ns.run("iptables -D DOCKER-USER 1")?;
    for (fault, repair, arrives, words) in [
        (
            "iptables -t nat -I POSTROUTING -j RETURN",
            "iptables -t nat -D POSTROUTING -j RETURN",
            true,
            "masquerades",
        ),
        (
            "iptables -I DOCKER-USER -i eth0 -o docker_gwbridge ! -s 198.18.0.0/24 -j DROP",
            "iptables -D DOCKER-USER 1",
            false,
            "drops the replies to containers",
        ),
        (
            "sysctl -w net.ipv4.ip_forward=0",
            "sysctl -w net.ipv4.ip_forward=1",
            false,
            "ip_forward",
        ),
    ] {
        worker.ns.run(fault)?;
        concludes(bed, "client 192.0.2.7 --port 443", arrives, words)?;
        let verified = docker.docker_any("exec overlay-dp overlay-dp verify --all-hosts")?;
        ensure!(
            verified.stdout.contains(words) && verified.status.success() == (words != "ip_forward"),
            "{verified:?}"
        );
        worker.ns.run(repair)?;
    }
    docker
        .docker(&format!(
            "service rm {}",
            services.map(|(name, ..)| name).join(" ")
        ))
        .map(drop)
}

fn concludes(bed: &Bed, arguments: &str, arrives: bool, words: &str) -> Result<()> {
    wait_slowly(words, || {
        let done = bed.docker(2).docker_any(&format!(
            "exec overlay-dp overlay-dp trace --json {arguments}"
        ))?;
        let trace: Value = serde_json::from_str(&done.stdout).context(done.stderr)?;
        ensure!(
            done.status.success() == arrives && trace["conclusion"].to_string().contains(words),
            "{trace:#}"
        );
        Ok(true)
    })
}
