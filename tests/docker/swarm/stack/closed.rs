//! What an operator has closed stays closed, on a service with two networks.
//!
//! ```text
//!   outside ── host1:8080 ── one, two ── web
//! ```

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::Ns;
use serde_json::Value;

use crate::BIN;
use crate::docker::bed::ip;
use crate::docker::bridge::connects;
use crate::docker::swarm::bed::{Bed, DRIVER, SERVER, wait_slowly, with_hosts};

const NETWORKS: [&str; 2] = ["one", "two"];

#[test]
fn a_published_port_obeys_each_network_and_their_successors() {
    with_hosts(BIN, 1, None, |bed| {
        bed.init_swarm("")?;
        bed.start_agents()?;
        bed.wait_for_driver()?;
        deploy(bed)?;
        wait_slowly("the port answers", || Ok(is_open(bed)))?;
        // Only one of them carries the port.
        for network in NETWORKS {
            the_network_decides(bed, network)?;
        }
        only_replies_bypass_a_vpn(bed)?;
        the_policies_outlive_the_networks(bed)?;
        remove(bed)
    });
}

fn deploy(bed: &Bed) -> Result<()> {
    for network in NETWORKS {
        let create = format!("network create -d {DRIVER} {network}");
        bed.docker(1).docker(&create)?;
    }
    let options = "--network one --network two -p 8080-8083:80-83 -p 6881:6881/udp";
    bed.service("web", options, &[], SERVER)?;
    bed.task(1, "web").map(drop)
}

fn remove(bed: &Bed) -> Result<()> {
    let docker = bed.docker(1);
    docker.docker("service rm web")?;
    wait_slowly("the task is gone", || {
        Ok(docker.docker("ps -q")?.is_empty())
    })?;
    docker.docker("network rm one two")?;
    wait_slowly("the networks are gone", || {
        Ok(bed.lab.host(1).overlay("network ls -q")?.is_empty())
    })
}

fn is_open(bed: &Bed) -> bool {
    connects(&bed.outside.ns, (bed.lab.host(1).ip, 8080).into())
}

fn the_network_decides(bed: &Bed, network: &str) -> Result<()> {
    let host = bed.lab.host(1);
    host.overlay(&format!("policy default {network} audit"))?;
    let suggested = "--from outside --to service:web --proto tcp --port 80-83 ";
    wait_slowly("the whole range is suggested", || {
        ensure!(is_open(bed));
        Ok(host
            .overlay(&format!("policy suggest {network}"))?
            .contains(suggested))
    })?;

    let allow = |name, from| {
        host.overlay(&format!(
            "policy add {name} --network {network} --to service:web --from {from} --port 80/tcp"
        ))
    };
    allow("office", "198.51.100.7".to_owned())?;
    ensure!(!is_open(bed), "{network} admits only the office");
    allow("client", bed.outside.ip.to_string())?;
    ensure!(is_open(bed), "{network} admits the client");
    host.overlay("verify")?;
    host.overlay("policy rm office client")?;
    host.overlay(&format!("policy default {network} allow"))?;
    ensure!(is_open(bed), "{network} is open again");
    Ok(())
}

/// BitTorrent clients bind their published port on each of their addresses, and send first.
fn only_replies_bypass_a_vpn(bed: &Bed) -> Result<()> {
    let (task, name) = (bed.enter(1, "web")?, bed.task(1, "web")?);
    let bind = |ns: &Ns, ip, port| ns.within(|| Ok(UdpSocket::bind(SocketAddr::new(ip, port))?));
    let peer = bind(&bed.outside.ns, bed.outside.ip, 7000)?;
    peer.set_read_timeout(Some(Duration::from_millis(500)))?;
    let sockets = NETWORKS.map(|network| bind(&task, ip(bed.docker(1), &name, network)?, 6881));
    let sockets = sockets.into_iter().collect::<Result<Vec<_>>>()?;
    let leaks = || -> Result<bool> {
        for socket in &sockets {
            socket.send_to(b"announce", peer.local_addr()?)?;
        }
        Ok(std::iter::from_fn(|| peer.recv(&mut [0; 8]).ok()).count() > 0)
    };
    ensure!(leaks()?, "nothing leaves without a VPN");

    // A TUN device without a reader stands for the tunnel, and counts what it drops.
    task.run("ip tuntap add vpn mode tun")?;
    task.run("ip link set vpn up")?;
    let dropped = || {
        let link: Value = serde_json::from_str(&task.run("ip -json -stats link show vpn")?)?;
        link[0]["stats64"]["tx"]["dropped"]
            .as_u64()
            .context("no counter")
    };
    let openvpn = ["route {} 128.0.0.0/1 dev vpn"];
    let wg_quick = [
        "route {} default dev vpn table 51820",
        "rule {} not fwmark 51820 table 51820",
        "rule {} table main suppress_prefixlength 0",
    ];
    let default = ["route {} default dev vpn"];
    for commands in [&openvpn[..], &wg_quick, &default] {
        let run = |verb| {
            let mut lines = commands
                .iter()
                .map(|line| format!("ip {}", line.replace("{}", verb)));
            lines.try_for_each(|line| task.run(&line).map(drop))
        };
        run(if commands == default {
            "prepend"
        } else {
            "add"
        })?;
        // A new default route takes the agent a moment.
        if commands == default {
            wait_slowly("the agent has seen the route", || Ok(!leaks()?))?;
        }
        wait_slowly("replies bypass the VPN", || Ok(is_open(bed)))?;
        let before = dropped()?;
        ensure!(!leaks()?, "a datagram has left outside of {commands:?}");
        ensure!(
            dropped()? >= before + 2,
            "the datagrams are not in {commands:?}"
        );
        run("del")?;
        wait_slowly("datagrams leave again", leaks)?;
    }
    Ok(())
}

fn the_policies_outlive_the_networks(bed: &Bed) -> Result<()> {
    let host = bed.lab.host(1);
    host.overlay("policy default one deny")?;
    host.overlay("policy add no --network two --from outside --action deny")?;
    remove(bed)?;
    let listed = host.overlay("policy ls")? + &host.overlay("policy default")?;
    ensure!(
        listed.contains("one (waiting)") && listed.contains("two (waiting)"),
        "{listed}"
    );

    for opening in ["policy default one allow", "policy rm no"] {
        deploy(bed)?;
        wait_slowly("the task is ready", || {
            Ok(host.overlay_json("service inspect web")?[0]["tasks"][0]["ready"] == true)
        })?;
        ensure!(!is_open(bed), "the port is open before '{opening}'");
        remove(bed)?;
        host.overlay(opening)?;
    }
    deploy(bed)?;
    wait_slowly("the port answers again", || Ok(is_open(bed)))
}
