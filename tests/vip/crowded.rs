//! Idle connections on a host whose conntrack fills up.
//!
//! ```text
//!   c1 (the task) ── host1 ─ router ─ host2 ── c2 (busy), c3 (gets a policy)
//! ```

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{LabSpec, test, wait_until};
use rustix::net::sockopt::set_socket_linger;

use super::{BIN, SOON, attach, reaches, service, task};

const PORT: u16 = 5432;
/// Drops a container's resets, so that its connections end without a packet.
const NO_RESETS: &str = "add table ip t; add chain ip t c { type filter hook output priority 0; }; \
                         add rule ip t c tcp flags & rst == rst drop";

#[test]
fn dead_connections_make_room_and_idle_ones_stay() {
    let spec = LabSpec {
        containers: 3,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let (_cluster, vips) = service(lab, "", "")?;
        let (vip, task) = (vips[0], task(lab, 1, 1)?);
        let busy = attach(lab, 2, 2, "--network uber-net")?;
        let older = attach(lab, 2, 3, "--network uber-net")?;
        reaches(&busy.ns, vip, &[&task])?;
        let any = Ipv4Addr::UNSPECIFIED;
        let listener = task.ns.within(|| Ok(TcpListener::bind((any, PORT))?))?;
        let connect = |to: IpAddr, limit| -> Result<[TcpStream; 2]> {
            let client = TcpStream::connect_timeout(&(to, PORT).into(), limit)?;
            Ok([client, listener.accept()?.0])
        };
        let conntrack = |field: &str| {
            let status = lab.host(2).overlay_json("status").ok()?;
            status["conntrack"][field].as_u64()
        };

        let idle = [
            busy.ns.within(|| connect(vip, SOON))?,
            older.ns.within(|| connect(task.ip, SOON))?,
            older.ns.within(|| connect(task.ip, SOON))?,
        ];
        idle[2][0].shutdown(Shutdown::Write)?;
        lab.host(2)
            .overlay("policy add web --network uber-net --to container:c3 --proto tcp --port 80")?;

        wait_until("only the idle connection is counted", SOON, || {
            conntrack("established") == Some(1)
        })?;
        for ns in [&busy.ns, &task.ns] {
            ensure!(ns.cmd("nft", [NO_RESETS]).status()?.success());
        }
        let quota = conntrack("quota").context("no quota")?;
        busy.ns.within(|| {
            // A port that is used again would replace its entry.
            for port in (10_000..).take(quota as usize - 1) {
                let range = "/proc/sys/net/ipv4/ip_local_port_range";
                std::fs::write(range, format!("{port} {port}"))?;
                for end in connect(vip, SOON)? {
                    set_socket_linger(&end, Some(Duration::ZERO))?;
                }
                std::fs::write(range, "32768 60999")?;
            }
            // Unanswered flows replace whatever else is in an LRU map.
            let socket = UdpSocket::bind((any, 0))?;
            for port in (10_000..).take(2 * quota as usize) {
                socket.send_to(b"?", (vip, port))?;
            }
            Ok(())
        })?;
        ensure!(conntrack("established") == Some(quota));

        let mut later = Vec::new();
        wait_until("new connections find room", 2 * SOON, || {
            let limit = Duration::from_millis(500);
            later.extend(busy.ns.within(|| connect(vip, limit)));
            later.len() == 3
        })?;
        for [mut client, mut server] in idle {
            server.write_all(b"x")?;
            client.set_read_timeout(Some(SOON))?;
            client
                .read_exact(&mut [0])
                .with_context(|| format!("{client:?}"))?;
        }
        lab.verify_clean(SOON)
    });
}
