//! The most that XDP can reach on the lab's links: programs that only redirect, between the port and
//! the uplink. Nothing is encapsulated, so each host is a mere cable between its container and the router.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::Result;
use overlay_host::queues;
use overlay_lab::bpf::{Hook, redirect};
use overlay_lab::{Lab, ping, wait_until};

use crate::link::Link;

/// The attached programs.
pub struct Redirects {
    /// The containers' addresses.
    pub ips: [IpAddr; 2],
    _links: Vec<OwnedFd>,
}

impl Redirects {
    /// Connects `c1` with `c2`. Their veths get the MTU, offloads and queues that an agent gives them.
    pub fn attach(lab: &Lab, port_hook: Hook) -> Result<Redirects> {
        let mut links = Vec::new();
        for number in [1, 2] {
            let (host, container) = (&lab.host(number).ns, lab.c(number));
            host.add_veth_with_mtu("port", container, "eth0", 1450)?;
            host.run("ip link set port up")?;
            host.run("ethtool -K port tso off")?;
            container.run("ip link set eth0 up")?;
            container.run("ethtool -K eth0 tx off gro on")?;
            container.run(&format!("ip addr add 10.0.{number}.2/24 dev eth0"))?;
            container.run(&format!("ip route add default via 10.0.{number}.1"))?;
            lab.router().run(&format!(
                "ip addr add 10.0.{number}.1/24 dev to-{}",
                host.label()
            ))?;
            host.within(|| Ok(queues::receive_per_cpu("port")?))?;
            for set in [queues::receive_per_cpu, queues::send_per_cpu] {
                container.within(|| Ok(set("eth0")?))?;
            }
            let (port, uplink) = (Link::of(host, "port")?.index, Link::of(host, "eth0")?.index);
            links.push(host.within(|| redirect(port, port_hook, uplink))?);
            links.push(host.within(|| redirect(uplink, Hook::Xdp, port))?);
        }
        let ips = [1, 2].map(|number| IpAddr::from([10, 0, number, 2]));
        wait_until("the redirects work", Duration::from_secs(5), || {
            ping(lab.c(1), ips[1], 1, 56, false).is_ok_and(|stats| stats.lost() == 0)
        })?;
        Ok(Redirects { ips, _links: links })
    }
}
