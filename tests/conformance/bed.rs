//! The test bed: the two VTEPs that are compared, and the wires on both sides of them.
//!
//! ```text
//!   c1 ─ host1: overlay-dp   eth0 ─┐ to-host1        frames are sent and seen here
//!                                  router ── (a simulated VTEP, the peer: 192.0.2.7)
//!   c2 ┄ host2: kernel vxlan eth0 ─┘ to-host2        and here
//! ```
//!
//! c2's eth0 is host2's vxlan device, whose socket stays in the namespace where the device was created.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_frames::{Ends, Ip, Mac};
use overlay_lab::{AgentProc, Container, Host, Lab, Ns, PacketSocket, parse_mac, wait_until};
use serde_json::Value;

use super::frames::{Marked, Outer, Sum};
use super::table::Family;

pub const PEER_MAC: &str = "02:42:0a:00:00:c8";
pub const PEER_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 200);
pub const KERNEL_MAC: &str = "02:42:0a:00:00:c9";
pub const KERNEL_IP: &str = "10.0.0.201";
/// UDP port of the kernel's device.
pub const VXLAN_PORT: u16 = 4789;

/// The agent on host1 with its network and container, and the kernel's VTEP.
pub struct Bed {
    pub agent: AgentProc,
    pub container: Container,
    pub vni: u32,
    pub family: Family,
    /// The namespace of the kernel's container.
    pub kernel: Ns,
}

impl Bed {
    pub fn build(lab: &Lab, datapath: &str, family: Family) -> Result<Bed> {
        let (hosts, router) = (lab.hosts(), lab.router());
        let mut args = format!("--datapath {datapath}");
        if family == Family::V6 {
            router.run("sysctl -qw net.ipv6.conf.all.forwarding=1")?;
            for (number, host) in (1..).zip(hosts) {
                let port = format!("to-{}", host.ns.label());
                let net = format!("2001:db8:{number}:");
                router.run(&format!("ip addr add {net}:1/64 dev {port} nodad"))?;
                let ns = &host.ns;
                ns.run(&format!("ip addr add {net}:5/64 dev eth0 nodad"))?;
                ns.run(&format!("ip -6 route add default via {net}:1"))?;
            }
            args += " --advertise-addr 2001:db8:1::5";
        }
        let peer = peer(family);
        router.run(&format!("ip route add blackhole {peer}"))?;
        let agent = lab.start_agent(1, &args)?;
        let host = lab.host(1);
        let network = host.overlay_json("network create uber-net")?;
        let vni = network["vni"].as_u64().context("no vni")?;
        let container = Container::add(lab, 1, lab.c(1), "test.1")?;
        host.overlay(&format!(
            "fdb add {PEER_MAC} --network uber-net --vtep {peer} --ip {PEER_IP}"
        ))?;
        let vni = u32::try_from(vni)?;
        let kernel = kernel_vtep(lab, family, vni, lab.host(2))?;
        Ok(Bed {
            agent,
            container,
            vni,
            family,
            kernel,
        })
    }

    /// The VTEP of overlay-dp.
    pub fn ours<'a>(&self, lab: &'a Lab) -> Result<Place<'a>> {
        let place = Place::new(self, lab, 1, &self.container.ns, Some(lab.host(1)))?;
        let ready = Duration::from_secs(10);
        // Wait until its neighbours are resolved, and nothing from its start is in flight any more.
        wait_until("a frame to the peer leaves", ready, || {
            let frame = place.out(Ipv4Addr::LOCALHOST.into());
            let frame = frame.udp(Ip::default(), (1, 2), b"are you ready", 20);
            let wanted = |frame: &[u8]| contains(frame, b"are you ready");
            place.inside.send(&frame).is_ok()
                && place
                    .wire
                    .collect(1, Duration::from_millis(200), wanted)
                    .is_ok_and(|frames| !frames.is_empty())
        })?;
        Ok(place)
    }

    /// The VTEP of the kernel.
    pub fn kernel<'a>(&self, lab: &'a Lab) -> Result<Place<'a>> {
        Place::new(self, lab, 2, &self.kernel, None)
    }
}

pub fn peer(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(192, 0, 2, 7).into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 7, 0, 0, 0, 0, 7).into(),
    }
}

fn vtep(family: Family, number: usize, host: &Host) -> IpAddr {
    match family {
        Family::V4 => host.ip.into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, number as u16, 0, 0, 0, 0, 5).into(),
    }
}

/// Creates a vxlan device with default options, and static entries for the peer.
fn kernel_vtep(lab: &Lab, family: Family, vni: u32, host: &Host) -> Result<Ns> {
    let inside = lab.add_container("kernel")?;
    let local = vtep(family, 2, host);
    // A real wire carries neither unfinished checksums nor GSO packets, and a NIC that hasn't
    // checked a checksum doesn't report it as correct.
    host.ns
        .run("ethtool -K eth0 tx off rx off tso off gso off")?;
    host.ns.run(&format!(
        "ip link add vx mtu {} type vxlan id {vni} local {local} dstport {VXLAN_PORT}",
        match family {
            Family::V4 => 1450,
            Family::V6 => 1430,
        }
    ))?;
    host.ns
        .run(&format!("ip link set vx netns {} name eth0", inside.name()))?;
    inside.run(&format!("ip link set eth0 address {KERNEL_MAC} up"))?;
    inside.run(&format!("ip addr add {KERNEL_IP}/24 dev eth0"))?;
    let peer = peer(family);
    for mac in [PEER_MAC, "00:00:00:00:00:00"] {
        inside.run(&format!("bridge fdb append {mac} dev eth0 dst {peer}"))?;
    }
    Ok(inside)
}

/// A VTEP, with its container's interface and its wire.
pub struct Place<'a> {
    pub inside: PacketSocket,
    pub wire: PacketSocket,
    pub ns: Ns,
    pub family: Family,
    pub vni: u32,
    /// The MTU of the container's interface.
    pub mtu: usize,
    host: Option<&'a Host>,
    host_mac: Mac,
    router_mac: Mac,
    pub vtep: IpAddr,
    pub peer: IpAddr,
    pub peer_mac: Mac,
    pub mac: Mac,
    ip: Ipv4Addr,
}

impl<'a> Place<'a> {
    fn new(
        bed: &Bed,
        lab: &Lab,
        number: usize,
        ns: &Ns,
        host: Option<&'a Host>,
    ) -> Result<Place<'a>> {
        let of = lab.host(number);
        let port = format!("to-{}", of.ns.label());
        let ip = match bed.container.ip {
            IpAddr::V4(ip) if number == 1 => ip,
            _ => KERNEL_IP.parse()?,
        };
        Ok(Place {
            inside: PacketSocket::open(ns, "eth0")?,
            wire: PacketSocket::open(lab.router(), &port)?,
            ns: ns.clone(),
            family: bed.family,
            vni: bed.vni,
            mtu: usize::try_from(link(ns, "eth0")?["mtu"].as_u64().context("no MTU")?)?,
            host,
            host_mac: of.ns.mac("eth0")?,
            router_mac: lab.router().mac(&port)?,
            vtep: vtep(bed.family, number, of),
            peer: peer(bed.family),
            peer_mac: parse_mac(PEER_MAC)?,
            mac: ns.mac("eth0")?,
            ip,
        })
    }

    pub fn is_kernel(&self) -> bool {
        self.host.is_none()
    }

    /// Valid outer headers from the peer to this VTEP.
    pub fn outer(&self) -> Outer {
        let [_, a, b, c] = self.vni.to_be_bytes();
        Outer {
            dst_mac: self.host_mac,
            src_mac: self.router_mac,
            src: self.peer,
            dst: self.vtep,
            tos: 0,
            ttl: 64,
            df: true,
            options: false,
            sum: Sum::Valid,
            src_port: 50_000,
            dst_port: VXLAN_PORT,
            vxlan: [8, 0, 0, 0, a, b, c, 0],
        }
    }

    /// From the peer's container to this one, for both inner families.
    pub fn ins(&self) -> [Ends; 2] {
        self.both().map(|(peer, here)| Ends {
            src_mac: self.peer_mac,
            dst_mac: self.mac,
            src: peer,
            dst: here,
        })
    }

    /// From this container to the peer's, for both inner families.
    pub fn outs(&self) -> [Ends; 2] {
        self.both().map(|(peer, here)| Ends {
            src_mac: self.mac,
            dst_mac: self.peer_mac,
            src: here,
            dst: peer,
        })
    }

    /// The one of [`Place::outs`] with the address family of `like`.
    pub fn out(&self, like: IpAddr) -> Ends {
        let [v4, v6] = self.outs();
        if like.is_ipv4() { v4 } else { v6 }
    }

    fn both(&self) -> [(IpAddr, IpAddr); 2] {
        let local = |mac| IpAddr::V6(link_local(mac));
        [
            (PEER_IP.into(), self.ip.into()),
            (local(self.peer_mac), local(self.mac)),
        ]
    }

    /// The drop counters of overlay-dp; none for the kernel.
    pub fn drops(&self) -> Result<BTreeMap<String, u64>> {
        let Some(host) = self.host else {
            return Ok(BTreeMap::new());
        };
        let drops = host.overlay_json("status")?["drops"].take();
        let drops = drops.as_object().context("no drops")?.iter();
        Ok(drops
            .map(|(name, count)| (name.clone(), count.as_u64().unwrap_or(0)))
            .collect())
    }

    /// Returns `dropped`, with the reasons that were counted at least `times` times since `before`.
    /// Waits for one if it is `due`: the agent may hold a frame for a second, as news could explain it.
    pub fn dropped(&self, before: &BTreeMap<String, u64>, times: u64, due: bool) -> Result<String> {
        let mut reasons = Vec::new();
        let mut look = || -> Result<bool> {
            let after = self.drops()?.into_iter();
            let risen = after
                .filter(|(name, count)| count - before.get(name).copied().unwrap_or(0) >= times);
            reasons = risen.map(|(name, _)| name).collect();
            Ok(!reasons.is_empty() || !due)
        };
        // If none is counted, the caller reports that.
        let _ = wait_until("a drop is counted", Duration::from_secs(5), || {
            look().unwrap_or(true)
        });
        Ok(match &reasons[..] {
            [] => "dropped".to_owned(),
            _ => format!("dropped ({})", reasons.join(", ")),
        })
    }
}

pub fn contains(frame: &[u8], mark: &[u8]) -> bool {
    frame.windows(mark.len()).any(|bytes| bytes == mark)
}

fn link(ns: &Ns, name: &str) -> Result<Value> {
    let text = ns.run(&format!("ip -j link show dev {name}"))?;
    let mut links: Value = serde_json::from_str(&text)?;
    Ok(links[0].take())
}

/// The link-local address that Linux derives from the MAC (RFC 4291 appendix A).
fn link_local([a, b, c, d, e, f]: Mac) -> Ipv6Addr {
    let bytes = [
        0xfe,
        0x80,
        0,
        0,
        0,
        0,
        0,
        0,
        a ^ 2,
        b,
        c,
        0xff,
        0xfe,
        d,
        e,
        f,
    ];
    bytes.into()
}
