//! Stands in for Docker's resolver where it has forgotten one of Swarm's services, or some of its tasks.
//! Docker's response comes first, because it also knows the networks of other drivers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, RecordType};
use ipnetwork::IpNetwork;
use overlay_core::model::{HostId, Vni};

use crate::names::Zone;
use crate::{Names, Question, addresses_in, encode, find};

/// The mark of the agent's own queries to Docker's resolver. Setting a mark needs a capability.
pub const AGENT_MARK: u32 = 0x2000_0000;
/// A TSIG record (RFC 8945) without a name or data.
const SIGNATURE: [u8; 11] = [0, 0, 250, 0, 255, 0, 0, 0, 0, 0, 0];
/// The offset of the low byte of ARCOUNT in a message.
const ADDITIONAL_COUNT: usize = 11;

/// What the endpoints of Swarm's tasks don't show.
#[derive(Debug, Default)]
pub struct SwarmNames {
    /// The services by network and alias, all in lower case.
    aliases: BTreeMap<(Vni, String), BTreeSet<String>>,
    /// The hosts whose agents are down. Docker knows better which of their tasks still run.
    pub(crate) down_hosts: BTreeSet<HostId>,
}

/// The IPv4 addresses of a service's name, or of `tasks.NAME`.
#[derive(Clone, Debug)]
pub struct SwarmAnswer {
    /// The version of the names in which they were found.
    pub(crate) serial: u32,
    ips: BTreeSet<IpAddr>,
    /// The network's subnet, if all of these are VIPs.
    vip_subnet: Option<IpNetwork>,
}

/// Keeps Docker's resolver from passing a query on to the host's. It ignores a signature for the names
/// that it knows, and has no key to sign the query again.
pub fn without_forwarding(query: &[u8]) -> Vec<u8> {
    let mut signed = [query, &SIGNATURE].concat();
    if let Some(count) = signed.get_mut(ADDITIONAL_COUNT) {
        *count = count.saturating_add(1);
    }
    signed
}

impl SwarmNames {
    /// Replaces a service's aliases.
    pub fn set_aliases(
        &mut self,
        service: &str,
        before: &[(Vni, String)],
        after: &[(Vni, String)],
    ) {
        let key = |(vni, alias): &(Vni, String)| (*vni, alias.to_ascii_lowercase());
        let service = service.to_ascii_lowercase();
        for key in before.iter().map(key) {
            let mut services = self.aliases.remove(&key).unwrap_or_default();
            services.remove(&service);
            self.aliases
                .extend((!services.is_empty()).then_some((key, services)));
        }
        for key in after.iter().map(key) {
            self.aliases.entry(key).or_default().insert(service.clone());
        }
    }
}

impl SwarmAnswer {
    /// The answer from the first of Swarm's networks in which the name has ready tasks.
    pub fn find(names: &Names, networks: &[Vni], question: &Question) -> Option<SwarmAnswer> {
        if !matches!(
            question.query.query_type(),
            RecordType::A | RecordType::AAAA
        ) {
            return None;
        }
        let full = find::text(question.query.name());
        let (name, wants_vip) = full
            .strip_prefix("tasks.")
            .map_or((&*full, true), |name| (name, false));
        networks
            .iter()
            .filter(|vni| names.is_swarm(**vni))
            .find_map(|vni| {
                let zone = names.zone(*vni)?;
                let name = name
                    .strip_suffix(&format!(".{}", zone.apex))
                    .unwrap_or(name);
                let aliased = names
                    .swarm
                    .aliases
                    .get(&(*vni, name.to_owned()))
                    .into_iter()
                    .flatten();
                let keys = aliased
                    .map(String::as_str)
                    .chain([name])
                    .filter_map(|service| zone.tasks(service))
                    .flatten();
                let tasks = keys
                    .filter(|(host, _)| !names.swarm.down_hosts.contains(host))
                    .filter_map(|key| zone.endpoint(key));
                let mut vip_subnet = zone
                    .network
                    .as_ref()
                    .map(|network| network.subnet)
                    .filter(|_| wants_vip);
                let ips = tasks.filter(|task| !task.unready).filter_map(|task| {
                    vip_subnet = task.swarm_vip.and(vip_subnet);
                    task.swarm_vip
                        .filter(|_| wants_vip)
                        .or(task.ips.first().copied())
                });
                Some(SwarmAnswer {
                    serial: names.serial(),
                    ips: ips.filter(IpAddr::is_ipv4).collect(),
                    vip_subnet,
                })
                .filter(|answer| !answer.ips.is_empty())
            })
    }

    /// Whether each address belongs to the name in one of these networks, or to another ready endpoint there whose agent runs.
    pub(crate) fn tracks_all(
        names: &Names,
        networks: &[Vni],
        question: &Question,
        mut ips: impl Iterator<Item = IpAddr>,
    ) -> bool {
        let answers = networks
            .iter()
            .filter_map(|vni| SwarmAnswer::find(names, &[*vni], question));
        let of_name = BTreeSet::from_iter(answers.flat_map(|answer| answer.ips));
        let is_ready = |zone: &Zone, ip| {
            let owners = zone.at(ip).into_iter().flatten();
            owners
                .filter(|(host, _)| !names.swarm.down_hosts.contains(host))
                .filter_map(|key| zone.endpoint(key))
                .any(|owner| !owner.unready)
        };
        ips.all(|ip| {
            of_name.contains(&ip)
                || networks
                    .iter()
                    .filter_map(|vni| names.zone(*vni))
                    .any(|zone| is_ready(zone, ip))
        })
    }

    /// Returns Docker's response, unless it is a failure, or has only some of these addresses, or a former VIP. `seed` is
    /// random, and selects the first address.
    pub fn complete(&self, question: &Question, dockers: Option<Vec<u8>>, seed: u16) -> Vec<u8> {
        let ours = match question.query.query_type() {
            RecordType::A => &self.ips,
            _ => &BTreeSet::new(),
        };
        let is_complete = |response: &Vec<u8>| {
            let listed: BTreeSet<IpAddr> = addresses_in(question, response)
                .into_iter()
                .map(|(ip, _)| ip)
                .collect();
            // A leader that has started without our plugin assigns new VIPs, which running tasks never learn.
            let is_former_vip = |ip: &IpAddr| {
                self.vip_subnet.is_some_and(|subnet| subnet.contains(*ip)) && !ours.contains(ip)
            };
            Message::from_vec(response)
                .is_ok_and(|message| message.metadata.response_code == ResponseCode::NoError)
                && (listed == *ours || !listed.is_subset(ours) && !listed.iter().all(is_former_vip))
        };
        dockers.filter(is_complete).unwrap_or_else(|| {
            let ips = ours
                .iter()
                .cycle()
                .skip(usize::from(seed) % ours.len().max(1));
            let records: Vec<RData> = ips.take(ours.len()).map(|ip| RData::from(*ip)).collect();
            let message = question.response(ResponseCode::NoError);
            encode::with_answers(&message, &records, 0, &[], question.loopback_limit())
                .unwrap_or_else(|| question.failure())
        })
    }
}
