//! A client's connections to different hosts may have the same source port. They must stay apart at
//! the task that they all reach.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Lab, Outside, Told, wait_until};

use crate::services::SOON;

const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// Connects from one port to port 8080 of all hosts, with each host as the first one, over IPv4 and
/// IPv6. The service must have a single task.
pub fn connections_stay_apart(lab: &Lab, outside: &Outside) -> Result<()> {
    let v4 = lab.hosts().iter().map(|host| IpAddr::from(host.ip));
    let v6 = (1..=3).map(|host| Ipv6Addr::new(0x2001, 0xdb8, 0, host, 0, 0, 0, 5).into());
    let families: [(IpAddr, Vec<IpAddr>); 2] =
        [(outside.ip, v4.collect()), (outside.ip6, v6.collect())];
    let set_range = |range: &str| outside.ns.within(|| Ok(std::fs::write(PORT_RANGE, range)?));
    let usual = outside
        .ns
        .within(|| Ok(std::fs::read_to_string(PORT_RANGE)?))?;
    for (client, mut hosts) in families {
        for host in &hosts {
            wait_until(&format!("{host} reaches the task"), SOON, || {
                Told::connect(&outside.ns, (*host, 8080)).is_ok()
            })?;
        }
        // These ports are outside of the usual range, so no other connection has them.
        for port in [20_000, 20_002, 20_004] {
            set_range(&format!("{port} {port}"))?;
            let mut open: Vec<(SocketAddr, Told)> = Vec::new();
            for host in &hosts {
                let to = SocketAddr::new(*host, 8080);
                let told = Told::connect(&outside.ns, to)?;
                ensure!((told.client, told.port()?) == (client, port), "{told:?}");
                open.push((to, told));
                for (through, told) in &mut open {
                    told.echo(1 << 17)
                        .with_context(|| format!("to {through}, after connecting to {to}"))?;
                }
            }
            hosts.rotate_left(1);
        }
        set_range(&usual)?;
    }
    Ok(())
}
