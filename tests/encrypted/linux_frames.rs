//! Linux's ESP and ours, frame by frame. This calls the crypt workers' functions to encrypt and
//! decrypt without an agent, so that it also runs on an emulated CPU.
//!
//! ```text
//!   host1: this test, on a packet socket ── router ── host3: 192.168.1.5 on lo, vxlan, xfrm
//! ```

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etherparse::{IcmpEchoHeader, Icmpv4Type, NetSlice, SlicedPacket, TransportSlice};
use overlay_common::wire::ip16;
use overlay_esp::frame::{Ports, open, seal};
use overlay_esp::sa::{Inbound, Outbound, Sas};
use overlay_esp::secret::Secret;
use overlay_frames::{Ends, ICMP, Ip, icmp4, vxlan_payload};
use overlay_lab::{Lab, LabSpec, Ns, PacketSocket, test};

use super::linux::{GIVEN, be_linux};
use super::{BIN, MTU, at};

const VNI: u32 = 4096;
const OURS: (&str, [u8; 6], [u8; 4]) = ("02:42:0a:00:00:02", [2, 0x42, 10, 0, 0, 2], [10, 0, 0, 2]);
const LINUX: (&str, [u8; 6], [u8; 4]) =
    ("02:42:0a:00:00:03", [2, 0x42, 10, 0, 0, 3], [10, 0, 0, 3]);
/// What Linux encrypts with.
const THEIRS: &str = "00c0ffee\
    f0e1d2c3b4a5968778695a4b3c2d1e0fffeeddccbbaa99887766554433221100\
    5a5b5c5d";
const PORTS: Ports = Ports {
    data: 4789,
    esp: 4500,
};

#[test]
#[ignore = "needs a kernel with ESP: `cargo xtask kernels` boots one"]
fn linux_opens_what_we_seal_and_we_what_it_seals() {
    let spec = LabSpec {
        hosts: 3,
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let _held = lab
            .host(1)
            .ns
            .within(|| Ok(UdpSocket::bind(at(lab.host(1).ip, PORTS.esp))?))?;
        let linux = (LINUX.0, IpAddr::from(LINUX.2));
        let _socket = be_linux(lab, VNI, linux, THEIRS)?;
        let ns = &lab.host(3).ns;
        ns.run(&format!(
            "ip neigh add {} lladdr {} dev vx0 nud permanent",
            Ipv4Addr::from(OURS.2),
            OURS.0
        ))?;
        let wire = Wire::open(lab)?;
        // Every length of padding, and the longest packet.
        let longest = MTU - 28;
        for len in (0..8).chain([100, longest - 1, longest]) {
            let payload: Vec<u8> = (0..len).map(|at| at as u8).collect();
            pinged(&wire, &payload).with_context(|| format!("ping of {len} bytes"))?;
        }
        let inbox = ns.within(|| Ok(UdpSocket::bind(at(Ipv4Addr::from(LINUX.2), 7000))?))?;
        inbox.set_read_timeout(Some(Duration::from_secs(30)))?;
        for len in [1, 500, usize::from(longest)] {
            datagrams(&wire, &inbox, &vec![len as u8; len])?;
        }
        nothing_was_refused(ns)
    });
}

/// The underlay as host1 sees it.
struct Wire {
    socket: PacketSocket,
    sas: Sas,
    /// The MACs in the frames' Ethernet header, and the addresses in the outer IP header.
    macs: [u8; 12],
    ends: ([u8; 4], [u8; 4]),
}

impl Wire {
    fn open(lab: &Lab) -> Result<Wire> {
        let (us, it) = (lab.host(1).ip, lab.host(2).ip);
        let [out, inward] = [GIVEN, THEIRS].map(secret);
        let mut sas = Sas::default();
        let vtep = ip16(IpAddr::V4(it));
        let outbound = Outbound::new(&out?).context("no outbound")?;
        let inbound = Inbound::new(&inward?, vtep).context("no inbound")?;
        sas.outbound.insert(vtep, Arc::new(outbound));
        sas.inbound.insert(inbound.spi(), Arc::new(inbound));
        let mut macs = [0; 12];
        macs[..6].copy_from_slice(&lab.router().mac("to-host1")?);
        macs[6..].copy_from_slice(&lab.host(1).ns.mac("eth0")?);
        Ok(Wire {
            socket: PacketSocket::open(&lab.host(1).ns, "eth0")?,
            sas,
            macs,
            ends: (us.octets(), it.octets()),
        })
    }

    /// Encrypts and sends a container's frame.
    fn send(&self, inner: &[u8]) -> Result<()> {
        let vteps = Ends::new(([0; 6], self.ends.0), ([0; 6], self.ends.1));
        let frame = vteps.udp_frame((50_000, PORTS.data), &vxlan_payload(VNI, inner));
        let mut out = vec![0; 2048];
        let len = seal(&self.sas, PORTS, &frame, &mut out);
        let len = len.map_err(|reason| anyhow::anyhow!("not sealed: {reason:?}"))?;
        out[..12].copy_from_slice(&self.macs);
        self.socket.send(&out[..len])?;
        Ok(())
    }

    /// Receives the next frame that Linux has encrypted for a container here and that contains
    /// `proto`.
    fn receive(&self, proto: u8) -> Result<Vec<u8>> {
        const INNER: usize = 14 + 20 + 8 + 8;
        let deadline = Instant::now() + Duration::from_secs(30);
        while let Some(frame) = self.socket.receive(deadline)? {
            // An IPv4 packet without options, from Linux to the ESP port.
            let is_esp = frame.get(26..30) == Some(&self.ends.1[..])
                && frame.get(36..38) == Some(&PORTS.esp.to_be_bytes()[..]);
            if !is_esp {
                continue;
            }
            let mut out = vec![0; 2048];
            let len = open(&self.sas, PORTS, &frame, &mut out);
            let len = len.map_err(|reason| anyhow::anyhow!("not opened: {reason:?}"))?;
            ensure!(out[42..50] == [8, 0, 0, 0, 0, 16, 0, 0], "no VXLAN header");
            let inner = &out[INNER..len];
            if inner.get(..6) == Some(&OURS.1[..]) && inner.get(23) == Some(&proto) {
                return Ok(inner.to_vec());
            }
        }
        bail!("Linux says nothing")
    }
}

fn to_linux() -> Ends {
    Ends::new((OURS.1, OURS.2), (LINUX.1, LINUX.2))
}

/// Pings Linux, and compares the reply byte by byte.
fn pinged(wire: &Wire, payload: &[u8]) -> Result<()> {
    let echo = IcmpEchoHeader {
        id: 7,
        seq: payload.len() as u16,
    };
    let request = icmp4(Icmpv4Type::EchoRequest(echo), payload);
    wire.send(&to_linux().frame(Ip::ATOMIC, ICMP, &request))?;
    let answer = wire.receive(1)?;
    let total = usize::from(u16::from_be_bytes([answer[16], answer[17]]));
    ensure!(answer[34] == 0, "no echo reply");
    ensure!(
        answer.get(42..14 + total) == Some(payload),
        "another payload"
    );
    Ok(())
}

/// Sends UDP datagrams in both directions.
fn datagrams(wire: &Wire, inbox: &UdpSocket, payload: &[u8]) -> Result<()> {
    wire.send(&to_linux().udp_frame((7001, 7000), payload))?;
    let mut got = [0; 2048];
    let (len, from) = inbox.recv_from(&mut got)?;
    ensure!(got[..len] == *payload, "another datagram");
    inbox.send_to(payload, from)?;
    let answer = wire.receive(17)?;
    let sliced = SlicedPacket::from_ethernet(&answer)?;
    let (Some(NetSlice::Ipv4(_)), Some(TransportSlice::Udp(udp))) =
        (&sliced.net, &sliced.transport)
    else {
        bail!("no datagram");
    };
    ensure!(udp.payload() == payload, "another answer");
    Ok(())
}

/// Checks that Linux has refused no packet.
pub fn nothing_was_refused(linux: &Ns) -> Result<()> {
    let errors = linux.run("cat /proc/self/net/xfrm_stat")?;
    for line in errors.lines() {
        ensure!(line.split_whitespace().last() == Some("0"), "{errors}");
    }
    let states = linux.run("ip -s xfrm state")?;
    eprintln!("{states}");
    ensure!(!states.contains(" 0(packets)"), "{states}");
    Ok(())
}

/// Parses the hexadecimal digits of an SPI, a key and a salt.
fn secret(digits: &str) -> Result<Secret> {
    Ok(serde_json::from_value(digits.into())?)
}
