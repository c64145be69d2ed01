//! A container that is a router for addresses outside the cluster's networks.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Container, Lab, Overlay, wait_until};

/// Checks what a container on host2 may send from with `--allow-ip 0.0.0.0/0`.
pub fn sends_only_from_outside(lab: &Lab, overlay: &Overlay) -> Result<()> {
    let (host, ns) = (lab.host(2), lab.add_container("gw")?);
    for (prefix, why) in [("10.0.0.64/26", "inside"), ("192.0.2.1/24", "host bits")] {
        let options = format!(
            "--network uber-net --netns {} --allow-ip {prefix}",
            ns.name()
        );
        host.overlay_fails(&format!("container add gw {options}"), &[why])?;
    }
    let options = "--network uber-net --allow-ip 0.0.0.0/0 --allow-ip 2001:db8::/32";
    let (router, client) = (Container::attach(host, &ns, "gw", options)?, overlay.c(1));
    router.wait_reaches(client, Duration::from_secs(10))?;
    host.overlay("network create later --subnet 10.9.0.0/24")?;
    wait_until("host2 knows that network", Duration::from_secs(10), || {
        host.overlay("verify").is_ok()
    })?;
    is_traced(lab, client, &router)?;
    let socket = client.ns.within(|| Ok(UdpSocket::bind("[::]:9")?))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    // Those that must not arrive come first.
    for (source, arrives) in [
        ("10.0.0.77", false),
        ("10.9.0.2", false),
        ("2001:db9::9", false),
        ("198.51.100.9", true),
        ("2001:db8::9", true),
    ] {
        let from: std::net::IpAddr = source.parse()?;
        // Even on lo, an IPv6 address is tentative until a kernel worker has run, and can't be bound.
        let flag = if from.is_ipv6() { "nodad" } else { "" };
        ns.run(&format!("ip addr add {source} dev lo {flag}"))?;
        let to = client.ips.iter().find(|ip| ip.is_ipv4() == from.is_ipv4());
        let to = (*to.unwrap_or(&client.ip), 9);
        ns.within(|| Ok(UdpSocket::bind((from, 0))?.send_to(b"x", to)?))?;
        if arrives {
            let seen = socket.recv_from(&mut [0; 8])?.1.ip().to_canonical();
            ensure!(seen == from, "{seen} has arrived");
        }
    }
    router.detach(host)
}

/// `trace` follows a client's own route. The router forwards nothing.
fn is_traced(lab: &Lab, client: &Container, router: &Container) -> Result<()> {
    router.ns.run("sysctl -w net.ipv4.ip_forward=0")?;
    for (via, options, words) in [
        (
            &*router.ip.to_string(),
            "",
            "Nothing that was checked stops it.",
        ),
        (
            &router.ip.to_string(),
            "--connect",
            "through gw, and no reply comes back",
        ),
        (
            "10.0.0.101",
            "",
            "through 10.0.0.101, which no container has",
        ),
    ] {
        client
            .ns
            .run(&format!("ip route replace 198.51.100.9 via {via}"))?;
        let trace = format!("trace {} 198.51.100.9 --port 80 {options}", client.name);
        let traced = lab.host(1).overlay_any(&trace)?;
        ensure!(traced.stdout.contains(words), "{traced:?}");
    }
    client.ns.run("ip route del 198.51.100.9").map(drop)
}
