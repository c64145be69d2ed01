//! Sends frames to a running agent's uplink as fast as a CPU can: over AF_XDP, from the router's end of the cable.

use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::{Context, Result};
use overlay_frames::{BROADCAST, Ends};
use overlay_lab::{Container, Host, Lab, parse_mac};
use overlay_xsk::{Xsk, XskConfig};

/// Frames per system call.
const BATCH: u64 = 64;

/// Sends copies of one frame.
pub struct Injector {
    socket: Xsk,
    frame: Vec<u8>,
}

impl Injector {
    /// Sends to `host`. The frame is a broadcast of the container `from`, which is behind `vtep`.
    pub fn new(
        lab: &Lab,
        host: &Host,
        vtep: Ipv4Addr,
        vni: u32,
        from: &Container,
    ) -> Result<Injector> {
        let name = host.router_port();
        let link = lab.router().run(&format!("ip -o link show {name}"))?;
        let ifindex = link.split(':').next().map(str::parse);
        let ifindex = ifindex.with_context(|| format!("{name} has no ifindex"))??;
        let socket = lab
            .router()
            .within(|| Ok(Xsk::bind(&XskConfig::new(ifindex, 0))?))?;
        Ok(Injector {
            socket,
            frame: broadcast(host.ip, vtep, vni, from)?,
        })
    }

    /// Sends until `until`, and returns the number of frames.
    pub fn run(&mut self, until: Instant) -> Result<u64> {
        let (_, tx) = self.socket.split();
        let mut sent = 0;
        while Instant::now() < until {
            for _ in 0..BATCH {
                // The ring is full. The kernel empties it during the next call.
                let Some(mut frame) = tx.reserve() else { break };
                frame.buffer()[..self.frame.len()].copy_from_slice(&self.frame);
                frame.commit(self.frame.len())?;
                sent += 1;
            }
            tx.flush()?;
        }
        Ok(sent)
    }
}

/// A broadcast datagram in a frame of 64 bytes, in VXLAN.
fn broadcast(to: Ipv4Addr, vtep: Ipv4Addr, vni: u32, from: &Container) -> Result<Vec<u8>> {
    let ends = Ends::new(
        (parse_mac(&from.mac)?, from.ip),
        (BROADCAST, Ipv4Addr::BROADCAST),
    );
    let inner = ends.udp_frame((9, 9), &[0x5a; 22]);
    Ok(Ends::new(([4; 6], vtep), ([2; 6], to)).vxlan_frame(0, vni, &inner))
}
