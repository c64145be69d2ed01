//! A published port, through which a client outside reaches the server in `c2`.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use overlay_lab::{Host, Lab, Ns, wait_until};
use serde::{Deserialize, Serialize};

use crate::bed::Bed;
use crate::http::PORT;
use crate::peer::Peer;

/// The port on all hosts.
pub const PUBLISHED_PORT: u16 = 9090;

/// Where the task is, as seen from the host that the client connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// On that host.
    Local,
    /// On the other one.
    Remote,
    /// The client uses both hosts, as a load balancer does.
    Alternating,
}

/// An open port. Dropping it removes the baseline's rules, which would slow down its other cases.
pub struct Published {
    /// Where the client connects to.
    pub addresses: Vec<SocketAddr>,
    baseline: Vec<Ns>,
}

impl Published {
    /// For kernel vxlan, adds DNAT and masquerading onto the bridge. Our peers have their port already.
    pub fn open(task: Task, bed: &Bed) -> Result<Published> {
        let numbers = match task {
            Task::Local => 2..=2,
            Task::Remote => 1..=1,
            Task::Alternating => 1..=2,
        };

        let mut published = Published {
            addresses: Vec::new(),
            baseline: Vec::new(),
        };
        for number in numbers {
            let Host { ip, ns, .. } = bed.lab.host(number);
            published.addresses.push((*ip, PUBLISHED_PORT).into());
            if bed.peer != Peer::Kernel {
                continue;
            }
            published.baseline.push(ns.clone());
            ns.run("sysctl -qw net.ipv4.ip_forward=1")?;
            ns.run(&format!("ip addr replace 10.0.0.25{number}/24 dev br0"))?;
            ns.run(&format!(
                "nft add table ip ports; \
                 add chain ip ports pre {{ type nat hook prerouting priority dstnat; }}; \
                 add chain ip ports post {{ type nat hook postrouting priority srcnat; }}; \
                 add rule ip ports pre tcp dport {PUBLISHED_PORT} dnat to {}:{PORT}; \
                 add rule ip ports post oifname br0 masquerade",
                bed.to
            ))?;
        }
        Ok(published)
    }
}

impl Drop for Published {
    fn drop(&mut self) {
        for ns in &self.baseline {
            let _ = ns.run("nft delete table ip ports");
        }
    }
}

/// Gives the hosts a LAN in the network's subnet. They then reach it under aliases, as they do Swarm's networks.
pub fn alias_subnet(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        host.ns
            .run("ip link add lan up type veth peer name lan-peer")?;
        host.ns.run("ip link set lan-peer up")?;
        host.ns.run("ip addr add 10.0.0.200/24 dev lan")?;
        wait_until("the subnet has aliases", Duration::from_secs(30), || {
            host.ns
                .run("nft list chains")
                .is_ok_and(|chains| chains.contains("alias-sent-ovr"))
        })?;
    }
    Ok(())
}
