//! Direct and translated connections whose source ports would be the same at their task.
//!
//! ```text
//!   c2 ── host2 ─ router ─ host1 ── c1 (the task), c3
//! ```

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{LabSpec, Ns, test};

use super::{BIN, SOON, attach, reaches, service, task};

const PORT: u16 = 5432;
const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";

struct Server {
    tcp: TcpListener,
    udp: UdpSocket,
}

/// A TCP connection and a UDP flow from one port.
struct Pair {
    client: TcpStream,
    accepted: TcpStream,
    udp: UdpSocket,
    /// Where the server sees `udp`.
    seen: SocketAddr,
}

impl Server {
    fn connect(&self, from: &Ns, port: u16, to: IpAddr) -> Result<Pair> {
        let to = SocketAddr::new(to, PORT);
        let (client, udp) = from.within(|| {
            let usual = std::fs::read_to_string(PORT_RANGE)?;
            std::fs::write(PORT_RANGE, format!("{port} {port}"))?;
            let client = TcpStream::connect_timeout(&to, SOON)?;
            std::fs::write(PORT_RANGE, usual)?;
            let udp = UdpSocket::bind(client.local_addr()?)?;
            Ok((client, udp))
        })?;
        let (accepted, _) = self.tcp.accept()?;
        client.set_read_timeout(Some(SOON))?;
        accepted.set_read_timeout(Some(SOON))?;
        udp.set_read_timeout(Some(SOON))?;
        udp.send_to(b"?", to)?;
        let (_, seen) = self.udp.recv_from(&mut [0])?;
        Ok(Pair {
            client,
            accepted,
            udp,
            seen,
        })
    }

    /// Sends `tag` to the client and back. The server begins, so the client can't repair anything.
    fn exchange(&self, pair: &mut Pair, tag: u8) -> Result<()> {
        let (to, mut got) = (pair.client.peer_addr()?, [0]);
        pair.accepted.write_all(&[tag])?;
        pair.client.read_exact(&mut got).context("TCP reply")?;
        pair.client.write_all(&got)?;
        pair.accepted.read_exact(&mut got).context("TCP request")?;
        ensure!(got == [tag]);
        self.udp.send_to(&[tag], pair.seen)?;
        ensure!(pair.udp.recv_from(&mut got).context("UDP reply")? == (1, to) && got == [tag]);
        pair.udp.send_to(&got, to)?;
        ensure!(self.udp.recv_from(&mut got).context("UDP request")? == (1, pair.seen));
        Ok(())
    }
}

#[test]
fn the_later_connection_gives_way() {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let (mut cluster, vips) = service(lab, "--on-exit keep", "--ipv6")?;
        // The task's replies only pass if its policies have seen the ports that it replies to.
        lab.host(1).overlay(
            "policy add mute --network uber-net --egress --from service:web --proto tcp --port 9",
        )?;
        let task = task(lab, 1, 1)?;
        let server = task.ns.within(|| {
            let any = (Ipv6Addr::UNSPECIFIED, PORT);
            let (tcp, udp) = (TcpListener::bind(any)?, UdpSocket::bind(any)?);
            udp.set_read_timeout(Some(SOON))?;
            Ok(Server { tcp, udp })
        })?;
        let mut pairs = Vec::new();
        for (host, number) in [(2, 2), (1, 3)] {
            let client = attach(lab, host, number, "--network uber-net")?;
            // These are older than the client's first use of the VIP.
            for direct in &task.ips[..vips.len()] {
                reaches(&client.ns, *direct, &[&task])?;
                pairs.push(server.connect(&client.ns, 20_001, *direct)?);
            }
            for (vip, direct) in vips.iter().zip(&task.ips) {
                reaches(&client.ns, *vip, &[&task])?;
                for (port, to) in [(20_000, vip), (20_002, vip), (20_003, direct)] {
                    pairs.push(server.connect(&client.ns, port, *to)?);
                }
            }
        }
        cluster.restart_with(2, "")?;
        for (tag, pair) in (0..).zip(&mut pairs) {
            let exchanged = server.exchange(pair, tag);
            exchanged.with_context(|| format!("{:?}, seen as {}", pair.client, pair.seen))?;
        }
        lab.verify_clean(SOON)
    });
}
