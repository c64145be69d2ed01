//! The host's network configuration as text, for bug reports from hosts without `ip`.

use rtnetlink::packet_route::route::RouteAttribute;

use crate::addresses::address;
use crate::routes::{destination, ip};
use crate::{InterfaceNames, Netlink, Result};

impl Netlink {
    /// A line for each interface, and for each of its addresses.
    ///
    /// # Errors
    /// Fails if the kernel can't be queried.
    pub async fn describe_interfaces(&self) -> Result<String> {
        let addresses = self.address_messages().await?;
        let mut text = String::new();
        for link in self.links().await? {
            text += &format!("{}: {} {}", link.index, link.name, link.kind);
            text += &format!(" up={} carrier={} mtu={}", link.up, link.carrier, link.mtu);
            text.extend(link.mac.map(|mac| format!(" mac={mac}")));
            text.extend(link.xdp.map(|xdp| format!(" xdp={:?}", xdp.mode)));
            for message in &addresses {
                let ip = address(message).filter(|_| message.header.index == link.index);
                text.extend(ip.map(|ip| format!("\n    {ip}/{}", message.header.prefix_len)));
            }
            text.push('\n');
        }
        Ok(text)
    }

    /// A line for each route of all tables, and for each routing rule.
    ///
    /// # Errors
    /// Fails if the kernel can't be queried.
    pub async fn describe_routes(&self) -> Result<String> {
        let (mut names, mut text) = (InterfaceNames::new()?, String::new());
        for route in self.route_messages().await? {
            text.extend(destination(&route).map(|to| to.to_string()));
            for attribute in &route.attributes {
                text.extend(match attribute {
                    RouteAttribute::Destination(_) | RouteAttribute::CacheInfo(_) => None,
                    RouteAttribute::Gateway(via) => ip(via).map(|via| format!(" via {via}")),
                    RouteAttribute::PrefSource(source) => {
                        ip(source).map(|source| format!(" src {source}"))
                    }
                    RouteAttribute::Oif(index) => {
                        names.get(*index)?.map(|name| format!(" dev {name}"))
                    }
                    other => Some(format!(" {other:?}")),
                });
            }
            text += &format!(" {:?} {:?}\n", route.header.kind, route.header.protocol);
        }
        for ipv6 in [false, true] {
            let rules = self.rules(ipv6).await?;
            text.extend(
                rules
                    .iter()
                    .map(|rule| format!("{:?} {:?}\n", rule.header, rule.attributes)),
            );
        }
        Ok(text)
    }
}
