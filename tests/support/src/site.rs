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

    /// Moves `host`, whose agent doesn't run yet, into this site, at 192.168.78.5.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn add_neighbour(&self, host: &Host) -> Result<()> {
        host.ns.run("ip link del eth0")?;
        add_lan(&self.ns, "lan2", host, Ipv4Addr::new(192, 168, 78, 5), 1500)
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
        add_lan(&ns, "lan", host, Site::PRIVATE, self.mtu())?;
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

fn add_lan(site: &Ns, name: &str, host: &Host, ip: Ipv4Addr, mtu: u32) -> Result<()> {
    let gateway = Ipv4Addr::from_bits(ip.to_bits() - 4);
    host.ns.add_veth_with_mtu("eth0", site, name, mtu)?;
    for (ns, line) in [
        (site, "sysctl -qw net.ipv4.ip_forward=1".to_owned()),
        (site, format!("ip addr add {gateway}/24 dev {name}")),
        (site, format!("ip link set {name} up")),
        (&host.ns, format!("ip addr add {ip}/24 dev eth0")),
        (&host.ns, "ip link set eth0 up".to_owned()),
        (&host.ns, format!("ip route add default via {gateway}")),
    ] {
        ns.run(&line)?;
    }
    Ok(())
}
