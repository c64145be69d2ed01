//! A guard for the addresses of an endpoint that is being attached.

use std::net::IpAddr;

use anyhow::Result;
use overlay_core::model::Vni;

use super::{AddressRequest, Addresses, AssignedAddresses};

/// An endpoint's own and floating addresses. Dropping this releases them.
pub struct Lease<'a> {
    addresses: &'a Addresses,
    vni: Vni,
    /// The endpoint's name, until the lease is committed.
    name: Option<String>,
    floating: Vec<IpAddr>,
}

impl Addresses {
    /// Assigns addresses to an endpoint, and leases the floating addresses that it may have.
    pub(crate) async fn lease(
        &self,
        request: AddressRequest,
        floating: &[IpAddr],
    ) -> Result<(AssignedAddresses, Lease<'_>)> {
        let (network, name) = (request.network.clone(), request.name.clone());
        let assigned = self.take(request).await?;
        let mut lease = Lease {
            addresses: self,
            vni: network.vni,
            name: Some(name),
            floating: Vec::new(),
        };
        self.take_floating(&network, floating).await?;
        lease.floating = floating.to_vec();
        Ok((assigned, lease))
    }
}

impl Lease<'_> {
    /// Hands the addresses over to the endpoint's port. Removing the port releases them.
    pub fn commit(mut self) {
        self.name = None;
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            self.addresses.give_back(self.vni, name);
            self.addresses.free_floating(self.vni, &self.floating);
        }
    }
}
