//! Routes that lead a subnet to an interface, without a gateway.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use rtnetlink::packet_route::route::{RouteMessage, RouteScope};

use crate::error::ignore_errnos;
use crate::routes::route_to;
use crate::{Error, Netlink, Result};

impl Netlink {
    /// Routes a subnet through the interface `index`, in place of the table's route for it.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn set_link_route(&self, index: u32, subnet: IpNetwork, table: u32) -> Result<()> {
        let route = link_route(index, subnet, table);
        let added = self.handle.route().replace(route).execute().await;
        added.map_err(|error| Error::netlink(format!("add the route to {subnet}"), error))
    }

    /// Removes such a route, if it exists.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn remove_link_route(&self, index: u32, subnet: IpNetwork, table: u32) -> Result<()> {
        let request = self.handle.route().del(link_route(index, subnet, table));
        let doing = format!("delete the route to {subnet}");
        ignore_errnos(request.execute().await, &[libc::ESRCH], doing)
    }

    /// Removes an address of the interface `index`, if it exists, and so the route to its subnet.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn remove_address(&self, index: u32, ip: IpAddr, prefix: u8) -> Result<()> {
        let deleted = self.handle.address().del_ip(index, ip, prefix).execute();
        let doing = format!("delete address {ip}/{prefix}");
        ignore_errnos(deleted.await, &[libc::EADDRNOTAVAIL], doing)
    }
}

fn link_route(index: u32, subnet: IpNetwork, table: u32) -> RouteMessage {
    let route = route_to(subnet).output_interface(index).table_id(table);
    match subnet {
        IpNetwork::V4(_) => route.scope(RouteScope::Link).build(),
        IpNetwork::V6(_) => route.build(),
    }
}
