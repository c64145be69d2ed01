//! Machines outside have addresses of a network: first behind the router, then in a LAN of the host.
//!
//! ```text
//!   a 10.0.0.2 ── host1 eth0 ── router ── outside, also 10.0.0.2
//!                 host1 lan0 10.0.0.100 ── lan 10.0.0.2
//! ```

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use etherparse::{Ipv4Header, SlicedPacket, TransportSlice};
use overlay_lab::{
    Container, Lab, LabSpec, Ns, PacketSocket, Teller, Told, ask_udp, test, wait_until,
};

use crate::egress::site::{HOST, INSIDE, PORT, Site, is_closed};
use crate::egress::{BIN, SOON};

/// The aliases of [`INSIDE`].
const ALIASES: [&str; 2] = ["0.0.0.2", "400:5::2"];
/// The host's addresses in the LAN, with their prefix lengths.
const IN_LAN: [(&str, u8); 2] = [("10.0.0.100", 24), ("fd00:5::100", 64)];

#[test]
fn machines_outside_have_a_containers_address() {
    test(BIN, LabSpec::default(), |lab| {
        let site = Site::start(lab, |_| Ok(()))?;
        behind_the_router(lab, &site)?;
        in_a_lan(lab, &site)?;
        Ok(site.agent)
    });
}

fn at(ip: &str, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(ip.parse()?, port))
}

fn appears_as_alias(client: &Ns, host: &str, family: usize) -> Result<()> {
    let mut told = Told::connect(client, at(host, 8080)?)?;
    ensure!(
        told.client == ALIASES[family].parse::<IpAddr>()?,
        "{told:?}"
    );
    told.echo(300_000)
}

fn behind_the_router(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let outside = &site.outside;
    let ends = [
        (outside.ip, "203.0.113.1"),
        (outside.ip6, "2001:db8:0:9::1"),
    ];
    for (family, (ip, router)) in ends.into_iter().enumerate() {
        let (same, host) = (INSIDE[family], HOST[family]);
        outside
            .ns
            .run(&format!("ip addr add {same} dev eth0 nodad"))?;
        outside
            .ns
            .run(&format!("ip route add {host} via {router} src {same}"))?;
        lab.router().run(&format!("ip route add {same} via {ip}"))?;
        appears_as_alias(&outside.ns, host, family)?;
        outside.ns.run(&format!("ip addr del {same} dev eth0"))?;
    }
    Ok(())
}

fn in_a_lan(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let (host, container, lan) = (&site.host.ns, lab.c(1), lab.c(2));
    lan.add_veth("eth0", host, "lan0")?;
    lan.run("ip link set eth0 up")?;
    host.run("ip link set lan0 up")?;
    Teller::serve(lan, PORT, "lan")?;
    for ((ip, prefix), same) in IN_LAN.into_iter().zip(INSIDE) {
        lan.run(&format!("ip addr add {same}/{prefix} dev eth0 nodad"))?;
        host.run(&format!("ip addr add {ip}/{prefix} dev lan0 nodad"))?;
    }
    let list = || host.run("nft list ruleset");
    wait_until("the network has aliases", SOON, || {
        list().is_ok_and(|rules| rules.contains("alias-sent-ovr-4096-ipv6"))
    })?;
    site.carries_traffic("with the LAN")?;
    let wire = PacketSocket::open(container, "eth0")?;
    is_refused(container, (site.outside.ip, 9).into())?;
    quoted_checksum_is_valid(&wire)?;
    for family in [0, 1] {
        ensure!(Told::connect(host, at(INSIDE[family], PORT)?)?.server == "lan");
        appears_as_alias(lan, IN_LAN[family].0, family)?;
        // ICMP errors are translated in both directions.
        let outside = [site.outside.ip, site.outside.ip6][family];
        is_refused(container, (outside, 9).into())?;
        is_refused(host, at(ALIASES[family], 9)?)?;
    }
    is_closed(container, &ALIASES)?;
    reaches_another_network(lab, site)?;

    site.nft(lab, &format!("flush ruleset\n{}", list()?))?;
    host.run("ip link set ovr-4096 down")?;
    wait_until("the aliases are routed again", SOON, || {
        host.run("ip route get 400:5::2")
            .is_ok_and(|route| route.contains("ovr-4096"))
    })?;
    site.carries_traffic("after other programs' changes")?;
    let differences = site.host.differences()?;
    ensure!(
        matches!(&differences[..], [only] if only.contains("can't reach that LAN")),
        "{differences:?}"
    );

    host.run("ip link del lan0")?;
    lab.verify_clean(SOON)?;
    ensure!(
        host.run("ip route show table all 0.0.0.0/24")?
            .trim()
            .is_empty()
    );
    Told::connect(host, at(INSIDE[0], PORT)?)?;
    site.works("without the LAN")
}

/// Nothing is masqueraded on this path, so the replies only find their way back to an alias.
fn reaches_another_network(lab: &Lab, site: &Site<'_>) -> Result<()> {
    let server = lab.add_container("server")?;
    site.host
        .overlay("network create other --subnet 10.9.0.0/24")?;
    let added = Container::attach(
        site.host,
        &server,
        "server",
        "--network other --publish 8090:80",
    )?;
    Teller::serve(&server, 80, "server")?;
    let mut told = Told::connect(lab.c(1), at(HOST[0], 8090)?)?;
    ensure!(told.client.to_string() == ALIASES[0], "{told:?}");
    told.echo(300_000)?;
    added.detach(site.host).map(drop)
}

/// Linux doesn't check the header that an ICMP error quotes, but other systems' NATs do.
fn quoted_checksum_is_valid(wire: &PacketSocket) -> Result<()> {
    const QUOTE_OFFSET: usize = 14 + 20 + 8;
    let deadline = Instant::now() + SOON;
    while let Some(frame) = wire.receive(deadline)? {
        if let Some(TransportSlice::Icmpv4(_)) = SlicedPacket::from_ethernet(&frame)?.transport {
            let (quoted, _) = Ipv4Header::from_slice(&frame[QUOTE_OFFSET..])?;
            ensure!(
                quoted.header_checksum == quoted.calc_header_checksum(),
                "{quoted:?}"
            );
            return Ok(());
        }
    }
    bail!("no ICMP error has arrived")
}

fn is_refused(from: &Ns, to: SocketAddr) -> Result<()> {
    let result = ask_udp(from, to);
    let error = result
        .as_ref()
        .err()
        .and_then(|error| error.downcast_ref::<std::io::Error>());
    ensure!(
        error.is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused),
        "{result:?}"
    );
    Ok(())
}
