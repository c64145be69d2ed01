//! UDP through a VIP: fragments, ICMP errors, and a task's address that goes to another service.
//!
//! ```text
//!   c1 ── host1 ── router ── host2 ── c2 (a task of 'web'), later c3 (one of 'logs')
//! ```

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::{Lab, LabSpec, Ns, Teller, Told, test, wait_until};

use crate::vip::{BIN, SOON, at, attach, reaches, service, task};

const ECHO: u16 = 7;
const CLOSED: u16 = 9;
const RETRY: Duration = Duration::from_millis(200);

#[test]
fn fragments_and_errors_pass_and_flows_end_with_their_task() {
    let spec = LabSpec {
        containers: 4,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let (cluster, vips) = service(lab, "", "--ipv6")?;
        let client = attach(lab, 1, 1, "--network uber-net")?;
        let old = task(lab, 2, 2)?;
        let server = bind(&old.ns, ECHO)?;
        for &vip in &vips {
            reaches(&client.ns, vip, &[&old])?;
            echoes_fragments(&client.ns, vip, &server)?;
            let socket = connect(&client.ns, vip, CLOSED)?;
            wait_until("the task refuses the datagram", SOON, || {
                let received = socket.send(b"?").and_then(|_| socket.recv(&mut [0; 8]));
                received.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
            })?;
        }
        narrow_the_path(lab)?;
        for &vip in &vips {
            // The client still has its interface's MTU, until an error about this connection comes.
            Told::connect(&client.ns, at(vip))?.echo(1 << 16)?;
            echoes_fragments(&client.ns, vip, &server)?;
        }

        let socket = connect(&client.ns, vips[0], 80)?;
        let answers = |name: &str| {
            let mut answer = [0; 64];
            let received = socket.send(b"?").and_then(|_| socket.recv(&mut answer));
            received.is_ok() && answer.starts_with(name.as_bytes())
        };
        wait_until("the old task answers", SOON, || answers("c2"))?;
        let new = task(lab, 2, 4)?;
        old.detach(lab.host(2))?;
        let options = format!("--network uber-net --service logs --ip {}", old.ip);
        let other = attach(lab, 2, 3, &options)?;
        Teller::serve(&other.ns, 80, "c3")?;
        reaches(&client.ns, other.ip, &[&other])?;
        reaches(&client.ns, vips[0], &[&new])?;
        wait_until("the new task answers", SOON, || answers("c4"))?;
        lab.verify_clean(SOON)?;
        drop(cluster);
        Ok(())
    });
}

/// A socket for both IP versions.
fn bind(ns: &Ns, port: u16) -> Result<UdpSocket> {
    let socket = ns.within(|| Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?))?;
    socket.set_read_timeout(Some(RETRY))?;
    Ok(socket)
}

/// Such a socket, which only receives what comes from this address and port.
fn connect(ns: &Ns, ip: IpAddr, port: u16) -> Result<UdpSocket> {
    let socket = bind(ns, 0)?;
    socket.connect((ip, port))?;
    Ok(socket)
}

fn echoes_fragments(client: &Ns, vip: IpAddr, server: &UdpSocket) -> Result<()> {
    let socket = connect(client, vip, ECHO)?;
    let sent: Vec<u8> = (0..=250).cycle().take(8000).collect();
    let echo = || {
        let mut buffer = [0; 9000];
        socket.send(&sent)?;
        let (len, from) = server.recv_from(&mut buffer)?;
        server.send_to(&buffer[..len], from)?;
        let len = socket.recv(&mut buffer)?;
        ensure!(buffer[..len] == sent);
        Ok(())
    };
    let what = format!("8000 bytes come back from {vip}");
    wait_until(&what, SOON, || echo().is_ok())
}

fn narrow_the_path(lab: &Lab) -> Result<()> {
    lab.router().run("ip link set to-host2 mtu 1400")?;
    wait_until("both hosts know the path's MTU", SOON, || {
        [1, 2].into_iter().all(|host| {
            let vteps = lab.host(host).overlay_json("vtep ls");
            vteps.is_ok_and(|vteps| vteps[0]["path_mtu"] == 1400)
        })
    })
}
