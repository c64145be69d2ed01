//! Published ports whose containers are replaced, or are on several networks.
//!
//! ```text
//!   outside ── router ── host1:5514 ── log.1 10.0.0.50, then log.2 10.0.0.51
//!                        host1:8080 ── web: eth0 in uber-net, eth1 in front
//! ```

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, Host, Lab, Outside, Teller, Told, ask_udp, wait_until};

use crate::habits::SOON;

/// By itself, conntrack would send a client's packets to the first container for as long as they
/// keep coming.
pub fn follow_a_replaced_container(lab: &Lab, outside: &Outside) -> Result<()> {
    let host = lab.host(1);
    let start = |name: &str, ip: &str| {
        let ns = lab.add_container(name)?;
        let publish = "--publish 5514:514 --publish 5514:514/udp";
        let options = format!("--network uber-net --ip {ip} {publish}");
        let container = Container::attach(host, &ns, name, &options)?;
        Teller::serve(&ns, 514, name)?;
        Ok::<_, anyhow::Error>(container)
    };
    let published = SocketAddr::from((host.ip, 5514));
    let first = start("log.1", "10.0.0.50")?;
    // Like syslog, always send from the same port, whoever is listening.
    let sender = outside
        .ns
        .within(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    sender.connect(published)?;
    sender.set_read_timeout(Some(Duration::from_secs(1)))?;
    ensure!(ask(&sender)? == "log.1");
    let mut used_between = Told::connect(&outside.ns, published)?;
    let mut used_afterwards = Told::connect(&outside.ns, published)?;

    first.detach(host)?;
    wait_until("nobody gets the datagrams", SOON, || {
        ask(&sender).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    })?;
    is_reset(&mut used_between)?;

    start("log.2", "10.0.0.51")?;
    wait_until("the next container gets them", SOON, || {
        ask(&sender).is_ok_and(|name| name == "log.2")
    })?;
    is_reset(&mut used_afterwards)?;
    let told = Told::connect(&outside.ns, published)?;
    ensure!(told.server == "log.2", "{told:?}");
    Ok(())
}

/// Sends a datagram, and returns the name of the container that answers.
fn ask(sender: &UdpSocket) -> io::Result<String> {
    sender.send(b"?")?;
    let mut room = [0; 64];
    let len = sender.recv(&mut room)?;
    let text = String::from_utf8_lossy(&room[..len]);
    Ok(text.split(' ').next().unwrap_or_default().to_owned())
}

/// A client whose container is gone must get a reset. Without one, it waits for minutes before it
/// connects again.
fn is_reset(told: &mut Told) -> Result<()> {
    let error = told.echo(1).err().context("the connection goes on")?;
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref());
    let reset = causes.any(|cause: &io::Error| cause.kind() == ErrorKind::ConnectionReset);
    ensure!(reset, "not reset: {error:#}");
    Ok(())
}

/// The default route leads through one network, but answers must leave through the one that the
/// client came through. So must those to a client that came to another host.
pub fn answer_on_a_second_network(lab: &Lab, outside: &Outside) -> Result<()> {
    let host = lab.host(1);
    host.overlay("network create front")?;
    host.overlay("service create site --network front --publish 8081:80 --publish 8081:80/udp")?;
    let ns = lab.add_container("web")?;
    let first = Container::attach(host, &ns, "web", "--network uber-net")?;
    let options =
        "--network front --ifname eth1 --service site --publish 8080:80 --publish 8080:80/udp";
    let second = Container::attach(host, &ns, "web", options)?;
    Teller::serve(&ns, 80, "web")?;
    let answers = |host: &Host, port: u16| {
        let to = SocketAddr::from((host.ip, port));
        let mut told = Told::connect(&outside.ns, to)?;
        ensure!(
            told.server == "web" && told.client == outside.ip,
            "{told:?}"
        );
        told.echo(1 << 16)?;
        // The server is bound to any address.
        let (server, client) = ask_udp(&outside.ns, to)?;
        ensure!(server == "web" && client == outside.ip, "{server} {client}");
        Ok(())
    };
    answers(host, 8080)?;
    wait_until("the other host forwards, too", SOON, || {
        answers(lab.host(2), 8081).is_ok()
    })?;
    // The default route led through this network.
    first.detach(host)?;
    answers(host, 8080)?;
    let told = Told::connect(&ns, SocketAddr::from((outside.ip, 7000)))?;
    ensure!(told.client == host.ip, "{told:?}");
    second.detach(host)?;
    host.overlay("service rm site").map(drop)
}
