//! A host whose agent is down doesn't take a new container for the removed one whose address it has.
//!
//! ```text
//!   the predecessors and successors ── host1, the manager ─ router ─ host3, without its agent ── vault
//!                        friend, successors ── host2 ────────┘
//! ```
//!
//! `vault` exchanges datagrams only with the service `trusted`, and with the container `old0`.

use std::net::{IpAddr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Cluster, Container, LabSpec, ping, test, wait_until};

use super::{SILENCE, SOON};
use crate::BIN;

const PORT: u16 = 9;

/// Whether any of some datagrams to this address arrives. They come from several ports, so that a VIP tries
/// each task.
fn arrives(from: &Container, to: &Container, address: IpAddr) -> Result<bool> {
    let bind = |at: &Container, port| at.ns.within(|| Ok(UdpSocket::bind((at.ip, port))?));
    let receiver = bind(to, PORT)?;
    receiver.set_read_timeout(Some(SILENCE))?;
    for _ in 0..64 {
        bind(from, 0)?.send_to(b"?", (address, PORT))?;
    }
    Ok(receiver.recv(&mut [0]).is_ok())
}

#[test]
fn a_reused_address_inherits_nothing_where_the_agent_is_down() {
    let spec = LabSpec {
        hosts: 3,
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let mut cluster = Cluster::start(lab, 1, "--on-exit keep")?;
        let manager = lab.host(1);
        manager.overlay("network create net")?;
        let service = manager.overlay_json("service create trusted --network net")?;
        let vip: IpAddr = service["vips"][0].as_str().context("no VIP")?.parse()?;
        let attach = |host, name: &str, options: &str| {
            let (ns, options) = (lab.add_container(name)?, format!("--network net {options}"));
            Container::attach(lab.host(host), &ns, name, &options)
        };
        let (vault, friend) = (attach(3, "vault", "")?, attach(2, "friend", "")?);
        let old = [1, 1, 1, 2].into_iter().enumerate();
        let old = old.map(|(n, host)| attach(host, &format!("old{n}"), "--service trusted"));
        let old = old.collect::<Result<Vec<_>>>()?;
        for policy in [
            "in --to container:vault --from service:trusted",
            "out --egress --from container:vault --to service:trusted",
            "name-in --to container:vault --from container:old0",
            "name-out --egress --from container:vault --to container:old0",
        ] {
            manager.overlay(&format!("policy add {policy} --network net"))?;
        }
        lab.verify_clean(SOON)?;
        let paths = |peer: &Container| -> Result<[bool; 3]> {
            Ok([
                arrives(peer, &vault, vault.ip)?,
                arrives(&vault, peer, peer.ip)?,
                arrives(&vault, peer, vip)?,
            ])
        };
        let replace = |old: &Container, host| {
            let name = old.name.replace("old", "new");
            let new = attach(host, &name, &format!("--ip {}", old.ip))?;
            let open = paths(&new)?;
            ensure!(
                open == [false; 3],
                "{name} passes for {}: {open:?}",
                old.name
            );
            Ok(new)
        };
        ensure!(paths(&old[0])? == [true; 3]);
        friend.wait_reaches(&old[0], SOON)?;

        // At once, before the failure is noticed. The other hosts follow the new MAC.
        cluster.kill(3);
        old[0].detach(manager)?;
        let new = replace(&old[0], 1)?;
        friend.wait_reaches(&new, SOON)?;
        // So does a container that no agent has told, without losing a packet.
        let (ip, mac) = (new.ip, &old[0].mac);
        friend.ns.run(&format!(
            "ip neigh replace {ip} lladdr {mac} dev eth0 nud reachable"
        ))?;
        ensure!(ping(&friend.ns, ip, 1, 56, false)?.lost() == 0);
        ensure!(friend.ns.run("ip neigh")?.contains(&new.mac.to_string()));

        // This agent doesn't know that the address has been used.
        old[1].detach(manager)?;
        cluster.restart_with(1, "")?;
        replace(&old[1], 1)?;

        old[2].detach(manager)?;
        replace(&old[2], 2).context("on another host")?;

        ensure!(paths(&old[3])? == [true; 3], "host3 no longer forwards");
        cluster.kill(1);
        wait_until("host2 has lost its manager", SOON, || {
            let status = lab.host(2).overlay_json("cluster status");
            status.is_ok_and(|status| status["quorum"] == false)
        })?;
        old[3].detach(lab.host(2))?;
        replace(&old[3], 2).context("without a manager")?;

        cluster.restart(1)?;
        cluster.restart(3)?;
        manager
            .overlay("policy add new --network net --to container:vault --from container:new0")?;
        new.wait_reaches(&vault, SOON)?;
        lab.verify_clean(SOON)?;
        Ok([1, 2, 3].map(|number| cluster.take(number)))
    });
}
