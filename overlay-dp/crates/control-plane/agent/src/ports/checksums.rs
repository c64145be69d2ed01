//! Checksum offload of containers' interfaces. By default, containers leave it to others to compute
//! checksums: that is cheaper, and TCP's GSO packets need it. If a hook or driver loses the mark
//! that a checksum is still missing, packets arrive with a wrong one: ping works, TCP and UDP
//! don't. The prober notices this, and while it is so at any VTEP, the containers' interfaces
//! compute checksums themselves.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_api::ChecksumOffload;
use overlay_dataplane::Datapath;
use overlay_host::Netns;
use overlay_host::offload::{self, Offload};

use super::veth::{has_checksum_offload, set_offloads, set_port_offloads, set_queues};
use super::{NewPort, Ports};
use crate::local::ContainerPort;

/// How long the offload stays off if the last agent or the last hook had it off. By then the prober
/// has asked the VTEPs.
const KEPT: Duration = Duration::from_secs(10);

/// The current setting, and the reason for it.
#[derive(Debug)]
pub(super) struct Checksums {
    /// Ports use XDP, which doesn't support the offload.
    never: bool,
    /// Whether containers' interfaces have the offload.
    offload: bool,
    /// The VTEPs where offloaded checksums arrive wrong. If there are none but the offload is off,
    /// the last agent turned it off.
    broken: Vec<IpAddr>,
    started: Instant,
}

impl Checksums {
    pub(super) fn new(never: bool) -> Checksums {
        Checksums {
            never,
            offload: !never,
            broken: Vec::new(),
            started: Instant::now(),
        }
    }

    /// Notes that the last agent turned the offload off.
    fn found_off(&mut self) {
        self.offload = false;
    }

    /// Sets the VTEPs where checksums arrive wrong. Returns whether the offload has changed.
    fn update(&mut self, broken: Vec<IpAddr>, uptime: Duration) -> bool {
        let kept = !self.offload && self.broken.is_empty() && uptime < KEPT;
        if self.never || (broken.is_empty() && kept) {
            return false;
        }
        let before = self.offload;
        self.offload = broken.is_empty();
        self.broken = broken;
        self.offload != before
    }
}

impl Ports {
    /// Sets the containers' interfaces according to the VTEPs where checksums arrive wrong.
    /// `host_at` names the host of a VTEP.
    pub async fn reconcile_offloads(
        &mut self,
        broken: Vec<IpAddr>,
        host_at: impl Fn(IpAddr) -> String,
        datapath: &Datapath,
    ) {
        let known = self.checksums.broken.clone();
        let was_kept = !self.checksums.offload && known.is_empty();
        let changed = self
            .checksums
            .update(broken, self.checksums.started.elapsed());
        self.share_offload();
        let new: Vec<IpAddr> = self.checksums.broken.clone();
        match new.iter().find(|vtep| !known.contains(vtep)) {
            Some(vtep) if known.is_empty() => tracing::warn!(
                %vtep, host = %host_at(*vtep),
                "packets with offloaded checksums arrive there with wrong ones: containers on this \
                 host now compute their own, so bulk TCP is slower. Use the same --datapath on \
                 both hosts, or check the NICs' drivers",
            ),
            Some(vtep) => {
                tracing::info!(%vtep, "offloaded checksums are wrong there, too")
            }
            None if changed => tracing::info!(
                "offloaded checksums are right at all VTEPs: containers use checksum offload again"
            ),
            None => {}
        }
        // The last agent may not have turned it off for all containers.
        if changed || (was_kept && !self.checksums.broken.is_empty()) {
            self.renew_all_offloads(datapath).await;
        }
    }

    /// Moves the ports to the hook that has been chosen for them, with the offloads that it needs.
    pub async fn switch_hook(&mut self, datapath: &mut Datapath) {
        if self.checksums.never != datapath.ports_use_xdp() {
            self.checksums = Checksums::new(datapath.ports_use_xdp());
            self.checksums.found_off();
            self.share_offload();
            // XDP must not see frames without checksums.
            if datapath.ports_use_xdp() {
                self.renew_all_offloads(datapath).await;
                self.has_queues = true;
            }
        }
        datapath.reattach_ports(|ifindex| Some(self.store.port_at(ifindex)?.in_datapath()));
    }

    /// Gives the ports their queues when the uplink has changed to XDP. They keep them with tcx.
    pub async fn reconcile_queues(&mut self, datapath: &Datapath) {
        let had_queues = std::mem::replace(&mut self.has_queues, datapath.uplink_uses_xdp());
        if self.has_queues && !had_queues {
            self.renew_all_offloads(datapath).await;
        }
    }

    /// Starts with the setting that the ports' hook allows.
    pub(super) fn reset_checksums(&mut self, datapath: &Datapath) {
        self.checksums = Checksums::new(datapath.ports_use_xdp());
        self.share_offload();
    }

    async fn renew_all_offloads(&self, datapath: &Datapath) {
        for port in self.store.ports() {
            if let Err(error) = self.renew_offloads(port, datapath).await {
                tracing::warn!(container = %port.endpoint.name, "can't set its checksum offload: {error:#}");
            }
        }
    }

    /// The current setting, for `status`.
    pub fn checksum_offload(&self, host_at: impl Fn(IpAddr) -> String) -> ChecksumOffload {
        let Checksums {
            never,
            offload,
            broken,
            ..
        } = &self.checksums;
        let why = match broken.first() {
            _ if *never => "--datapath xdp does not support it".to_owned(),
            Some(vtep) => {
                let others = match broken.len() {
                    1 => String::new(),
                    n => format!(" and {} others", n - 1),
                };
                let host = host_at(*vtep);
                format!(
                    "offloaded checksums are wrong at {vtep} ({host}){others}: use \
                     --datapath tcx there, or check its NIC's driver"
                )
            }
            None if *offload => "no VTEP reports wrong checksums".to_owned(),
            None => "unchanged until the VTEPs have answered".to_owned(),
        };
        ChecksumOffload { on: *offload, why }
    }

    /// Sets the offloads of a port that the last agent has left. If that one turned off checksum
    /// offload, it stays off for now.
    pub(super) async fn take_over_offloads(
        &mut self,
        port: &ContainerPort,
        datapath: &Datapath,
    ) -> Result<()> {
        let inside = port.open_container(&self.attacher.host).await?;
        let (offload, ifname) = (self.checksums.offload, &port.local.ifname);
        // Entering the namespace is most of what a port adds to a start.
        let has_checksums = inside.run(|| match has_checksum_offload(ifname) {
            Ok(true) => set_offloads(ifname, offload).map(|()| true),
            other => other,
        })??;
        if has_checksums {
            return set_host_end(port, &inside, datapath);
        }
        self.checksums.found_off();
        self.share_offload();
        self.renew_offloads(port, datapath).await
    }

    /// Completes the offloads of a new port. The setting may have changed since it was created.
    pub(super) fn correct_offloads(&self, new: &NewPort, datapath: &Datapath) -> Result<()> {
        let (offload, ifname) = (self.checksums.offload, &new.port.local.ifname);
        if offload != new.offload {
            new.inside.run(|| set_offloads(ifname, offload))??;
        }
        set_host_end(&new.port, &new.inside, datapath)
    }

    async fn renew_offloads(&self, port: &ContainerPort, datapath: &Datapath) -> Result<()> {
        let inside = port.open_container(&self.attacher.host).await?;
        let offload = self.checksums.offload;
        inside.run(|| set_offloads(&port.local.ifname, offload))??;
        set_host_end(port, &inside, datapath)
    }

    fn share_offload(&self) {
        let offload = self.checksums.offload;
        self.attacher.offload.store(offload, Ordering::Relaxed);
    }
}

/// Sets the offloads of a port's host end. A router's port keeps TSO, unless
/// ports use XDP: the host forwards what arrives there, which works best with GSO packets.
fn set_host_end(port: &ContainerPort, inside: &Netns, datapath: &Datapath) -> Result<()> {
    if port.endpoint.router {
        // On older kernels, decapsulated packets keep the tunnel's GSO type. No NIC must see that.
        offload::turn_off_tunnel_segmentation(&port.local.port)?;
    } else if datapath.uplink_uses_xdp()
        && let Err(error) = set_queues(port, inside)
    {
        tracing::warn!(container = %port.endpoint.name, "its latency will be higher under load: {error:#}");
    }
    if !port.endpoint.router || datapath.ports_use_xdp() {
        set_port_offloads(&port.local.port)?;
    } else {
        offload::set(&port.local.port, Offload::TcpSegmentation, true)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));
    const LATER: Duration = Duration::from_secs(60);

    #[test]
    fn one_broken_vtep_turns_it_off_and_the_last_one_on_again() {
        let mut checksums = Checksums::new(false);
        assert!(!checksums.update(vec![], LATER));
        assert!(checksums.update(vec![A], LATER));
        assert!(!checksums.offload);
        assert!(!checksums.update(vec![A, B], LATER));
        assert!(!checksums.update(vec![B], LATER));
        assert!(!checksums.offload);
        assert!(checksums.update(vec![], LATER));
        assert!(checksums.offload);
    }

    #[test]
    fn what_was_off_at_the_start_stays_so_until_the_vteps_were_asked() {
        let mut checksums = Checksums::new(false);
        checksums.found_off();
        assert!(!checksums.update(vec![], KEPT / 2));
        assert!(!checksums.offload);
        let mut asked = Checksums::new(false);
        asked.found_off();
        assert!(!asked.update(vec![A], KEPT / 4));
        assert!(asked.update(vec![], KEPT / 2), "they were asked");
        assert!(checksums.update(vec![], KEPT));
        assert!(checksums.offload);
    }

    #[test]
    fn xdp_on_ports_never_has_it() {
        let mut checksums = Checksums::new(true);
        assert!(!checksums.update(vec![], LATER));
        assert!(!checksums.offload);
    }
}
