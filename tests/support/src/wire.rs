//! How the lab's cables treat GSO packets of up to 64 KiB.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::lab::Lab;
use crate::ns::Ns;

/// Offloads of the uplinks and of the router's ends of their cables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wire {
    /// GSO packets pass whole, as veths do by default, and as between guests of one machine.
    Gso,
    /// GSO packets are segmented to the MTU, as between machines whose NICs can't segment tunnel packets.
    Mtu,
    /// Same as `Mtu`, and the uplinks merge received packets (GRO) as far as they can.
    MtuGro,
    /// The routes between host1 and host2 use TUN devices, as with a VPN in user space.
    Tun,
}

impl Wire {
    /// All kinds.
    pub const ALL: [Wire; 4] = [Wire::Gso, Wire::Mtu, Wire::MtuGro, Wire::Tun];

    /// `gso`, `mtu`, `mtu+gro`, `tun`.
    pub fn name(self) -> &'static str {
        match self {
            Wire::Gso => "gso",
            Wire::Mtu => "mtu",
            Wire::MtuGro => "mtu+gro",
            Wire::Tun => "tun",
        }
    }

    /// Whether the uplinks use GRO.
    fn gro(self) -> bool {
        self == Wire::MtuGro
    }
}

impl fmt::Display for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Wire {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Wire> {
        let wire = Wire::ALL.into_iter().find(|wire| wire.name() == name);
        wire.with_context(|| format!("no wire '{name}': gso, mtu, mtu+gro or tun"))
    }
}

impl Lab {
    /// Makes all cables of this kind. Offloads that an XDP program has turned off stay off.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn set_wire(&self, wire: Wire) -> Result<()> {
        let segment = wire != Wire::Gso;
        for host in self.hosts() {
            let port = host.router_port();
            set_segmenting(&host.ns, "eth0", segment)?;
            set_segmenting(self.router(), &port, segment)?;
            let gro = if wire.gro() { "on" } else { "off" };
            host.ns.run(&format!("ethtool -K eth0 gro {gro}"))?;
            // The router needs GRO for frames that XDP redirects to it (see `connect`). But it must
            // not merge segments again, as a real wire doesn't.
            let largest = if segment { 1 } else { 65_536 };
            self.router()
                .run(&format!("ip link set {port} gro_max_size {largest}"))?;
        }
        self.route_over_tun(wire == Wire::Tun)
    }

    /// Moves all routes that have a gateway to a TUN device, or back.
    fn route_over_tun(&self, on: bool) -> Result<()> {
        let exists = self.host(1).ns.run("ip link show wire0").is_ok();
        if !exists && !on {
            return Ok(());
        }
        if !exists {
            self.add_tun("wire0", self.mtu())?;
        }
        for host in &self.hosts()[..2] {
            let ns = &host.ns;
            if !exists {
                ns.run("ip rule add pref 30000 lookup 100")?;
            }
            ns.run_any("ip route flush table 100")?;
            for route in ns.run("ip route")?.lines().filter(|_| on) {
                let to = route.split(' ').next().unwrap_or_default();
                ns.run(&match route.contains(&format!("via {}", host.gateway())) {
                    true => {
                        format!("ip route replace {to} dev wire0 src {} table 100", host.ip)
                    }
                    false => format!("ip route replace throw {to} table 100"),
                })?;
            }
        }
        // The agents follow the routes.
        std::thread::sleep(Duration::from_millis(500));
        Ok(())
    }
}

/// Sets whether packets are segmented before they are sent on a link.
fn set_segmenting(ns: &Ns, link: &str, segment: bool) -> Result<()> {
    if !segment {
        // This fails if the other end has an XDP program; then offloads can't be turned on.
        ns.run_any(&format!(
            "ethtool -K {link} tso on gso on tx-udp-segmentation on"
        ))?;
        return Ok(());
    }
    ns.run(&format!(
        "ethtool -K {link} tso off gso off tx-udp-segmentation off"
    ))?;
    let features = ns.run(&format!("ethtool -k {link}"))?;
    for line in features.lines() {
        let line = line.trim();
        let is_segmentation = line.starts_with("tx-tcp") || line.starts_with("tx-udp-");
        if is_segmentation && line.contains("segmentation: on") {
            bail!("{link} in {} still has {line}", ns.label());
        }
    }
    ensure!(
        features.contains("tx-tcp-segmentation: off"),
        "ethtool tells nothing of TCP segmentation: {features}"
    );
    Ok(())
}
