//! Containers inside a container, as on CI runners. Their MTU is larger than the network's, and
//! they don't know that.
//!
//! ```text
//!   inner ── MTU 1500 ── c1 (masquerades) ── MTU 1450 ── host1 ── MTU 1500 ── router ── outside
//! ```

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use etherparse::{SlicedPacket, TcpOptionElement, TransportSlice};
use overlay_lab::{Lab, Ns, Outside, PacketSocket, Told};

use crate::habits::SOON;

/// The network's MTU minus the IPv4 and TCP headers.
const MSS: u16 = 1450 - 40;

pub fn get_segments_that_fit(lab: &Lab, c1: &Ns, outside: &Outside) -> Result<()> {
    let inner = lab.add_container("inner")?;
    inner.add_veth("eth0", c1, "inner0")?;
    inner.run("ip addr add 172.20.0.2/24 dev eth0")?;
    inner.run("ip link set eth0 up")?;
    inner.run("ip route add default via 172.20.0.1")?;
    c1.run("ip addr add 172.20.0.1/24 dev inner0")?;
    c1.run("ip link set inner0 up")?;
    c1.run("sysctl -qw net.ipv4.ip_forward=1")?;
    c1.run("iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE")?;
    // Many servers are behind firewalls that drop ICMP, so path MTU discovery doesn't work for
    // them.
    outside
        .ns
        .run("iptables -A INPUT -p icmp --icmp-type fragmentation-needed -j DROP")?;

    let wire = PacketSocket::open(&outside.ns, "eth0")?;
    let mut told = Told::connect(&inner, SocketAddr::from((outside.ip, 7000)))?;
    let opening = wire.collect(1, SOON, |frame| asked_mss(frame).is_some())?;
    let asked = opening.first().and_then(|frame| asked_mss(frame));
    ensure!(asked == Some(MSS), "asks for segments of {asked:?} bytes");
    told.echo(1 << 20).context("a large transfer")
}

/// The MSS option of a SYN.
fn asked_mss(frame: &[u8]) -> Option<u16> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let Some(TransportSlice::Tcp(tcp)) = packet.transport else {
        return None;
    };
    let mut options = tcp.options_iterator().filter(|_| tcp.syn()).flatten();
    options.find_map(|option| match option {
        TcpOptionElement::MaximumSegmentSize(size) => Some(size),
        _ => None,
    })
}
