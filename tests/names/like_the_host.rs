//! What the host resolves, its containers resolve: large answers, many at once, and short names.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Container, Lab, NameServer, Ns};

use super::{GATEWAY, Names, SECOND, attach, dig, inside, wait_known};

pub fn containers_resolve_what_the_host_resolves(lab: &Lab, names: &Names) -> Result<()> {
    let (c1, c2) = (names.container(lab, 1, "")?, names.container(lab, 2, "")?);
    wait_known(&c1.ns, &c2)?;
    // The host's firewall has no say.
    let host = &lab.host(1).ns;
    host.run("iptables -A INPUT ! -i lo -p tcp -j DROP")?;
    large_answers_come_over_tcp(&c1.ns, GATEWAY)?;
    let answer = dig(&c1.ns, &format!("+tcp +short {}", c2.name))?;
    ensure!(answer.trim() == c2.ip.to_string(), "{answer}");
    a_second_network_adds_its_names(lab, names, &c1)?;
    a_network_may_be_called_like_a_domain(lab, names)?;
    short_names_are_searched_for(names, &c1)?;

    names.resolvers[0].leave_unanswered(&c1.ns, GATEWAY, 1024)?;
    let answer = dig(&c1.ns, &format!("+short {} example.test", c2.name))?;
    let wanted = format!("{}\n{}", c2.ip, NameServer::ADDRESS);
    ensure!(answer.trim() == wanted, "beside 1024 others: {answer}");
    Ok(())
}

fn large_answers_come_over_tcp(ns: &Ns, gateway: &str) -> Result<()> {
    let dig = |options| {
        ns.run(&format!(
            "dig @{gateway} +tries=1 {options} example.test TXT"
        ))
    };
    let over_udp = dig("+ignore")?;
    ensure!(over_udp.contains(" tc "), "{over_udp}");
    let texts = dig("+short")?.lines().count();
    ensure!(texts == NameServer::TEXTS, "{texts} records");
    let closed = (gateway.parse::<IpAddr>()?, 80).into();
    let connected = ns.within(|| Ok(TcpStream::connect_timeout(&closed, 10 * SECOND)))?;
    let error = connected.err().context("port 80 is open")?;
    ensure!(error.kind() == ErrorKind::ConnectionRefused, "{error}");
    Ok(())
}

/// The second network is internal, and has IPv6.
fn a_second_network_adds_its_names(lab: &Lab, names: &Names, app: &Container) -> Result<()> {
    let host = lab.host(1);
    let subnets = "--subnet 10.7.0.0/24 --subnet fd07::/64";
    host.overlay(&format!("network create back --internal {subnets}"))?;
    let store = Container::attach(host, lab.c(3), "store", "--network back")?;
    let is_found = |ns: &Ns, options: &str| -> Result<bool> {
        let answer = ns.run(&format!("dig +short +tries=1 {options} store.back"))?;
        Ok(answer.trim() == store.ip.to_string())
    };
    ensure!(!is_found(&app.ns, "@10.0.0.1")?);
    host.overlay(&format!("network connect back {}", app.name))?;
    let found = inside(&app.ns, "getent ahostsv4 store")?;
    ensure!(found.starts_with(&store.ip.to_string()), "{found}");
    ensure!(is_found(&app.ns, "@10.0.0.1 +tcp")?);
    large_answers_come_over_tcp(&app.ns, "fd07::1")?;

    // A container on this network alone gets its names over TCP too, but no others.
    ensure!(is_found(&store.ns, "@10.7.0.1 +tcp")?);
    let denied = store.ns.run("dig +tcp @fd07::1 stolen.example.test")?;
    ensure!(denied.contains("NXDOMAIN"), "{denied}");
    ensure!(!names.asked().contains("stolen.example.test"));

    let neighbour = attach(host, &lab.add_container("c4")?, "neighbour", "")?;
    ensure!(!is_found(&neighbour.ns, "@10.0.0.1 +tcp")?);
    Ok(())
}

/// The lab's resolver knows `example.test`, and never responds for `silent.test`.
fn a_network_may_be_called_like_a_domain(lab: &Lab, names: &Names) -> Result<()> {
    let (host, ns) = (lab.host(1), lab.add_container("c5")?);
    host.overlay("network create test --subnet 10.8.0.0/24")?;
    Container::attach(host, &ns, "client", "--network test --resolv-conf")?;
    inside(&ns, "getent ahostsv4 client")?;
    inside(&ns, "getent ahostsv4 example.test")?;
    ensure!(inside(&ns, "getent ahostsv4 example").is_err());
    ensure!(inside(&ns, "getent ahostsv4 gone").is_err());
    ensure!(!names.asked().contains("gone.test"));
    let failed = ns.run("dig @10.8.0.1 +tries=1 +time=30 wiki.silent.test")?;
    ensure!(failed.contains("status: SERVFAIL"), "{failed}");
    Ok(())
}

/// With `ndots:0`, musl only asks for the name as it is. So does `dig`.
fn short_names_are_searched_for(names: &Names, app: &Container) -> Result<()> {
    std::fs::write(&names.resolv_conf, "search none.test example.test\n")?;
    let answer = dig(&app.ns, "+short files")?;
    let wanted = format!("files.example.test.\n{}", NameServer::ADDRESS);
    ensure!(answer.trim() == wanted, "{answer}");
    let found = inside(&app.ns, "getent ahostsv4 files")?;
    ensure!(found.contains("files.example.test"), "{found}");
    let answer = dig(&app.ns, "+short db")?;
    ensure!(answer.trim() == app.ip.to_string(), "{answer}");
    Ok(())
}
