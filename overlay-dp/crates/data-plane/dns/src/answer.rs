//! Turns a message into its answer.

use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{HINFO, PTR, SOA, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use overlay_core::backends::{BackendSet, Health};
use overlay_core::model::placeholder::is_placeholder;
use overlay_core::model::{Endpoint, ServicePort, Vni};

use crate::encode;
use crate::find::{Fit, Found, find_in_all};
use crate::names::{Key, Names, Zone};
use crate::question::{Question, Transport, Unfit};

/// What to do with a message.
#[derive(Debug)]
pub enum Outcome {
    /// Send this answer: the name is ours.
    Answer {
        /// The encoded message.
        bytes: Vec<u8>,
        /// Whether the name exists.
        found: bool,
    },
    /// The overlay has no such name, but the network may be called like a real domain that has it.
    Unknown {
        /// The answer if nobody else knows the name either.
        bytes: Vec<u8>,
        /// The question to forward.
        question: Box<Question>,
        /// Whether the name is below a [private](is_private_domain) one, and must not leave the host.
        is_private: bool,
    },
    /// Send this error: something is wrong with the message.
    Unfit(Vec<u8>),
    /// The name isn't ours: forward the question.
    Forward(Box<Question>),
    /// Don't answer: this isn't a question.
    Ignore,
}

/// Answers a message from a client on these networks. The first network that has the name decides.
/// `seed` is random, and selects which of many addresses come first.
pub fn answer(
    names: &Names,
    networks: &[Vni],
    message: &[u8],
    transport: Transport,
    seed: u64,
) -> Outcome {
    let question = match Question::parse(message, transport) {
        Ok(question) => question,
        Err(Unfit::Ignore) => return Outcome::Ignore,
        Err(Unfit::Reply(reply)) => return Outcome::Unfit(reply),
    };
    let Some((zone, found)) = find_in_all(names, networks, question.query.name()) else {
        return Outcome::Forward(Box::new(question));
    };
    let answering = Answering {
        names,
        zone,
        question: &question,
        seed,
    };
    let bytes = answering.encode(&found);
    let is_elsewhere = match found {
        Found::Apex => question.query.query_type() != RecordType::SOA,
        _ => found == Found::Elsewhere,
    };
    match is_elsewhere {
        true => Outcome::Unknown {
            bytes,
            question: Box::new(question),
            is_private: found == Found::Elsewhere && is_private_domain(&zone.apex),
        },
        false => Outcome::Answer {
            bytes,
            found: found.exists(),
        },
    }
}

/// Answers a message whose name `target_of` knows as another name for something on these networks.
pub fn answer_link(
    names: &Names,
    networks: &[Vni],
    (message, transport): (&[u8], Transport),
    target_of: impl FnOnce(&str) -> Option<String>,
    seed: u64,
) -> Option<Vec<u8>> {
    let question = &Question::parse(message, transport).ok()?;
    let (zone, found) = find_in_all(names, networks, &to_dns(&target_of(&question.name())?)?)?;
    let answering = Answering {
        names,
        zone,
        question,
        seed,
    };
    found.exists().then(|| answering.encode(&found))
}

/// Whether no real domain can be called like this network. Top-level domains consist of letters, or
/// begin with `xn--` (RFC 1123 section 2.1, RFC 5890).
///
/// Only such a name is safe as a search domain. With any other, the short name of a container that
/// is gone can't be told from a query for that domain.
pub fn is_private_domain(network: &str) -> bool {
    !network.contains('.')
        && !network.bytes().all(|byte| byte.is_ascii_alphabetic())
        && !network.to_ascii_lowercase().starts_with("xn--")
}

/// Whether another resolver's response to an [`Outcome::Unknown`] gives way to ours. A resolver that
/// fails doesn't prove that a name doesn't exist, unless the name `is_private`.
pub fn confirms_absence(response: Option<&[u8]>, is_private: bool) -> bool {
    match response
        .and_then(|it| it.get(3))
        .map(|it| ResponseCode::from_low(it & 0xf))
    {
        Some(ResponseCode::NXDomain) => true,
        Some(ResponseCode::ServFail | ResponseCode::Refused) | None => is_private,
        Some(_) => false,
    }
}

fn address_record(ip: IpAddr) -> Option<RData> {
    // A link-local address is useless without a zone.
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!is_link_local).then(|| RData::from(ip))
}

/// One answer in the making.
struct Answering<'a> {
    names: &'a Names,
    zone: &'a Zone,
    question: &'a Question,
    seed: u64,
}

impl Answering<'_> {
    fn encode(&self, found: &Found<'_>) -> Vec<u8> {
        let code = match found.exists() {
            true => ResponseCode::NoError,
            false => ResponseCode::NXDomain,
        };
        let mut message = self.question.response(code);
        message.metadata.authoritative = true;
        message.metadata.checking_disabled = false;
        let (records, additional) = self.records(found);
        if records.is_empty() {
            message.add_authority(self.soa());
            return encode::shorten(message, self.question);
        }
        let bytes = encode::with_answers(&message, &records, 0, &additional, self.question.limit());
        bytes.unwrap_or_else(|| self.question.failure())
    }

    /// The records that answer the question, and additional ones.
    fn records(&self, found: &Found<'_>) -> (Vec<RData>, Vec<Record>) {
        let exists = found.exists();
        let records = match (self.question.query.query_type(), found) {
            // RFC 8482 section 4.2.
            (RecordType::ANY, _) if exists => {
                vec![RData::HINFO(HINFO::new("RFC8482".into(), String::new()))]
            }
            (RecordType::A | RecordType::AAAA, Found::Endpoints(keys)) => self
                .shuffled(keys)
                .flat_map(|endpoint| endpoint.ips.iter().filter_map(|ip| self.address(*ip)))
                .take(encode::too_many(self.question))
                .collect(),
            (RecordType::A | RecordType::AAAA, Found::Vips(vips)) => {
                vips.ips.iter().filter_map(|ip| self.address(*ip)).collect()
            }
            (RecordType::A | RecordType::AAAA, Found::Gateway) => {
                let gateways = self.zone.gateways();
                gateways.filter_map(|ip| self.address(ip)).collect()
            }
            (RecordType::PTR, Found::Address(keys)) => {
                let names = keys.iter().filter_map(|key| self.zone.endpoint(key));
                let names = names.filter_map(|endpoint| self.full_name(&endpoint.name));
                names.map(|name| RData::PTR(PTR(name))).collect()
            }
            (RecordType::PTR, Found::VipAddress(vips)) => {
                let name = self.full_name(&vips.name);
                name.into_iter().map(|name| RData::PTR(PTR(name))).collect()
            }
            (RecordType::PTR, Found::GatewayAddress) => {
                let name = self.full_name("gateway");
                name.into_iter().map(|name| RData::PTR(PTR(name))).collect()
            }
            (RecordType::SRV, Found::Tasks(keys, fit)) => return self.tasks(keys, Some(*fit)),
            (RecordType::SRV, Found::Endpoints(keys)) => return self.tasks(keys, None),
            (RecordType::SRV, Found::Vips(vips)) => {
                let keys = self.zone.tasks(&vips.name.to_ascii_lowercase());
                return self.tasks(keys.unwrap_or_default(), None);
            }
            (RecordType::SOA, Found::Apex) => vec![self.soa().data],
            _ => Vec::new(),
        };
        (records, Vec::new())
    }

    /// One record for each port of each task, and the tasks' addresses.
    fn tasks(&self, keys: &[Key], fit: Option<Fit>) -> (Vec<RData>, Vec<Record>) {
        let (mut records, mut additional) = (Vec::new(), Vec::new());
        for endpoint in self.shuffled(keys) {
            if records.len() >= encode::too_many(self.question) {
                break;
            }
            let ports = self.ports(endpoint, fit);
            let Some(name) = self.full_name(&endpoint.name).filter(|_| !ports.is_empty()) else {
                continue;
            };
            let addresses = endpoint.ips.iter().copied().filter_map(address_record);
            additional.extend(addresses.map(|data| Record::from_rdata(name.clone(), 0, data)));
            let record = |port| RData::SRV(SRV::new(0, 1, port, name.clone()));
            records.extend(ports.into_iter().map(record));
        }
        (records, additional)
    }

    /// The task's ports, as published by its service. If none matches, the task may still listen on
    /// one: then it is port 0, for unknown. What is no task has a port only if the question names a protocol.
    fn ports(&self, endpoint: &Endpoint, fit: Option<Fit>) -> Vec<u16> {
        let published = self.names.published_of(endpoint).iter();
        let fitting = published.filter(|it| fit.is_none_or(|fit| fit.protocol == it.protocol));
        // A response has no room for all ports of a range, so the first stands for them.
        let port = |it: &ServicePort| match fit.and_then(|fit| fit.port) {
            Some(asked) => it.ports().contains(asked).then_some(asked),
            None => Some(it.port),
        };
        let mut ports: Vec<u16> = fitting.filter_map(port).collect();
        ports.sort_unstable();
        ports.dedup();
        if ports.is_empty() && (fit.is_some() || endpoint.service.is_some()) {
            ports.push(0);
        }
        ports
    }

    /// A record for an address, if it is of the family asked for.
    fn address(&self, ip: IpAddr) -> Option<RData> {
        address_record(ip).filter(|data| data.record_type() == self.question.query.query_type())
    }

    /// The endpoints in random order. Draining tasks are left out.
    fn shuffled<'a>(&'a self, keys: &'a [Key]) -> impl Iterator<Item = &'a Endpoint> {
        let health = |key: &'a Key| {
            let is_silent = self.names.silent_hosts.contains(&key.0);
            Some((
                key,
                Health::of(self.zone.endpoint(key)?).with_silence(is_silent),
            ))
        };
        let all: BackendSet<&Key> = keys.iter().filter_map(health).collect();
        let mut chosen: Vec<&Key> = all.ready().copied().collect();
        Random(self.seed).shuffle(&mut chosen);
        let endpoints = chosen.into_iter();
        endpoints.filter_map(|key| self.zone.endpoint(key))
    }

    /// `<name>.<network>`; `None` for the few names that DNS can't express, such as `a..b`, and
    /// for placeholders.
    fn full_name(&self, name: &str) -> Option<Name> {
        let network = self
            .zone
            .network
            .as_ref()
            .filter(|_| !is_placeholder(name))?;
        to_dns(&format!("{name}.{}", network.name))
    }

    /// The network is the zone of all names that end with its name. Any other name is a zone of its
    /// own.
    fn soa(&self) -> Record {
        let name = self.question.query.name();
        let apex = self.zone.network.as_ref();
        let apex = apex.and_then(|network| to_dns(&network.name));
        let apex = apex.filter(|apex| apex.zone_of(name));
        let primary = self.full_name("gateway").unwrap_or_else(Name::root);
        let people = self.full_name("hostmaster").unwrap_or_else(Name::root);
        let soa = SOA::new(primary, people, self.names.serial(), 0, 0, 0, 0);
        Record::from_rdata(apex.unwrap_or_else(|| name.clone()), 0, RData::SOA(soa))
    }
}

/// A name in lower case. The labels are passed as bytes, because hickory-proto's rules for text forbid
/// `_`, which containers' names may have.
pub(crate) fn to_dns(name: &str) -> Option<Name> {
    let name = name.to_ascii_lowercase();
    Name::from_labels(name.split('.').map(str::as_bytes)).ok()
}

/// SplitMix64, which is good enough for spreading load.
pub(crate) struct Random(pub u64);

impl Random {
    /// Puts items in a random order.
    pub fn shuffle<T>(mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }

    /// A number below `end`, or 0 if there is none.
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^= x >> 31;
        usize::try_from(x % (end.max(1) as u64)).unwrap_or(0)
    }
}
