//! Commands that create and remove networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::grants::holding_hosts;
use super::subnets::Subnets;
use crate::cluster_state::{
    Change, ClusterState, FIRST_VNI, MAX_LABELS, MAX_NETWORKS, MAX_PIECES, NetworkSpec,
    OffsetRange, Refusal,
};
use crate::format::Only;
use crate::model::{Differences, Encryption, Ingress, Multicast, Network, Subnet, Vni, check_name};
use crate::policy::DefaultAction;

/// Returns the network for a spec, and the offsets from which its addresses are assigned
/// automatically.
pub(super) fn plan(
    state: &ClusterState,
    spec: &NetworkSpec,
    avoid: &[IpNetwork],
    ula: [u8; 6],
    next_vni: u32,
) -> Result<(Network, OffsetRange), Refusal> {
    check_name(&spec.name)?;
    if state.network_named(&spec.name).is_some() {
        return Err(Refusal::NetworkExists(spec.name.clone()));
    }
    if state.networks().count() >= MAX_NETWORKS {
        return Err(Refusal::TooManyNetworks);
    }
    if avoid.len() > MAX_PIECES {
        return Err(Refusal::TooLong);
    }
    check_labels(&spec.labels)?;
    let given4 = one_of_family(&spec.subnets, "subnet", |subnet| subnet.is_ipv4())?;
    let given6 = one_of_family(&spec.subnets, "subnet", |subnet| subnet.is_ipv6())?;
    let subnets = Subnets::new(state, avoid, ula);
    for subnet in &spec.subnets {
        subnets.check(*subnet, spec.swarm_subnet() != Some(*subnet))?;
    }
    let only6 = given6.is_some() && given4.is_none() && !spec.ipv6;
    let subnet4 = match given4 {
        None if !only6 => Some(subnets.free_v4()?),
        given => given,
    };
    let subnet6 = match given6 {
        None if spec.ipv6 => Some(subnets.free_v6()?),
        given => given,
    };
    let mut families = [subnet4, subnet6]
        .into_iter()
        .flatten()
        .map(|subnet| family(subnet, spec));
    let first = families.next().ok_or(Refusal::NoSubnet)??;
    let second = families.next().transpose()?;
    drop(families);

    let network = Network {
        name: spec.name.clone(),
        vni: free_vni(state, spec.vni, next_vni)?,
        subnet: first.subnet,
        gateway: first.gateway,
        ipv6: second,
        internal: spec.internal,
        encrypted: spec.encrypted || state.encrypts_all,
        multicast: spec.multicast,
        labels: spec.labels.clone(),
        switched: Encryption::Off,
    };
    if let Some(gateway) = spec
        .gateways
        .iter()
        .find(|ip| network.gateways().all(|gateway| gateway != **ip))
    {
        return Err(Refusal::Gateway(*gateway));
    }
    let chosen = match spec.ip_range {
        None => network.usable(),
        Some(range) => chosen_from(&network, range)?,
    };
    Ok((network, chosen))
}

impl ClusterState {
    /// The request that creates a network again as it is now.
    pub fn spec_of(&self, vni: Vni) -> Option<NetworkSpec> {
        let network = self.network(vni)?;
        let (subnets, gateways) = network
            .subnets()
            .map(|family| (family.subnet, family.gateway))
            .unzip();
        Some(NetworkSpec {
            name: network.name.clone(),
            subnets,
            gateways,
            ip_range: self.ip_range(network),
            vni: Some(vni),
            internal: network.internal,
            encrypted: network.encrypted,
            multicast: network.multicast,
            labels: network.labels.clone(),
            policy_default: self.default_action(vni),
            ..NetworkSpec::default()
        })
    }

    /// The `--ip-range` with which a network was created; `None` if there was none.
    fn ip_range(&self, network: &Network) -> Option<IpNetwork> {
        let chosen = self.chosen_from(network.vni)?;
        if chosen == network.usable() {
            return None;
        }
        let first = *network.address_at(chosen.first).first()?;
        let widest = network.subnet_of(first)?.subnet.prefix();
        let mut ranges = (widest..=128).filter_map(|prefix| {
            let around = IpNetwork::new(first, prefix).ok()?;
            IpNetwork::new(around.network(), prefix).ok()
        });
        ranges.find(|range| chosen_from(network, *range) == Ok(chosen))
    }

    /// How a network differs from one that `spec` could have created.
    pub fn network_differences(&self, network: &Network, spec: &NetworkSpec) -> Differences {
        let is_given = |v4| spec.subnets.iter().any(|subnet| subnet.is_ipv4() == v4);
        let has = |v4| network.gateways().any(|ip| ip.is_ipv4() == v4);
        let wants_ipv4 = spec.ipv6 || is_given(true) || !is_given(false);
        let chosen = match spec.ip_range {
            None => Some(network.usable()),
            Some(range) => chosen_from(network, range).ok(),
        };
        // Ranges that are written differently may select the same addresses.
        let range = match self.chosen_from(network.vni) == chosen {
            true => spec.ip_range,
            false => self.ip_range(network),
        };
        let labels = |all: &BTreeMap<String, String>| {
            let pairs = all.iter().map(|(name, value)| format!("{name}={value}"));
            pairs.collect::<Vec<_>>()
        };
        let multicast = |mode: Option<Multicast>| mode.map_or("default", Multicast::name);
        let subnets = network.subnets().map(|family| family.subnet);
        // It may be changed later, so only one that is asked for counts.
        let default =
            (spec.policy_default != DefaultAction::Allow).then(|| spec.policy_default.name());
        Differences::default()
            .chosen("subnet", subnets, &spec.subnets)
            .chosen("gateway", network.gateways(), &spec.gateways)
            .set("ip-range", range, spec.ip_range)
            .value("ipv4", has(true), wants_ipv4)
            .value("ipv6", has(false), spec.ipv6 || is_given(false))
            .chosen("vni", [network.vni], spec.vni)
            .value("internal", network.internal, spec.internal)
            .value(
                "encrypted",
                network.encrypted,
                spec.encrypted || self.encrypts_all,
            )
            .value(
                "multicast",
                multicast(network.multicast),
                multicast(spec.multicast),
            )
            .chosen(
                "policy-default",
                [self.default_action(network.vni).name()],
                default,
            )
            .set("labels", labels(&network.labels), labels(&spec.labels))
    }
}

fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    let odd = |(name, value): &(&String, &String)| {
        name.is_empty()
            || name.contains('=')
            || name.chars().chain(value.chars()).any(char::is_control)
    };
    if let Some((name, _)) = labels.iter().find(odd) {
        return Err(Refusal::Label(name.escape_debug().to_string()));
    }
    let size: usize = labels
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    match size > MAX_LABELS {
        true => Err(Refusal::LongLabels),
        false => Ok(()),
    }
}

pub(super) fn remove(
    state: &ClusterState,
    name: &str,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    let pool = state.pools.values().find(|pool| pool.network.name == name);
    let pool = pool.ok_or_else(|| Refusal::NoNetwork(name.to_owned()))?;
    let its = state.services().filter(|s| s.vni == pool.network.vni);
    let (copies, own): (Vec<_>, Vec<_>) = its.partition(|service| service.swarm.is_some());
    let services: Vec<&str> = own.iter().take(5).map(|it| it.name.as_str()).collect();
    if !services.is_empty() {
        return Err(Refusal::HasServices {
            network: name.to_owned(),
            services: services.join(", "),
        });
    }
    if state.is_in_use(pool.network.vni) {
        return Err(Refusal::InUse {
            network: name.to_owned(),
            hosts: holding_hosts(state, pool),
        });
    }
    changes.extend(copies.iter().map(|it| Change::ServiceGone(it.name.clone())));
    changes.push(Change::NetworkGone(pool.network.vni));
    Ok(())
}

/// See [`Command::NetworkIngress`](crate::cluster_state::Command::NetworkIngress).
pub(super) fn set_ingress(
    state: &ClusterState,
    name: &str,
    ingress: Ingress,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    let network = named(state, name)?;
    if !network.is_swarm() {
        return Err(Refusal::NotSwarm(name.to_owned(), Only));
    }
    if state.ingress(network.vni) != Some(ingress) {
        changes.push(Change::NetworkIngress(network.vni, ingress, Only));
    }
    Ok(())
}

/// Gives the network to every host's Docker. Succeeds without a change if that is already so.
pub(super) fn everywhere(
    state: &ClusterState,
    name: &str,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    let vni = named(state, name)?.vni;
    if !state.is_everywhere(vni) {
        changes.push(Change::NetworkEverywhere(vni));
    }
    Ok(())
}

/// See [`Command::NetworkSwitch`](crate::cluster_state::Command::NetworkSwitch).
pub(super) fn switch(
    state: &ClusterState,
    name: &str,
    to: Encryption,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    let network = named(state, name)?;
    let (vni, since) = (network.vni, Only);
    if state.is_large(vni) {
        return Err(Refusal::TooLargeToEncrypt {
            network: name.to_owned(),
            most: crate::model::MAX_MESH as u32,
            since,
        });
    }
    // Never more than one step, because hosts that are two steps apart lose each other's frames.
    if let Some(to) = network.encryption().next().filter(|next| *next <= to) {
        changes.push(Change::NetworkSwitched { vni, to, since });
    }
    Ok(())
}

/// The network with exactly this name.
pub(super) fn named<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Network, Refusal> {
    let network = state.network_named(name);
    network.ok_or_else(|| Refusal::NoNetwork(name.to_owned()))
}

/// Returns the item of an address family, if there is one. Refuses if there are several.
fn one_of_family<T: Copy>(
    given: &[T],
    what: &str,
    family: impl Fn(&T) -> bool,
) -> Result<Option<T>, Refusal> {
    let mut of_family = given.iter().filter(|item| family(item));
    let first = of_family.next().copied();
    match of_family.next() {
        Some(_) => Err(Refusal::Family {
            what: what.to_owned(),
        }),
        None => Ok(first),
    }
}

/// Returns a subnet with its gateway: the requested one, or else the subnet's first address.
fn family(subnet: IpNetwork, spec: &NetworkSpec) -> Result<Subnet, Refusal> {
    let first = match subnet.network() {
        IpAddr::V4(ip) => IpAddr::V4(ip.to_bits().wrapping_add(1).into()),
        IpAddr::V6(ip) => IpAddr::V6(ip.to_bits().wrapping_add(1).into()),
    };
    let given = one_of_family(&spec.gateways, "gateway", |ip| {
        ip.is_ipv4() == subnet.is_ipv4()
    })?;
    let gateway = given.unwrap_or(first);
    let family = Subnet { subnet, gateway };
    match family.offset_of(gateway) {
        Some(offset) if family.usable().contains(offset) => Ok(family),
        _ => Err(Refusal::Gateway(gateway)),
    }
}

/// Converts `--ip-range` to offsets.
fn chosen_from(network: &Network, range: IpNetwork) -> Result<OffsetRange, Refusal> {
    if range.ip() != range.network() {
        return Err(Refusal::HostBits {
            subnet: range,
            network: range.network(),
            prefix: range.prefix(),
        });
    }
    let bad = || Refusal::IpRange(range);
    let first = network.offset_of(range.network()).ok_or_else(bad)?;
    let family = network.subnet_of(range.network()).ok_or_else(bad)?;
    if range.prefix() < family.subnet.prefix() {
        return Err(bad());
    }
    // Offsets that don't fit in 32 bits can't be used.
    let last = family.offset_of(range.broadcast()).unwrap_or(u32::MAX);
    let chosen = OffsetRange { first, last }
        .intersection(network.usable())
        .ok_or_else(bad)?;
    if network.gateway_offsets().gaps(chosen).next().is_none() {
        return Err(bad());
    }
    Ok(chosen)
}

fn free_vni(state: &ClusterState, wanted: Option<Vni>, next: u32) -> Result<Vni, Refusal> {
    if let Some(vni) = wanted {
        return match state.network(vni) {
            Some(network) => Err(Refusal::VniTaken {
                vni,
                network: network.name.clone(),
            }),
            None => Ok(vni),
        };
    }
    let start = next.clamp(FIRST_VNI, Vni::MAX.get() + 1);
    let mut candidates = (start..=Vni::MAX.get())
        .chain(FIRST_VNI..start)
        .filter_map(Vni::new);
    // This ends soon, because no more VNIs are taken than there are networks.
    candidates
        .find(|vni| state.network(*vni).is_none())
        .ok_or(Refusal::NoVniLeft)
}
