//! `--sticky` and `--prefer-local`, through the VIP and a published port.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use overlay_lab::{Ns, Outside, Told, ask_udp, test, wait_until};

use super::{BIN, SOON, at, attach, reaches, reaches_at, service, spec, task, with};

#[test]
fn connections_follow_the_balancing() {
    test(BIN, spec(), |lab| {
        let (_cluster, vips) = service(lab, "", "")?;
        let (vip, outside, host) = (vips[0], Outside::connect(lab)?, lab.host(1));
        let [one, two] = [task(lab, 1, 1)?, task(lab, 2, 2)?];
        let near = attach(lab, 1, 4, "--network uber-net")?;
        let far = attach(lab, 3, 3, "--network uber-net")?;
        let published = |number| SocketAddr::from((lab.host(number).ip, 8080));
        reaches(&near.ns, vip, &[&one, &two])?;
        let mut older = with(&near.ns, vip, &two)?;

        host.overlay(
            "service update web --prefer-local --publish-add 8080:80 --publish-add 8080:80/udp",
        )?;
        reaches(&near.ns, vip, &[&one])?;
        reaches(&far.ns, vip, &[&one, &two])?;
        reaches_at(&outside.ns, published(2), &[&two])?;
        reaches_at(&outside.ns, published(3), &[&one, &two])?;
        older.echo(1000)?;

        host.overlay("service update web --sticky --prefer-local=false")?;
        wait_until("a client has one task", SOON, || {
            let all = [
                servers(&far.ns, &[at(vip)]),
                servers(&outside.ns, &[1, 2, 3].map(published)),
            ];
            all.iter()
                .all(|it| it.as_ref().is_ok_and(|it| it.len() == 1))
        })?;
        let mut seen = BTreeSet::new();
        for last in 20..50 {
            outside
                .ns
                .run(&format!("ip addr add 203.0.113.{last}/24 dev eth0"))?;
            outside.ns.run(&format!(
                "ip route replace default via 203.0.113.1 src 203.0.113.{last}"
            ))?;
            seen.insert(Told::connect(&outside.ns, published(3))?.server);
        }
        ensure!(seen.len() == 2, "all clients have the same task");

        // A saved ruleset must load again, or the host's whole firewall would be lost at the next boot.
        let (saved, listed) = (lab.dir().join("ruleset"), host.ns.run("nft list ruleset")?);
        ensure!(listed.contains("ct reply ip saddr"), "{listed}");
        std::fs::write(&saved, listed)?;
        lab.c(5).run(&format!("nft -f {}", saved.display()))?;
        older.echo(1000)?;
        lab.verify_clean(SOON)
    });
}

/// The tasks that TCP and UDP reach from a namespace.
fn servers(from: &Ns, all: &[SocketAddr]) -> Result<BTreeSet<String>> {
    let mut seen = BTreeSet::new();
    for to in all.iter().cycle().take(24) {
        seen.extend([Told::connect(from, *to)?.server, ask_udp(from, *to)?.0]);
    }
    Ok(seen)
}
