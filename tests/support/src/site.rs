//! A NAT router between a host and the lab's router.
//!
//! ```text
//!   host eth0 192.168.77.5 ── lan  site  wan Host::ip ── router
//! ```

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};

use crate::lab::{Host, Lab, connect};
use crate::ns::Ns;

/// How a NAT behaves. All drop what comes unasked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nat {
    /// It keeps source ports, as most home routers do.
    KeepsPorts,
    /// It takes a random port for each destination, as many carriers do.
    ChangesPorts,
    /// It only lets TCP port 443 out.
    OnlyHttps,
}

/// A host's NAT router.
#[derive(Debug)]
pub struct Site {
    /// Its namespace.
    pub ns: Ns,
    /// Its public address: at first the host's [`Host::ip`].
    pub public: Ipv4Addr,
    gateway: Ipv4Addr,
}

impl Site {
    /// The address of the first host of every site.
    pub const PRIVATE: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 5);

    /// Takes the next public address. The kernel forgets the mappings of the old one.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn renumber(&mut self) -> Result<()> {
        self.public = Ipv4Addr::from_bits(self.public.to_bits() + 1);
        self.ns.run("ip -4 addr flush dev eth0")?;
        self.ns
            .run(&format!("ip addr add {}/24 dev eth0", self.public))?;
        let route = format!("ip route replace default via {}", self.gateway);
        self.ns.run(&route).map(drop)
    }

    /// Moves `host`, whose agent doesn't run yet, into another subnet of this site, at 192.168.78.5.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn add_routed_neighbour(&self, host: &Host) -> Result<()> {
        host.ns.run("ip link del eth0")?;
        add_lan(
            &self.ns,
            "lan2",
            &host.ns,
            Ipv4Addr::new(192, 168, 78, 5),
            1500,
        )
    }

    /// Plugs a new interface of a machine into the first host's LAN, at 192.168.77.`last`, and gives it
    /// the default route. The switch is the bridge `switch`, and the port is `port<last>`.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn plug(&self, machine: &Ns, interface: &str, last: u8) -> Result<()> {
        if self
            .ns
            .run("ip link add switch up address 02:00:00:00:77:01 type bridge")
            .is_ok()
        {
            self.ns.run("ip -4 addr flush dev lan")?;
            self.ns.run("ip link set lan master switch")?;
            self.ns.run("ip addr add 192.168.77.1/24 dev switch")?;
        }
        machine.add_veth(interface, &self.ns, &format!("port{last}"))?;
        self.ns
            .run(&format!("ip link set port{last} up master switch"))?;
        machine.run(&format!("ip addr add 192.168.77.{last}/24 dev {interface}"))?;
        machine.run(&format!("ip link set {interface} up"))?;
        machine
            .run(&format!(
                "ip route replace default via 192.168.77.1 dev {interface}"
            ))
            .map(drop)
    }

    /// Puts a second NAT router between this one and its host, which gets `ip`. That must end with 5.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn add_inner_nat(&self, inner: &Ns, host: &Host, ip: Ipv4Addr) -> Result<()> {
        host.ns.run("ip link del eth0")?;
        add_lan(&self.ns, "lan", inner, Site::PRIVATE, 1500)?;
        add_lan(inner, "lan", &host.ns, ip, 1500)?;
        let chain =
            "chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; };";
        inner
            .run(&format!("nft add table ip site {{ {chain} }}"))
            .map(drop)
    }

    /// Forwards what matches an nftables expression to the first host.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn forward(&self, what: &str) -> Result<()> {
        let rule = format!("iifname eth0 {what} dnat to {}", Site::PRIVATE);
        let chain = format!("chain in {{ type nat hook prerouting priority 0; {rule}; }};");
        self.ns
            .run(&format!("nft add table ip site {{ {chain} }}"))?;
        self.ns
            .run("nft add rule ip site through ct status dnat accept")
            .map(drop)
    }

    /// How many mappings it has made so far.
    ///
    /// # Errors
    /// Returns an error if its rules are gone.
    pub fn mappings(&self) -> Result<u64> {
        let rules = self.ns.run("nft list chain ip site out")?;
        let mut words = rules.split_whitespace().skip_while(|it| *it != "packets");
        Ok(words.nth(1).context("no counter")?.parse()?)
    }
}

impl Lab {
    /// Moves host `number` behind a NAT. Call this before its agent starts.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn put_behind_nat(&self, number: usize, nat: Nat) -> Result<Site> {
        let host = self.host(number);
        let ns = self.add_container(&format!("site{number}"))?;
        host.ns.run("ip link del eth0")?;
        connect(self.router(), &ns, host, self.mtu())?;
        add_lan(&ns, "lan", &host.ns, Site::PRIVATE, self.mtu())?;
        let (allowed, ports) = match nat {
            Nat::KeepsPorts => ("", ""),
            Nat::ChangesPorts => ("", "fully-random"),
            Nat::OnlyHttps => ("tcp dport 443", ""),
        };
        // Without the first chain, a peer's early packet would take the port that it was meant for.
        let rules = format!(
            "table ip site {{
               chain own {{ type filter hook input priority 0; iifname eth0 drop; }}
               chain through {{
                 type filter hook forward priority 0; policy drop
                 ct state established,related accept
                 iifname != eth0 {allowed} accept
               }}
               chain out {{ type nat hook postrouting priority 100; oifname eth0 counter masquerade {ports}; }}
             }}\n"
        );
        let script = self.dir().join("site.nft");
        fs::write(&script, rules)?;
        ns.run(&format!("nft -f {}", script.display()))?;
        Ok(Site {
            ns,
            public: host.ip,
            gateway: host.gateway(),
        })
    }
}

fn add_lan(site: &Ns, name: &str, host: &Ns, ip: Ipv4Addr, mtu: u32) -> Result<()> {
    let gateway = Ipv4Addr::from_bits(ip.to_bits() - 4);
    host.add_veth_with_mtu("eth0", site, name, mtu)?;
    for (ns, line) in [
        (site, "sysctl -qw net.ipv4.ip_forward=1".to_owned()),
        (site, format!("ip addr add {gateway}/24 dev {name}")),
        (site, format!("ip link set {name} up")),
        (host, format!("ip addr add {ip}/24 dev eth0")),
        (host, "ip link set eth0 up".to_owned()),
        (host, format!("ip route add default via {gateway}")),
    ] {
        ns.run(&line)?;
    }
    Ok(())
}
