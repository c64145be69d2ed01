//! Finds the addresses and routes that other programs have added to our interfaces.
//!
//! A DHCP client that serves all interfaces gives ours addresses in 169.254.0.0/16. The route to that
//! range then hides a cloud's time, name and metadata servers from the host.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_api::Instance;
use overlay_api::findings::Code;
use overlay_cluster::Cluster;
use overlay_core::model::covers;
use overlay_host::{ConfigEntry, IpConfig, Netlink, ip_configs};

use crate::ifnames::router_vni;
use crate::local::LocalState;
use crate::report::Report;

/// What the operator can do about foreign addresses and routes.
pub const REMEDY: &str =
    "make the host's network manager or DHCP client ignore the interfaces ov[clpr]-*";

/// What belongs on our interfaces at one moment.
pub struct ExpectedConfig {
    /// The mark of our interfaces.
    owner: String,
    /// The router interfaces by name. All others have no addresses or routes.
    routers: BTreeMap<String, Allowed>,
}

/// What belongs on one interface.
#[derive(Default)]
struct Allowed {
    ips: Vec<IpAddr>,
    /// The subnets of the network to which the interface leads.
    subnets: Vec<IpNetwork>,
}

impl ExpectedConfig {
    /// Takes the snapshot.
    pub fn new(instance: &Instance, cluster: &Cluster, local: &LocalState) -> ExpectedConfig {
        let routers = local.networks().filter_map(|vni| {
            let router = local.router(vni)?;
            let subnets = cluster.state(|state| {
                Some(
                    state
                        .network(vni)?
                        .subnets()
                        .map(|family| family.subnet)
                        .collect(),
                )
            })?;
            let ips = router.endpoint.ips.clone();
            Some((router.local.ifname.clone(), Allowed { ips, subnets }))
        });
        ExpectedConfig {
            owner: instance.owner(),
            routers: routers.collect(),
        }
    }

    /// Lists what is foreign on all our interfaces, or `only` on the one with this index.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn find_foreign(
        &self,
        host: &Netlink,
        only: Option<u32>,
    ) -> Result<Vec<ConfigEntry>> {
        let mut foreign = Vec::new();
        for entry in ip_configs(only).await? {
            let is_foreign = match self.routers.get(&entry.ifname) {
                Some(allowed) => !allowed.admits(entry.config),
                // This router is being created or removed.
                None if router_vni(&entry.ifname).is_some() => false,
                None if Allowed::default().admits(entry.config) => false,
                // Another program's interface may have a name like ours.
                None => {
                    let link = host.link_by_index(entry.ifindex).await?;
                    link.is_some_and(|link| link.is_owned_by(&self.owner))
                }
            };
            if is_foreign {
                foreign.push(entry);
            }
        }
        Ok(foreign)
    }

    /// Reports what is foreign.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn check(&self, host: &Netlink, report: &mut Report) -> Result<()> {
        for entry in self.find_foreign(host, None).await? {
            let problem = format!("another program has added {}: {REMEDY}", entry.config);
            report.add(Code::ForeignConfig, entry.ifname, problem);
        }
        Ok(())
    }
}

impl Allowed {
    fn admits(&self, config: IpConfig) -> bool {
        // IPv6's link-local range can't attract traffic, because each use of it names an interface.
        let is_scoped = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let is_inside = |range| self.subnets.iter().any(|subnet| covers(*subnet, range));
        match config {
            IpConfig::Address(ip) => is_scoped(ip) || self.ips.contains(&ip),
            IpConfig::Route { to, .. } if is_scoped(to.ip()) || is_inside(to) => true,
            // The operator may route a range through a container.
            IpConfig::Route {
                via,
                is_autoconfigured,
                ..
            } => !is_autoconfigured && via.is_some_and(|via| is_inside(via.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_router_keeps_its_own_config_and_routes_through_containers() {
        let router = Allowed {
            ips: vec!["10.0.0.254".parse().unwrap()],
            subnets: vec!["10.0.0.0/24".parse().unwrap()],
        };
        let address = |ip: &str| IpConfig::Address(ip.parse().unwrap());
        let route = |to: &str, via: &str, is_autoconfigured| IpConfig::Route {
            to: to.parse().unwrap(),
            via: via.parse().ok(),
            is_autoconfigured,
        };
        for (config, on_router, on_others) in [
            (address("10.0.0.254"), true, false),
            (address("10.0.0.9"), false, false),
            (address("169.254.7.7"), false, false),
            (address("fe80::1"), true, true),
            (route("fe80::/64", "", true), true, true),
            (route("10.0.0.0/24", "", false), true, false),
            (route("10.0.0.0/8", "", false), false, false),
            (route("169.254.0.0/16", "", true), false, false),
            (route("0.0.0.0/0", "", false), false, false),
            (route("192.0.2.0/24", "10.0.0.100", false), true, false),
            (route("0.0.0.0/0", "10.0.0.100", true), false, false),
        ] {
            assert_eq!(router.admits(config), on_router, "{config:?}");
            assert_eq!(Allowed::default().admits(config), on_others, "{config:?}");
        }
    }
}
