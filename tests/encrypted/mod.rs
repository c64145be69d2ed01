//! A network that is encrypted between hosts, with XDP and with tcx.
//!
//! ```text
//!   c1 ─┐
//!       host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2
//!   c3 ─┘                             │
//!                                     └─ tcpdump
//!            secret 10.0.0.0/24, fd…/64: c1 .2, c2 .3, c3 .4; encrypted, MTU 1408
//! ```

mod agreement;
mod blocked;
mod encap;
mod hostile;
mod keys;
mod linux;
mod linux_frames;
mod slow_path;
mod switch;
mod versions;
mod wire;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use overlay_lab::{
    AgentProc, Container, Host, Lab, LabSpec, Load, Wire, check_broadcast, check_mtu,
    checksum_errors, iperf3, ping, test, wait_until,
};

use wire::Tap;

use crate::BIN;

/// What 1500 bytes leave for a container's packet, after IPv4 (20), UDP (8), ESP header and IV
/// (16), UDP (8), VXLAN (8), Ethernet (14), ESP trailer (2) and ICV (16).
const MTU: u16 = 1408;
/// Part of the containers' traffic, which must never appear between the hosts.
const MARKER: &[u8] = b"-- this line is for the other container alone --";

/// Two hosts with agents, and containers on `secret`.
struct Secret<'a> {
    lab: &'a Lab,
    agents: Vec<AgentProc>,
    containers: Vec<Container>,
    vni: u32,
}

impl<'a> Secret<'a> {
    /// Other options of `attach` may follow `datapath`.
    fn start(lab: &'a Lab, datapath: &str) -> Result<Secret<'a>> {
        let args = format!("--datapath {datapath}");
        let first = lab.start_agent(1, &args)?;
        let join = overlay_lab::join_args(lab.host(1), false)?;
        let second = lab.start_agent(2, &format!("{args} {join}"))?;
        let made = lab
            .host(1)
            .overlay_json("network create secret --encrypted --ipv6")?;
        ensure!(made["encrypted"] == true, "{made}");
        let vni = u32::try_from(made["vni"].as_u64().context("no VNI")?)?;
        let mut containers = Vec::new();
        for (index, ns) in lab.containers().iter().enumerate() {
            let (host, name) = (lab.host(index % 2 + 1), format!("test.{}", index + 1));
            let added = Container::attach(host, ns, &name, "--network secret")?;
            containers.push(added);
        }
        let secret = Secret {
            lab,
            agents: vec![first, second],
            containers,
            vni,
        };
        overlay_lab::all_reach_each_other(&secret.containers, Duration::from_secs(15))?;
        Ok(secret)
    }

    fn c(&self, number: usize) -> &Container {
        &self.containers[number - 1]
    }

    /// How often host `number` has counted a drop reason or another event.
    fn counted(&self, number: usize, what: &str) -> Result<u64> {
        counted(self.lab.host(number), what)
    }

    /// Whether all that was sealed could be opened.
    fn refused_nothing(&self) -> Result<()> {
        for number in [1, 2] {
            for reason in ["bad-icv", "replay", "malformed-esp", "clear-for-encrypted"] {
                let count = self.counted(number, reason)?;
                ensure!(count == 0, "{count} {reason} on host{number}");
            }
        }
        Ok(())
    }
}

fn counted(host: &Host, what: &str) -> Result<u64> {
    let status = host.overlay_json("status")?;
    let count = status["drops"][what].as_u64();
    count
        .or_else(|| status["stats"][what].as_u64())
        .with_context(|| format!("no {what} in {status}"))
}

fn spec() -> LabSpec {
    LabSpec {
        containers: 3,
        ..LabSpec::default()
    }
}

#[test]
fn xdp() {
    carries_everything("xdp");
}

#[test]
fn tcx() {
    carries_everything("tcx");
}

fn carries_everything(datapath: &str) {
    test(BIN, spec(), |lab| {
        let secret = Secret::start(lab, &format!("{datapath} --encrypt-networks"))?;
        let (c1, c2, c3) = (secret.c(1), secret.c(2), secret.c(3));
        let made = lab.host(2).overlay_json("network create another")?;
        ensure!(made["encrypted"] == true, "{made}");
        let tap = Tap::start(lab)?;
        for (from, to) in [(c1, c2), (c2, c1), (c1, c3)] {
            for ip in &to.ips {
                let stats = ping(&from.ns, *ip, 20, 56, false)?;
                ensure!(
                    stats.lost() == 0 && stats.duplicates == 0,
                    "{}",
                    stats.output
                );
            }
            check_mtu(from, to, MTU)?;
            arp_and_broadcast(from, to)?;
            datagrams(from, to)?;
            datagrams_at_once(from, to)?;
            stream(from, to)?;
        }
        let seen = tap.stop()?;
        seen.check(secret.vni)?;
        // 4 MiB were sent in each direction.
        ensure!(seen.esp > 8 << 20, "only {} bytes of ESP", seen.esp);
        for (from, to) in [(c1, c2), (c2, c1)] {
            let tcp = iperf3(&from.ns, &to.ns, to.ip, Load::Tcp, 1)?;
            eprintln!("{datapath}: {tcp:?}");
            ensure!(tcp.has_flowed(), "{tcp:?}");
            // A worker that waits for a CPU drops nothing at this rate.
            let rate = Load::Udp {
                mbit: 2,
                payload: 1300,
            };
            let udp = iperf3(&from.ns, &to.ns, to.ip, rate, 1)?;
            ensure!(
                udp.datagrams > 0 && udp.uncounted == 0 && udp.lost * 100 <= udp.datagrams,
                "{udp:?}"
            );
            let rate = Load::Udp {
                mbit: 20,
                payload: 1300,
            };
            let udp = iperf3(&from.ns, &to.ns, to.ip, rate, 1)?;
            ensure!(
                udp.datagrams > 0 && udp.lost * 100 <= udp.datagrams,
                "{udp:?}"
            );
        }
        for container in &secret.containers {
            let errors = checksum_errors(&container.ns)?;
            ensure!(errors.is_empty(), "{}: {errors:?}", container.name);
        }
        trace_says_where_it_goes(&secret)?;
        secret.refused_nothing()?;
        Ok(secret.agents)
    });
}

/// Where UDP is forwarded, as on VPN gateways, administrators have the kernel join it.
#[test]
fn datagrams_that_the_kernel_has_joined_are_opened() {
    test(BIN, spec(), |lab| {
        lab.set_wire(Wire::MtuGro)?;
        for host in lab.hosts() {
            host.ns.run("ethtool -K eth0 rx-udp-gro-forwarding on")?;
        }
        let secret = Secret::start(lab, "tcx")?;
        for (from, to) in [(1, 2), (2, 1)] {
            let before = secret.counted(to, "to-open")?;
            let (from, at) = (secret.c(from), secret.c(to));
            stream(from, at)?;
            datagrams(from, at)?;
            datagrams_at_once(from, at)?;
            let came = secret.counted(to, "to-open")? - before;
            // 4 MiB are more than 3000 packets.
            ensure!(came < 3000, "{came} datagrams came one by one");
        }
        secret.refused_nothing()?;
        Ok(secret.agents)
    });
}

fn arp_and_broadcast(from: &Container, to: &Container) -> Result<()> {
    from.ns
        .run(&format!("/usr/bin/arping -c 2 -w 5 -I eth0 {}", to.ip))?;
    check_broadcast(from, to)
}

/// Sends datagrams of all kinds of lengths, which contain the marker.
fn datagrams(from: &Container, to: &Container) -> Result<()> {
    let inbox = to.ns.within(|| Ok(UdpSocket::bind((to.ip, 7000))?))?;
    inbox.set_read_timeout(Some(Duration::from_secs(30)))?;
    let outbox = from.ns.within(|| Ok(UdpSocket::bind((from.ip, 0))?))?;
    let mut buffer = vec![0; 65_536];
    for len in (0..64).chain([500, 1379, 1380, 1381, 4000, 20_000]) {
        let mut message = MARKER.repeat(len / MARKER.len() + 1);
        message.truncate(len);
        outbox.send_to(&message, (to.ip, 7000))?;
        let (got, _) = inbox
            .recv_from(&mut buffer)
            .with_context(|| format!("{len} bytes"))?;
        ensure!(buffer[..got] == message, "{len} bytes are others now");
    }
    Ok(())
}

/// Sends a UDP super-packet, as QUIC servers do: many datagrams with one call.
pub fn datagrams_at_once(from: &Container, to: &Container) -> Result<()> {
    const LEN: usize = 1200;
    let inbox = to.ns.within(|| Ok(UdpSocket::bind((to.ip, 7002))?))?;
    inbox.set_read_timeout(Some(Duration::from_secs(30)))?;
    let outbox = from.ns.within(|| Ok(UdpSocket::bind((from.ip, 0))?))?;
    setsockopt(&outbox, sockopt::UdpGsoSegment, &(LEN as i32))?;
    let all: Vec<u8> = (0..LEN * 9 + 100).map(|at| (at / 7) as u8).collect();
    outbox.send_to(&all, (to.ip, 7002))?;
    let mut buffer = vec![0; 65_536];
    for (number, datagram) in all.chunks(LEN).enumerate() {
        let (got, _) = inbox
            .recv_from(&mut buffer)
            .with_context(|| format!("datagram {number}"))?;
        ensure!(buffer[..got] == *datagram, "datagram {number} is another");
    }
    Ok(())
}

/// Sends several megabytes, and compares them.
fn stream(from: &Container, to: &Container) -> Result<()> {
    const CHUNK: usize = 64 << 10;
    let chunk = |n: usize| -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..CHUNK)
            .map(|at| (at * 31 + n * 7 + (at >> 8)) as u8)
            .collect();
        bytes[..MARKER.len()].copy_from_slice(MARKER);
        bytes
    };
    let listener = to.ns.within(|| Ok(TcpListener::bind((to.ip, 7001))?))?;
    let mut out = from.ns.within(|| Ok(TcpStream::connect((to.ip, 7001))?))?;
    let (mut inward, _) = listener.accept()?;
    inward.set_read_timeout(Some(Duration::from_secs(30)))?;
    std::thread::scope(|scope| {
        let sender = scope.spawn(move || -> Result<()> {
            for n in 0..64 {
                out.write_all(&chunk(n))?;
            }
            Ok(())
        });
        let mut buffer = vec![0; CHUNK];
        for n in 0..64 {
            inward
                .read_exact(&mut buffer)
                .with_context(|| format!("chunk {n}"))?;
            ensure!(buffer == chunk(n), "chunk {n} is another now");
        }
        sender
            .join()
            .map_err(|_| anyhow::anyhow!("the sender panicked"))?
    })
}

fn trace_says_where_it_goes(secret: &Secret<'_>) -> Result<()> {
    let line = format!("trace test.1 {}", secret.c(2).ip);
    let text = wait_traced(secret.lab.host(1), &line)?;
    for part in ["sealed as ESP with SPI 0x", "decrypted by a crypt worker"] {
        ensure!(text.contains(part), "no '{part}' in:\n{text}");
    }
    Ok(())
}

/// Waits until a trace has checked every step, which takes a confirmed probe. Returns its output.
fn wait_traced(host: &Host, line: &str) -> Result<String> {
    let mut text = String::new();
    wait_until("the traced packet arrives", Duration::from_secs(30), || {
        text = host.overlay(line).unwrap_or_else(|it| format!("{it:#}"));
        text.contains("It arrives")
    })
    .with_context(|| text.clone())?;
    Ok(text)
}

/// Waits until `from` reaches `to`.
fn wait_reaches(from: &Container, to: &Container) -> Result<()> {
    wait_until("traffic goes on", Duration::from_secs(30), || {
        from.reaches(to)
    })
}

/// An address with a port, as sockets take it.
fn at(ip: impl Into<IpAddr>, port: u16) -> (IpAddr, u16) {
    (ip.into(), port)
}
