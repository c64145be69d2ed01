//! The ways in which two hosts may be connected.
//!
//! ```text
//!                  ┌────────────── vpn0 (Tun, BehindTun, WireGuard) ──────────────┐
//!   c1, c3 ─ host1 eth0 172.31.1.5/24 ── router ── 192.168.1.5/24 eth0 host2 ─ c2, c4
//!                                           └───── 192.168.2.5/24 eth1 (TwoNics)
//! ```

use std::fs;

use anyhow::Result;
use overlay_lab::{Lab, Ns};

/// What the tunnels run over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The VTEP addresses are on TUN devices with an MTU of 1280.
    Tun,
    /// The same with IPv6 addresses.
    TunV6,
    /// The VTEP addresses are on eth0, but the routes between them use TUN devices.
    BehindTun,
    /// host2's address is on `lo`, and it sends on one NIC and receives on the other.
    TwoNics,
    /// Kernel WireGuard.
    WireGuard,
    /// host2's address is on a VLAN of a bond.
    VlanOnBond,
}

impl Shape {
    /// Connects the hosts. Returns their VTEP addresses, each with its interface.
    pub fn build(self, lab: &Lab) -> Result<[(&'static str, &'static str); 2]> {
        let (one, two, router) = (&lab.host(1).ns, &lab.host(2).ns, lab.router());
        let lan = [("172.31.1.5", "eth0"), ("192.168.1.5", "eth0")];
        let on_vpn = |[first, second]: [&'static str; 2], rest: &str| {
            one.run(&format!("ip addr add {first}{rest} dev vpn0"))?;
            two.run(&format!("ip addr add {second}{rest} dev vpn0"))?;
            Ok([(first, "vpn0"), (second, "vpn0")])
        };
        match self {
            Shape::Tun => {
                lab.add_tun("vpn0", 1280)?;
                on_vpn(["100.64.0.1", "100.64.0.2"], "/24")
            }
            Shape::TunV6 => {
                lab.add_tun("vpn0", 1280)?;
                on_vpn(["fd7a::1", "fd7a::2"], "/64 nodad")
            }
            Shape::BehindTun => {
                lab.add_tun("vpn0", 1280)?;
                one.run("ip route add 192.168.1.5 dev vpn0")?;
                two.run("ip route add 172.31.1.5 dev vpn0")?;
                Ok(lan)
            }
            Shape::TwoNics => {
                two.add_veth("eth1", router, "to-host2b")?;
                run(
                    router,
                    &[
                        "ip addr add 192.168.2.1/24 dev to-host2b",
                        "ip link set to-host2b up",
                        "ip route add 198.51.100.2 via 192.168.2.5",
                    ],
                )?;
                run(
                    two,
                    &[
                        "ip addr add 192.168.2.5/24 dev eth1",
                        "ip link set eth1 up",
                        "ip addr add 198.51.100.2/32 dev lo",
                        "ip route add 172.31.1.0/24 nexthop via 192.168.1.1 nexthop via 192.168.2.1",
                    ],
                )?;
                Ok([lan[0], ("198.51.100.2", "lo")])
            }
            Shape::WireGuard => {
                wireguard(lab)?;
                on_vpn(["100.64.0.1", "100.64.0.2"], "/24")
            }
            Shape::VlanOnBond => {
                run(
                    router,
                    &[
                        "ip link add vlan7 link to-host2 up type vlan id 7",
                        "ip addr add 192.168.7.1/24 dev vlan7",
                    ],
                )?;
                run(
                    two,
                    &[
                        "ip addr flush dev eth0",
                        "ip link set eth0 down",
                        "ip link add trunk type bond mode active-backup",
                        "ip link set eth0 master trunk",
                        "ip link set trunk up",
                        "ip link add vlan7 link trunk up type vlan id 7",
                        "ip addr add 192.168.7.5/24 dev vlan7",
                        "ip route add default via 192.168.7.1",
                    ],
                )?;
                Ok([lan[0], ("192.168.7.5", "vlan7")])
            }
        }
    }
}

/// Runs command lines in a namespace.
pub fn run(ns: &Ns, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| ns.run(line).map(drop))
}

fn wireguard(lab: &Lab) -> Result<()> {
    let mut public = Vec::new();
    for host in lab.hosts() {
        let key = lab.dir().join(format!("{}.key", host.ns.label()));
        fs::write(&key, host.ns.run("wg genkey")?)?;
        let set = format!(
            "wg set vpn0 listen-port 51820 private-key {}",
            key.display()
        );
        run(&host.ns, &["ip link add vpn0 up type wireguard", &set])?;
        public.push(host.ns.run("wg show vpn0 public-key")?);
    }
    for (number, other) in [(1, 2), (2, 1)] {
        let (key, ip) = (&public[other - 1], lab.host(other).ip);
        let peer = format!("wg set vpn0 peer {key} endpoint {ip}:51820 allowed-ips 100.64.0.0/24");
        lab.host(number).ns.run(&peer)?;
    }
    Ok(())
}
