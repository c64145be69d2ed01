//! Relays beside web servers, and behind a cloud's NAT.

use std::net::{Ipv6Addr, TcpListener};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{
    Background, Cluster, Container, Debian, Host, Lab, Nat, Teller, Told, all_reach_each_other,
    join_args, test, wait_until,
};

use super::{BIN, SOON, spec, wait_path};

/// Host 2 may only call TCP port 443, which host 1's web server has.
#[test]
fn a_web_server_keeps_its_port_and_can_share_it() {
    let debian = Debian::with_engines().unwrap();
    test(BIN, spec(2), |lab| {
        lab.put_behind_nat(2, Nat::OnlyHttps)?;
        let manager = lab.host(1);
        let listen = |port: u16| {
            manager
                .ns
                .within(|| Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?))
        };
        let web_server = listen(443)?;
        let mut cluster = Cluster::start_on(lab, 1, 1, "--on-exit keep")?;
        says(manager, "on", "leaves 443/tcp")?;
        manager.overlay_fails("cluster nat-traversal listen 443", &["443/tcp", "in use"])?;
        drop(web_server);
        cluster.restart_with(1, "")?;
        says(manager, "off", "is off")?;
        says(manager, "on", "leaves 443/tcp")?;
        listen(443)?;

        // No socket occupies the middle of a published range.
        manager.overlay("network create uber-net")?;
        manager.overlay("service create range --network uber-net --publish 500-502:500-502")?;
        says(manager, "on --tls-port 501", "leaves 501/tcp")?;
        says(manager, "on --tls-port 600", "has taken 600/tcp")?;
        ensure!(listen(600).is_err());
        manager.overlay_fails(
            "service create web --network uber-net --publish 600:80",
            &["listen 0"],
        )?;
        says(manager, "listen 0", "only by UDP")?;
        listen(600)?;

        says(manager, "on --tls-port 443", "only by UDP")?;
        says(manager, "listen 4443", "has taken 4443/tcp")?;
        cluster.restart_with(1, "")?;
        let _nginx = start_nginx(lab, &debian)?;
        cluster.join(2, &join_args(manager, false)?)?;
        let add = |n: usize| Container::add(lab, n, lab.c(n), &format!("c{n}"));
        let both = [add(1)?, add(2)?];
        all_reach_each_other(&both, SOON)?;
        wait_path(lab, (2, 1), "kind", "tcp")?;
        Teller::serve(&both[0].ns, 80, "c1")?;
        Told::connect(&both[1].ns, (both[0].ip, 80))?.echo(300_000)?;
        lab.verify_clean(SOON)
    });
}

/// Host 2 is a manager behind a 1:1 NAT. The NATs of hosts 3 and 4 change ports.
#[test]
fn open_ports_behind_nat_are_used() {
    const PUBLIC: &str = "198.51.100.2";
    test(BIN, spec(4), |lab| {
        let cloud = lab.put_behind_nat(2, Nat::KeepsPorts)?;
        cloud.forward("")?;
        cloud.ns.run(&format!(
            "nft insert rule ip site out oifname eth0 snat to {PUBLIC}"
        ))?;
        lab.router()
            .run(&format!("ip route add {PUBLIC} via {}", cloud.public))?;
        let home = lab.put_behind_nat(3, Nat::ChangesPorts)?;
        lab.put_behind_nat(4, Nat::ChangesPorts)?;
        let (mut cluster, first) = (Cluster::start_on(lab, 1, 1, "--on-exit keep")?, lab.host(1));
        first.overlay("cluster nat-traversal on")?;
        cluster.join(2, &join_args(first, true)?)?;
        cluster.wait_settled(SOON)?;
        cluster.join_all(3..=4, &join_args(first, false)?)?;
        first.overlay("network create uber-net")?;
        let add = |n: usize| Container::add(lab, n, lab.c(n), &format!("c{n}"));
        let both = [add(3)?, add(4)?];
        all_reach_each_other(&both, SOON)?;
        wait_until("all show the cloud's address", SOON, || {
            lab.hosts()
                .iter()
                .all(|host| host.overlay("host ls").is_ok_and(|it| it.contains(PUBLIC)))
        })?;

        cluster.die(1)?;
        wait_path(lab, (4, 3), "relay", "host2")?;
        all_reach_each_other(&both, SOON)?;

        // Host 3 only finds back by the address that it has stored.
        home.forward("udp dport 4600")?;
        cluster.restart_with(3, "--path-port 4600")?;
        wait_path(lab, (4, 3), "address", &format!("{}:4600", home.public))?;
        all_reach_each_other(&both, SOON)?;
        cluster.revive(1)?;
        lab.verify_clean(SOON)
    });
}

fn says(host: &Host, command: &str, words: &str) -> Result<()> {
    let said = host.overlay(&format!("cluster nat-traversal {command}"))?;
    ensure!(said.contains(words), "{command}: {said}");
    Ok(())
}

/// Starts nginx on host 1, with the manual's configuration.
fn start_nginx(lab: &Lab, debian: &Debian) -> Result<Background> {
    let manual = include_str!("../../overlay-dp/docs/nat.md");
    let example = manual.split("```").find_map(|it| it.strip_prefix("nginx"));
    let (example, dir) = (example.context("no example")?, lab.dir());
    let head = "load_module /usr/lib/nginx/modules/ngx_stream_module.so; \
                daemon off; master_process off; pid nginx.pid; events {}";
    std::fs::write(dir.join("nginx.conf"), format!("{head}{example}"))?;
    let (ns, enter) = (&lab.host(1).ns, debian.enter().join(" "));
    let nginx = ns.start(&format!(
        "{enter} nginx -e stderr -c nginx.conf -p {}",
        dir.display()
    ))?;
    wait_until("nginx listens", SOON, || {
        ns.run("ss -Hlnt").is_ok_and(|it| it.contains(":443 "))
    })?;
    Ok(nginx)
}
