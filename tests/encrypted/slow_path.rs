//! Super-packets that the receiving host's agent must deliver once they are decrypted: the BPF maps
//! lack their destination, or they are for everybody.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use overlay_lab::{hex, test};

use super::{BIN, Secret, at, spec};

/// Length of a datagram.
const LEN: usize = 1200;
/// Datagrams in a super-packet.
const COUNT: usize = 40;

#[test]
fn xdp() {
    decrypted_super_packets_arrive_whole("xdp");
}

#[test]
fn tcx() {
    decrypted_super_packets_arrive_whole("tcx");
}

fn decrypted_super_packets_arrive_whole(datapath: &str) {
    test(BIN, spec(), |lab| {
        let secret = Secret::start(lab, datapath)?;
        let (c1, c2) = (secret.c(1), secret.c(2));
        // The workers merge packets that can't be fragmented on their way, as those of IPv6.
        let one = *c2.ips.iter().find(|ip| ip.is_ipv6()).context("no IPv6")?;
        let everybody: IpAddr = "ff02::1".parse()?;
        let any = Ipv6Addr::UNSPECIFIED;
        let inbox = c2.ns.within(|| Ok(UdpSocket::bind(at(any, 7003))?))?;
        inbox.set_read_timeout(Some(Duration::from_secs(30)))?;
        let outbox = c1.ns.within(|| Ok(UdpSocket::bind(at(any, 0))?))?;
        setsockopt(&outbox, sockopt::UdpGsoSegment, &(LEN as i32))?;
        let all: Vec<u8> = (0..LEN * COUNT).map(|at| (at / 7) as u8).collect();
        let host = lab.host(2);
        let key = format!(
            "{} {} 00 00",
            hex(secret.vni.to_ne_bytes()),
            c2.mac.replace(':', " ")
        );
        for to in [one, everybody] {
            for round in 0..5 {
                if to == one {
                    // The agent puts it back as soon as it has delivered the first packet.
                    host.bpf_map("delete", "OVL_FDB", &format!("key hex {key}"))?;
                    host.cpus_forget()?;
                }
                let before = (secret.counted(2, "punted")?, secret.counted(2, "opened")?);
                outbox.send_to(&all, at(to, 7003))?;
                let mut buffer = [0; 2 * LEN];
                let mut order = Vec::new();
                for number in 0..COUNT {
                    let (got, _) = inbox
                        .recv_from(&mut buffer)
                        .with_context(|| format!("{to}, round {round}: datagram {number}"))?;
                    let position = all.chunks(LEN).position(|sent| *sent == buffer[..got]);
                    order.push(position.with_context(|| format!("datagram {number} is damaged"))?);
                }
                // Once the entry is back, the programs deliver the rest, while the agent may still have
                // earlier datagrams. Each of the two keeps the order.
                let mut by_agent = if to == one { 1..=COUNT } else { COUNT..=COUNT };
                let is_in_order = by_agent.any(|count| {
                    let (slow, fast): (Vec<usize>, Vec<_>) =
                        order.iter().partition(|at| **at < count);
                    slow.into_iter().chain(fast).eq(0..COUNT)
                });
                ensure!(is_in_order, "{to}: the datagrams came as {order:?}");
                let after = (secret.counted(2, "punted")?, secret.counted(2, "opened")?);
                ensure!(after.0 > before.0, "{to}: the agent didn't get it");
                // Some of them were one frame, or this would test nothing.
                ensure!(
                    after.1 - before.1 < COUNT as u64 || to == everybody,
                    "{to}: no super-packet"
                );
            }
        }
        Ok(secret.agents)
    });
}
