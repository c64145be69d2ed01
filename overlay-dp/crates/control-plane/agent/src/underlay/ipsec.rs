//! Follows the host's own IPsec policies. The programs would send past them, so the tunnels of each
//! VTEP that a policy may cover pass through the vxlan device on the data port, and the kernel decides.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use overlay_core::model::is_path_addr;
use overlay_dataplane::Datapath;
use overlay_host::ipsec::Policies;

use super::{DataPort, Underlay};

impl Underlay {
    /// Reads the policies. From now on, nothing leaves past them.
    pub fn follow_ipsec(&mut self, datapath: &mut Datapath) {
        let policies = Policies::read(self.options.data_port).inspect_err(|error| {
            tracing::warn!(%error, "all tunnels pass through the kernel's stack, which is slower");
        });
        let policies = policies.ok();
        if policies == self.ipsec {
            return;
        }
        if policies != Some(Policies::default())
            && let Err(error) = datapath.expect_ipsec()
        {
            // The next tick finds the same change, and tries again.
            return tracing::error!("can't make tunnels obey the host's IPsec: {error:#}");
        }
        self.ipsec = policies;
        self.reconcile_covered_vteps(datapath);
    }

    /// Tells the programs which VTEPs are covered. The device follows with the next lookup.
    pub(super) fn reconcile_covered_vteps(&mut self, datapath: &mut Datapath) {
        for vtep in self.all_vteps() {
            let next_hop = self.peers.read(|table| table.next_hop(vtep));
            self.set_next_hop(vtep, next_hop, datapath);
        }
        datapath.flush();
        self.next_hops.look_soon();
    }

    /// Whether a VTEP's tunnels pass through the kernel's stack. NAT paths do anyway.
    pub(super) fn is_covered(&self, vtep: IpAddr) -> bool {
        let covers = |policies: &Policies| policies.may_cover(self.uplink.addr, vtep);
        !is_path_addr(vtep) && self.ipsec.as_ref().is_none_or(covers)
    }

    /// All such VTEPs.
    pub fn covered_vteps(&self) -> Vec<IpAddr> {
        let all = self.all_vteps().into_iter();
        all.filter(|vtep| self.is_covered(*vtep)).collect()
    }

    /// Attaches the uplink program where tunnels arrive. While a VTEP is covered, that includes the
    /// device, which must only be up with the program.
    pub(super) async fn hook_interfaces_and_device(&self, datapath: &mut Datapath) -> Result<()> {
        let (port, owner) = (self.options.data_port, self.options.instance.owner());
        let is_needed = self.may_have_ipsec() && !self.covered_vteps().is_empty();
        let device = match self.data_port {
            DataPort::Device => self.host.open_outer_gro(port, &owner, is_needed).await?,
            DataPort::Socket { .. } => None,
        };
        let ifindex = device.as_ref().map(|link| link.index);
        datapath.set_ipsec_device(ifindex, self.may_have_ipsec())?;
        let mut interfaces = self.next_hops.interfaces();
        interfaces.extend(ifindex);
        datapath.hook_interfaces(interfaces)?;
        if let Some(device) = device.filter(|link| !link.up) {
            self.host.set_up(&device.name).await?;
            tracing::info!(interface = %device.name, "tunnels that the host's IPsec covers pass through the kernel's stack");
        }
        ensure!(
            !is_needed || ifindex.is_some(),
            "an IPsec policy covers other hosts, which are cut off, because this kernel has no vxlan \
             device: load the module vxlan, and restart the agent"
        );
        Ok(())
    }

    fn may_have_ipsec(&self) -> bool {
        self.ipsec != Some(Policies::default())
    }

    fn all_vteps(&self) -> Vec<IpAddr> {
        self.tables.read().vteps().map(|vtep| vtep.ip).collect()
    }
}
