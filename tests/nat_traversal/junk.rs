//! What a relay's ports get from the internet.

use std::fs;
use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Cluster, Container, Lab, all_reach_each_other};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::SOON;

const DATAGRAMS: usize = 50_000;
/// Several times what a relay keeps open for strangers.
const CONNECTIONS: usize = 500;
/// The most that the relay may grow, in kB. The junk is 30 MB.
const MAX_GROWTH: u64 = 16_000;
/// A path's header for handshakes, and the beginning of a QUIC Initial packet.
const HANDSHAKE: [u8; 22] = [
    4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xc0, 0, 0, 0, 1, 8,
];

/// Junk takes little memory, gets less than it has sent, and makes no member look dead.
pub fn is_harmless(lab: &Lab, cluster: &Cluster<'_>, containers: &[Container]) -> Result<()> {
    let (relay, pid) = (lab.host(1), cluster.pid(1).context("no agent")?);
    let deaths = || {
        lab.hosts()
            .iter()
            .map(|host| host.log().matches("host down").count())
            .sum()
    };
    let before: (u64, usize) = (resident(pid)?, deaths());
    let _connections = lab.router().within(|| {
        let mut rng = StdRng::seed_from_u64(1);
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_nonblocking(true)?;
        let (mut sent, mut answered) = (0, 0);
        for number in 0..DATAGRAMS {
            let junk = junk(&mut rng);
            sent += socket.send_to(&junk, (relay.ip, 4501)).unwrap_or(0);
            answered += socket.recv(&mut [0; 2000]).unwrap_or(0);
            if number % 100 == 0 {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        ensure!(answered < sent / 4, "{answered} bytes for {sent}");
        let connect = |number: usize| {
            let mut stream = TcpStream::connect((relay.ip, 443))?;
            // Half of them begin a long TLS record, and then stall.
            let stall = vec![22, 3, 1, 0x3f, 0xff, 1];
            let _ = stream.write_all(&if number.is_multiple_of(2) {
                stall
            } else {
                junk(&mut rng)
            });
            Ok(stream)
        };
        (0..CONNECTIONS).map(connect).collect::<Result<Vec<_>>>()
    })?;
    all_reach_each_other(containers, SOON)?;
    let growth = resident(pid)?.saturating_sub(before.0);
    ensure!(growth < MAX_GROWTH, "the relay has grown by {growth} kB");
    let kept = relay.ns.run("ss -Htnp state established sport = :443")?;
    let kept = kept.matches("overlay-dp").count();
    ensure!(kept < CONNECTIONS / 2, "{kept} connections are open");
    ensure!(deaths() == before.1, "a host looked dead");
    let status = relay.overlay_json("cluster status")?;
    let drops = status["nat_traversal"]["drops"]
        .as_object()
        .context("no drops")?;
    let counted: u64 = drops.values().filter_map(|count| count.as_u64()).sum();
    ensure!(counted > 1000, "the junk has not arrived: {drops:?}");
    Ok(())
}

/// Random bytes, most with a header that gets them past the first check.
fn junk(rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = vec![0; rng.random_range(HANDSHAKE.len()..1300)];
    rng.fill(&mut bytes[..]);
    match rng.random_range(0..5) {
        0 => bytes[..HANDSHAKE.len()].copy_from_slice(&HANDSHAKE),
        1 => bytes[..16].copy_from_slice(&HANDSHAKE[..16]),
        2 | 3 => bytes[..2].copy_from_slice(&[rng.random_range(5..=6), rng.random_range(0..5)]),
        _ => {}
    }
    bytes
}

/// A process's anonymous memory, in kB.
fn resident(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
    Ok(words.nth(1).context("no RssAnon")?.parse()?)
}
