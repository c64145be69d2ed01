//! Hosts that are far apart. Not every kernel has netem, so the router sends what it forwards on a
//! detour through a thread, which delays it.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::lab::Lab;
use crate::packet::PacketSocket;

/// The routing table of the detour, and the priority of the rules that lead there. Those of
/// partitions come first.
const DETOUR: u32 = 200;

/// Carries the packets between the hosts, until it is dropped.
#[must_use]
pub struct Distance {
    _running: Sender<()>,
}

impl Lab {
    /// Moves each host this far from each other one. `loss` percent of the packets get lost.
    ///
    /// # Errors
    /// Returns an error if the router refuses.
    pub fn move_apart(&self, round_trip: Duration, loss: u64) -> Result<Distance> {
        let router = self.router();
        // Without ARP, frames are addressed to `far0` itself, which so accepts them back.
        router.run("ip link add far0 arp off type veth peer name far1")?;
        router.run("ethtool -K far0 tx off")?;
        router.run("sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.far0.rp_filter=0")?;
        router.run("ip link set far0 up")?;
        router.run("ip link set far1 up")?;
        router.run(&format!("ip route add default dev far0 table {DETOUR}"))?;
        let socket = PacketSocket::open(router, "far1")?;
        for port in self.hosts().iter().map(|host| host.router_port()) {
            router.run(&format!("sysctl -qw net.ipv4.conf.{port}.rp_filter=0"))?;
            router.run(&format!(
                "ip rule add iif {port} priority {DETOUR} lookup {DETOUR}"
            ))?;
        }
        let (running, stop) = mpsc::channel();
        std::thread::spawn(move || carry(&socket, round_trip / 2, loss, &stop));
        Ok(Distance { _running: running })
    }
}

fn carry(socket: &PacketSocket, delay: Duration, loss: u64, stop: &Receiver<()>) -> io::Result<()> {
    let mut under_way: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let (dice, mut count) = (BuildHasherDefault::<DefaultHasher>::new(), 0_u64);
    while stop.try_recv() == Err(TryRecvError::Empty) {
        let next = under_way.front().map(|(arrival, _)| *arrival);
        if let Some(frame) = socket.receive(next.unwrap_or(Instant::now() + delay))? {
            count += 1;
            if dice.hash_one(count) % 100 >= loss {
                under_way.push_back((Instant::now() + delay, frame));
            }
        }
        while let Some((_, frame)) = under_way.pop_front_if(|(at, _)| *at <= Instant::now()) {
            socket.send(&frame)?;
        }
    }
    Ok(())
}
