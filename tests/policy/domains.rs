//! Egress by DNS name.
//!
//! ```text
//!   c1, c2 ── host1: resolver at 127.0.0.1 ── router ── outside: 198.18.0.0/16, another resolver
//! ```

use std::net::Ipv4Addr;

use overlay_lab::{NameServer, Outside};

use super::*;

const PORT: u16 = 7000;

/// One of the outside machine's addresses.
fn server(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(0xc612_0001 + number).into()
}

/// Asks the gateway, unless the query names a server.
fn resolve(from: &Container, query: &str) -> Result<Vec<IpAddr>> {
    let server = if query.starts_with('@') {
        ""
    } else {
        "@10.0.0.1"
    };
    let shown = from
        .ns
        .run(&format!("dig +short +tries=1 +time=10 {server} {query}"))?;
    Ok(shown.lines().filter_map(|it| it.parse().ok()).collect())
}

/// Connects with a single SYN, which would be repeated after a second.
fn connects_at_once(host: &Host, from: &Container, ip: IpAddr) -> Result<Told> {
    let before = host.drops("policy")?;
    let told = Told::connect(&from.ns, (ip, PORT))?;
    ensure!(
        host.drops("policy")? == before,
        "a packet to {ip} was dropped"
    );
    Ok(told)
}

#[test]
fn names_allow_what_the_container_has_resolved() {
    let spec = LabSpec {
        hosts: 1,
        containers: 2,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let (host, outside) = (lab.host(1), Outside::connect(lab)?);
        outside.with_ipv6(lab)?;
        outside.ns.run("ip route add local 198.18.0.0/16 dev lo")?;
        lab.router()
            .run(&format!("ip route add 198.18.0.0/16 via {}", outside.ip))?;
        Teller::serve(&outside.ns, PORT, "outside")?;
        let resolver = NameServer::start(&host.ns, "127.0.0.1")?;
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, "nameserver 127.0.0.1\nsearch cdn.example.test\n")?;
        let args = format!("--resolv-conf {}", file.path().display());
        let agent = lab.start_agent(1, &args)?;
        host.overlay("network create net --ipv6")?;
        let attach = |n| {
            Container::attach(
                host,
                lab.c(n),
                &format!("c{n}"),
                "--network net --resolv-conf",
            )
        };
        let (c1, c2) = (attach(1)?, attach(2)?);
        let allow = |name: &str, rest: &str| {
            host.overlay(&format!(
                "policy add {name} --network net --egress --to {rest}"
            ))
        };
        a_new_policy_keeps_connections(host, &resolver, &c1)?;
        allow("api", "dns:api.example.test --proto tcp --port 7000")?;
        allow("cdn", "dns:*.cdn.example.test")?;
        let found = host.overlay_any("verify")?.stdout;
        ensure!(found.contains("allow '--egress --to 10.0.0.1'"), "{found}");
        allow("dns", "10.0.0.1 --port 53/udp")?;
        let found = host.overlay_any("verify")?.stdout;
        ensure!(found.contains("--port 53/tcp"), "{found}");
        allow("dns-tcp", "10.0.0.1 --port 53/tcp")?;

        resolver.set("short.cdn.example.test", [server(4)]);
        ensure!(resolve(&c1, "short")? == [server(4)]);
        connects_at_once(host, &c1, server(4))?;

        resolver.set("api.example.test", [server(0), outside.ip6]);
        is_silent(&c1.ns, (server(0), PORT).into())?;
        for query in ["API.example.test", "api.example.test AAAA"] {
            let ips = resolve(&c1, query)?;
            connects_at_once(host, &c1, *ips.first().context("no address")?)?;
        }
        is_silent(&c1.ns, (server(0), PORT + 1).into())?;
        is_silent(&c2.ns, (server(0), PORT).into())?;

        // Over TCP, and after a response that doesn't fit into a datagram.
        resolver.set("tcp.cdn.example.test", [server(1)]);
        ensure!(resolve(&c1, "+tcp tcp.cdn.example.test")? == [server(1)]);
        connects_at_once(host, &c1, server(1))?;
        resolver.set("a.large.cdn.example.test", (100..300).map(server));
        ensure!(resolve(&c1, "+noedns a.large.cdn.example.test")?.len() == 200);
        connects_at_once(host, &c1, server(299))?;

        other_names_are_shown(host, &resolver, &c1)?;
        let other = NameServer::start(&outside.ns, "203.0.113.9")?;
        other.set("api.example.test", [server(3)]);
        allow("other-dns", "203.0.113.9")?;
        ensure!(resolve(&c1, "@203.0.113.9 api.example.test")? == [server(3)]);
        is_silent(&c1.ns, (server(3), PORT).into())?;

        a_name_rotates(host, &resolver, &c1)?;
        agent.kill();
        Told::connect(&c1.ns, (server(0), PORT))?;
        let agent = lab.start_agent(1, &args)?;
        lab.verify_clean(SOON)?;
        connects_at_once(host, &c1, server(0))?;
        is_silent(&c2.ns, (server(0), PORT).into())?;
        host.overlay("policy rm api")?;
        is_silent(&c1.ns, (server(0), PORT).into())?;

        let resolv_conf = format!("/etc/netns/{}/resolv.conf", c2.ns.name());
        let ours = std::fs::read(&resolv_conf)?;
        std::fs::write(&resolv_conf, "nameserver 203.0.113.9\n")?;
        let found = host.overlay_any("verify")?.stdout;
        std::fs::write(&resolv_conf, ours)?;
        ensure!(
            found.contains("it sends DNS queries to 203.0.113.9: make 10.0.0.1 the first"),
            "{found}"
        );
        host.overlay("policy rm cdn dns dns-tcp other-dns")?;
        allow("try", "10.0.0.1 --audit")?;
        Told::connect(&c2.ns, (server(9), PORT))?;
        let suggested = host.overlay_any("policy suggest net")?;
        ensure!(
            suggested.status.code() == Some(1)
                && suggested
                    .stderr
                    .contains("missed DNS lookups of container:c2"),
            "{suggested:?}"
        );
        Ok(vec![agent])
    });
}

#[test]
fn a_new_wildcard_allows_what_was_resolved_before_a_restart() {
    test(BIN, LabSpec::default(), |lab| {
        let (host, outside) = (lab.host(1), Outside::connect(lab)?);
        Teller::serve(&outside.ns, PORT, "outside")?;
        let resolver = NameServer::start(&host.ns, "127.0.0.1")?;
        resolver.set("api.example.test", [outside.ip]);
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, "nameserver 127.0.0.1\n")?;
        let args = format!("--resolv-conf {}", file.path().display());
        let agent = lab.start_agent(1, &format!("{args} --on-exit keep"))?;
        host.overlay("network create net")?;
        let c1 = Container::attach(host, lab.c(1), "c1", "--network net --resolv-conf")?;
        let c2 = Container::attach(host, lab.c(2), "c2", "--network net --resolv-conf")?;
        ensure!(resolve(&c1, "api.example.test")? == [outside.ip]);
        agent.stop()?;
        let agent = lab.start_agent(1, &args)?;
        host.overlay("policy add all --network net --egress --to dns:*.example.test")?;
        connects_at_once(host, &c1, outside.ip)?;
        is_silent(&c2.ns, (outside.ip, PORT).into())?;
        host.overlay("policy rm all")?;
        Ok(agent)
    });
}

/// One address is what the container has resolved, and the other is what the name has now.
fn a_new_policy_keeps_connections(
    host: &Host,
    resolver: &NameServer,
    from: &Container,
) -> Result<()> {
    resolver.set("pool.example.test", [server(5)]);
    ensure!(resolve(from, "pool.example.test")? == [server(5)]);
    resolver.set("pool.example.test", [server(6)]);
    let mut pool = [
        Told::connect(&from.ns, (server(5), PORT))?,
        Told::connect(&from.ns, (server(6), PORT))?,
    ];
    host.overlay("policy add pool --network net --egress --to dns:pool.example.test")?;
    for connection in &mut pool {
        connection.echo(1000)?;
    }
    ensure!(host.drops("policy")? == 0);
    host.overlay("policy rm pool").map(drop)
}

/// A wildcard doesn't match its own domain.
fn other_names_are_shown(host: &Host, resolver: &NameServer, from: &Container) -> Result<()> {
    resolver.set("cdn.example.test", [server(2)]);
    ensure!(resolve(from, "cdn.example.test")? == [server(2)]);
    let flow = host.first_monitored("--reason policy", || {
        drop(is_silent(&from.ns, (server(2), PORT).into()))
    })?;
    ensure!(flow["domain"] == "cdn.example.test", "{flow}");
    let trace = host
        .overlay_any(&format!("trace c1 {} --proto tcp --port {PORT}", server(2)))?
        .stdout;
    ensure!(
        trace.contains("from cdn.example.test") && trace.contains("dropped: policy"),
        "{trace}"
    );
    Ok(())
}

/// Of the first response, only the address with an open connection stays.
fn a_name_rotates(host: &Host, resolver: &NameServer, from: &Container) -> Result<()> {
    const NAME: &str = "rotating.cdn.example.test";
    const COUNT: u32 = 250;
    let mut open = None;
    for first in (1000..4000).step_by(COUNT as usize) {
        resolver.set(NAME, (first..first + COUNT).map(server));
        ensure!(resolve(from, &format!("+tcp {NAME}"))?.len() == COUNT as usize);
        drop(connects_at_once(host, from, server(first + 1))?);
        if open.is_none() {
            open = Some(Told::connect(&from.ns, (server(first), PORT))?);
        }
    }
    wait_until("the oldest address is removed", SOON, || {
        is_silent(&from.ns, (server(1001), PORT).into()).is_ok()
    })?;
    open.context("no connection")?.echo(100_000)?;
    connects_at_once(host, from, server(1)).map(drop)
}
