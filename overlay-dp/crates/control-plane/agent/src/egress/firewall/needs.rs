//! Which of our hooks and lookups the host's state needs. Each costs time for other programs' packets too.

use std::collections::BTreeSet;

use overlay_api::PortProtocol;

use super::rules::Rules;
use super::sysctl::Transit;

/// What the base chains depend on. Unlike the rest of the table, they can't be derived from one part of the rules.
#[derive(Clone, Default)]
pub struct Needs {
    /// What the host must not forward.
    pub transit: Transit,
    /// Whether any network has a router here.
    pub routers: bool,
    /// Whether the host routes a subnet into a network, so that clients can be [shadowed](super::shadowed).
    pub routed_subnets: bool,
    /// Whether it reaches a subnet under [aliases](super::aliases).
    pub aliases: bool,
    /// Whether any port is published.
    pub ports: bool,
    /// Whether a port is published at one address only.
    pub bound_ports: bool,
    /// Whether a range of ports is published.
    pub ranges: bool,
    /// The protocols in which services have published ports.
    pub balanced: BTreeSet<PortProtocol>,
}

impl Needs {
    /// The needs of all parts of the rules together.
    pub fn of<'a>(parts: impl IntoIterator<Item = &'a Rules>, transit: Transit) -> Needs {
        let mut needs = Needs {
            transit,
            ..Needs::default()
        };
        for part in parts {
            for router in &part.routers {
                needs.routers = true;
                needs.routed_subnets |= router.routed_subnets().next().is_some();
                needs.aliases |= !router.aliases.is_empty();
            }
            for (publish, _) in &part.published {
                needs.ports = true;
                needs.bound_ports |= publish.host_ip.is_some();
                needs.ranges |= publish.is_range();
            }
            let balanced = part
                .port_options
                .iter()
                .filter(|(_, options)| options.is_balanced);
            needs
                .balanced
                .extend(balanced.map(|(publish, _)| publish.protocol));
        }
        needs
    }
}
