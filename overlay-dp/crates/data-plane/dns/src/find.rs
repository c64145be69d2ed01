//! Finds out what a name stands for.

use std::net::IpAddr;

use hickory_proto::rr::Name;
use ipnetwork::IpNetwork;
use overlay_core::model::{Protocol, Vni};

use super::names::{Key, Names, Vips, Zone};
use super::question::printable_name;

/// What a name stands for, if it is ours.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found<'a> {
    /// The addresses of these endpoints.
    Endpoints(&'a [Key]),
    /// A service's own addresses.
    Vips(&'a Vips),
    /// The gateway's addresses.
    Gateway,
    /// SRV records for these endpoints, with matching ports.
    Tasks(&'a [Key], Fit),
    /// An address of these endpoints.
    Address(&'a [Key]),
    /// An address of this service's own.
    VipAddress(&'a Vips),
    /// The gateway's address.
    GatewayAddress,
    /// The network itself.
    Apex,
    /// The name has no records, but there are names below it.
    Parent,
    /// There is no such name.
    Nothing,
    /// There is no such name here, but a real domain with the network's name may have it.
    Elsewhere,
}

impl Found<'_> {
    /// Whether the name exists here.
    pub fn exists(&self) -> bool {
        !matches!(self, Found::Nothing | Found::Elsewhere)
    }
}

/// The ports that a name with a protocol in it asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fit {
    pub protocol: Protocol,
    /// `None` for any port.
    pub port: Option<u16>,
}

/// What `name` stands for to a client on these networks; `None` if it isn't ours to answer. The
/// first network that has records for it decides.
pub(crate) fn find_in_all<'a>(
    names: &'a Names,
    networks: &[Vni],
    name: &Name,
) -> Option<(&'a Zone, Found<'a>)> {
    let zones = || networks.iter().filter_map(|vni| names.zone(*vni));
    let all = zones().filter_map(|zone| Some((zone, find(names, zone, name)?)));
    let (zone, found) = all.min_by_key(|(_, found)| match found {
        Found::Apex | Found::Parent => 1,
        Found::Nothing | Found::Elsewhere => 2,
        _ => 0,
    })?;
    // A client that tries its search domains asks for `db.front` before `db.back`. That must not
    // wait for the host's resolvers.
    if found == Found::Elsewhere
        && !zone.apex.contains('.')
        && let Some((short, _)) = printable_name(name).rsplit_once('.')
        && zones().any(|other| other.below(short).is_some())
    {
        return Some((zone, Found::Nothing));
    }
    Some((zone, found))
}

/// What `name` stands for in one network.
fn find<'a>(names: &'a Names, zone: &'a Zone, name: &Name) -> Option<Found<'a>> {
    if let Ok(prefix) = name.parse_arpa_name() {
        let prefix = IpNetwork::new(prefix.addr(), prefix.prefix_len()).ok()?;
        return reverse(names, zone, prefix);
    }
    let name = printable_name(name);
    // Endpoints come first, since their names may have dots too.
    if let Some(found) = zone.below(&name) {
        return Some(found);
    }
    if name == zone.apex {
        return Some(Found::Apex);
    }
    let rest = name.strip_suffix(&zone.apex)?.strip_suffix('.')?;
    let found = zone.below(rest).or_else(|| match rest {
        "gateway" => Some(Found::Gateway),
        "tasks" | "_tcp" | "_udp" if zone.has_services() => Some(Found::Parent),
        _ if zone.is_parent(rest) => Some(Found::Parent),
        _ => None,
    });
    Some(found.unwrap_or(Found::Elsewhere))
}

impl Zone {
    /// What a name stands for within the network.
    fn below(&self, name: &str) -> Option<Found<'_>> {
        // Before a task of the same name: clients know the service's name.
        if let Some(vips) = self.vips(name) {
            return Some(Found::Vips(vips));
        }
        if let Some(keys) = self.called(name) {
            return Some(Found::Endpoints(keys));
        }
        if let Some(keys) = name.strip_prefix("tasks.").and_then(|s| self.tasks(s)) {
            return Some(Found::Endpoints(keys));
        }
        // `_http._tcp.web`, `_80._tcp.web` or, if nothing follows, `_web._tcp`.
        let mut labels = name.splitn(3, '.');
        let first = labels.next()?.strip_prefix('_')?;
        let protocol = match labels.next()? {
            "_tcp" => Protocol::Tcp,
            "_udp" => Protocol::Udp,
            _ => return None,
        };
        let (service, port) = match labels.next() {
            None => (first, None),
            Some(of) => (of, first.parse().ok()),
        };
        let fit = Fit { protocol, port };
        let keys = self.tasks(service).or_else(|| self.called(service));
        keys.map(|keys| Found::Tasks(keys, fit))
    }
}

/// What an address stands for, or a prefix.
fn reverse<'a>(names: &'a Names, zone: &'a Zone, prefix: IpNetwork) -> Option<Found<'a>> {
    let whole = match prefix {
        IpNetwork::V4(_) => 32,
        IpNetwork::V6(_) => 128,
    };
    if prefix.prefix() == whole {
        let ip = prefix.ip();
        if let Some(keys) = zone.at(ip) {
            return Some(Found::Address(keys));
        }
        if let Some(vips) = zone.vips_at(ip) {
            return Some(Found::VipAddress(vips));
        }
        let is_gateway = zone.gateways().any(|gateway| gateway == ip);
        if is_gateway && zone.called("gateway").is_none() {
            return Some(Found::GatewayAddress);
        }
    }
    if !names.is_inside(prefix) {
        return None;
    }
    // Only whole addresses have names. A prefix counts as their parent, even if it has none.
    match prefix.prefix() < whole {
        true => Some(Found::Parent),
        false => Some(Found::Nothing),
    }
}

impl Zone {
    /// The addresses of the network's gateway.
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.network.iter().flat_map(|network| network.gateways())
    }
}
