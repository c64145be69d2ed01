//! Clients that use a service in unusual ways: they connect to its task directly from the same
//! port.
//!
//! ```text
//!   c1 ── host1 ── router ── host2 ── task of 'logs', port 80
//! ```

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, Lab, Ns, Teller, ask_udp, wait_until};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};

use crate::habits::SOON;

const PORT: u16 = 80;

/// Creates a service with one task. A client on another host uses the service and then the task
/// directly.
pub fn serve_unusual_clients(lab: &Lab, client: &Ns) -> Result<()> {
    let host = lab.host(1);
    let made = host.overlay_json("service create logs --network uber-net")?;
    let vip: IpAddr = made["vips"][0].as_str().context("no VIP")?.parse()?;
    let ns = lab.add_container("task")?;
    let options = "--network uber-net --service logs";
    let task = Container::attach(lab.host(2), &ns, "task", options)?;
    Teller::serve(&ns, PORT, "task")?;
    wait_until("the service answers", SOON, || {
        ask_udp(client, (vip, PORT)).is_ok()
    })?;
    keeps_connections_apart(client, vip, task.ip)
}

/// What a host remembers about a connection to the service must not change a later one to the task
/// itself.
fn keeps_connections_apart(client: &Ns, vip: IpAddr, task: IpAddr) -> Result<()> {
    let datagrams = client.within(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    datagrams.set_read_timeout(Some(Duration::from_secs(5)))?;
    for ip in [vip, task, vip] {
        let to = SocketAddr::from((ip, PORT));
        datagrams.send_to(b"?", to)?;
        let (_, from) = datagrams.recv_from(&mut [0; 64])?;
        ensure!(from == to, "{from} answers for {to}");
        client
            .within(|| connect_from_one_port(to))
            .with_context(|| format!("TCP to {to}"))?;
    }
    Ok(())
}

fn connect_from_one_port(to: SocketAddr) -> Result<()> {
    let socket: OwnedFd = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // Close with a reset. Otherwise, the port can't be used for the same address for a minute.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(SOON))?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(SOON))?;
    bind(&socket, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, 40000)))?;
    connect(&socket, &to)?;
    let told = std::io::Read::read(&mut TcpStream::from(socket), &mut [0; 64])?;
    ensure!(told > 0, "nothing is told");
    Ok(())
}
