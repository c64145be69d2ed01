//! Floating addresses. One is leased to this host while any of its containers may have it, or while
//! it has a static entry for it, and possibly to other hosts at the same time.

use std::net::IpAddr;

use anyhow::{Result, bail, ensure};
use overlay_core::cluster_state::ClusterState;
use overlay_core::leases::Leases;
use overlay_core::model::{Network, Vni};

use super::Addresses;

impl Addresses {
    /// Leases floating addresses for one more container that may have them.
    ///
    /// # Errors
    /// Returns an error if one of them belongs to an endpoint or service, or if no manager answers.
    /// The container then has none of them.
    pub async fn take_floating(&self, network: &Network, ips: &[IpAddr]) -> Result<()> {
        let vni = network.vni;
        ensure!(
            ips.is_empty() || !network.has_external_ipam(),
            "Docker Swarm assigns all addresses of '{}', so none can float or be reserved: use a \
             service's VIP, or a network that isn't Swarm's",
            network.name
        );
        self.check_unused(vni, ips).await?;
        for (count, ip) in ips.iter().enumerate() {
            // With this entry the request for the address isn't withdrawn, and other hosts return
            // it if they don't use it.
            let waiting = (vni, format!("floating {ip}"));
            self.state.lock().names.insert(waiting.clone(), None);
            let take = |leases: &mut Leases, state: &ClusterState, me| {
                leases.take_floating(state, me, vni, *ip)
            };
            let taken = self.ask(vni, take, |_, _, _| None).await;
            self.state.lock().names.remove(&waiting);
            if let Err(error) = taken {
                self.with(|leases, state, _| leases.gave_up(state, vni, Some(*ip)));
                self.free_floating(vni, &ips[..count]);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Checks that no endpoint of a network has one of these addresses as its own.
    ///
    /// # Errors
    /// Names the endpoint that has one.
    pub async fn check_unused(&self, vni: Vni, ips: &[IpAddr]) -> Result<()> {
        if ips.is_empty() {
            return Ok(());
        }
        let endpoints = self.cluster.look_up(vni).await;
        for ip in ips {
            if let Some((host, other)) = endpoints.iter().find(|(_, it)| it.ips.contains(ip)) {
                let host = self.cluster.state(|state| state.host(*host).cloned());
                bail!(
                    "{ip} is the address of '{}' on host '{}': choose another one",
                    other.name,
                    host.as_ref().map_or("?", |host| &host.name),
                );
            }
        }
        Ok(())
    }

    /// Notes that a container from before the start may have these.
    pub fn keep_floating(&self, vni: Vni, ips: &[IpAddr]) {
        for offset in self.offsets(vni, ips) {
            self.state.lock().leases.keep_floating(vni, offset);
        }
    }

    /// Notes that a static entry from before the start has these, as far as they are leased for it.
    /// Release 0.1.0 didn't lease them, and couldn't come back if they were leased now.
    pub fn keep_reserved(&self, vni: Vni, ips: &[IpAddr]) {
        let mut offsets = self.offsets(vni, ips);
        self.cluster.state(|state| {
            let floating: Vec<u32> = state.floating(self.me, vni).map(|(its, _)| its).collect();
            offsets.retain(|offset| floating.contains(offset));
        });
        let leases = &mut self.state.lock().leases;
        for offset in offsets {
            leases.keep_floating(vni, offset);
        }
    }

    /// Frees the floating addresses of a container that is gone.
    pub fn free_floating(&self, vni: Vni, ips: &[IpAddr]) {
        for offset in self.offsets(vni, ips) {
            self.state.lock().leases.free_floating(vni, offset);
        }
        self.tidy();
    }

    fn offsets(&self, vni: Vni, ips: &[IpAddr]) -> Vec<u32> {
        self.cluster.state(|state| {
            let network = state.network(vni).into_iter();
            let offsets = network.flat_map(|network| ips.iter().map(|ip| network.offset_of(*ip)));
            offsets.flatten().collect()
        })
    }
}
