//! Answers queries for Swarm's services without waiting for Docker's resolver. No I/O.
//!
//! [`Names`] lacks the networks of other drivers, plain containers' aliases, and the priorities of a container's networks.
//! Where these could matter, Docker confirms each answer once. An answer ends with any change of the names, and Docker
//! renews it in the background for the changes that they don't show.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};

use crate::answer::Random;
use crate::swarm::DOCKERS_TTL;
use crate::wire::is_truncated;
use crate::{Names, Question, ServiceName, addresses_in, encode};

/// The age from which a query has a confirmation renewed.
const RENEW_AFTER: Duration = Duration::from_secs(1);
/// Docker's gossip may lag behind ours, so a confirmation lasts as long as the answer had been stable, within these
/// bounds. Docker's own TTL is ten minutes.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
const MAX_LIFETIME: Duration = Duration::from_secs(60);
/// The number of answers after which a client's table starts over.
const CAPACITY: usize = 1024;

/// The answers that Docker's resolver has confirmed for one client, or that the tasks prove.
#[derive(Debug, Default)]
pub struct ConfirmedAnswers(HashMap<(String, RecordType), Entry>);

/// A response from [`ConfirmedAnswers`].
#[derive(Debug)]
pub struct Confirmed {
    /// The encoded message.
    pub response: Vec<u8>,
    /// Whether the caller must ask Docker again, and [record](ConfirmedAnswers::record) the result.
    pub needs_renewal: bool,
}

#[derive(Debug)]
struct Entry {
    /// In ascending order.
    records: Vec<RData>,
    /// The containers behind those addresses that aren't the service's.
    containers: Vec<(IpAddr, String)>,
    ttl: u32,
    /// The version of the names for which this holds.
    serial: u32,
    stable_since: Instant,
    renew_at: Instant,
    expires: Instant,
}

impl ConfirmedAnswers {
    /// Returns the response to a question, unless Docker must be asked first. `seed` is random, and orders the addresses.
    pub fn respond(
        &mut self,
        names: &Names,
        question: &Question,
        now: Instant,
        seed: u64,
    ) -> Option<Confirmed> {
        let entry = self.0.get_mut(&key(question))?;
        if entry.serial != names.serial() || now >= entry.expires {
            return None;
        }
        let response = encode_whole(question, entry.records.clone(), entry.ttl, seed)?;
        let needs_renewal = now >= entry.renew_at;
        if needs_renewal {
            entry.renew_at = now + RENEW_AFTER;
        }
        Some(Confirmed {
            response,
            needs_renewal,
        })
    }

    /// Returns and records the response if nobody else could have the name. The client must have no other networks
    /// than those in which `service` was looked for.
    pub fn prove(&mut self, service: &ServiceName<'_>, now: Instant, seed: u64) -> Option<Vec<u8>> {
        let records = Vec::from_iter(service.proven_addresses()?.map(RData::from));
        let response = encode_whole(service.question, records.clone(), DOCKERS_TTL, seed)?;
        let entry = Entry::new(records, DOCKERS_TTL, service.serial(), now);
        self.insert(key(service.question), entry);
        Some(response)
    }

    /// Returns those addresses of an expired confirmation that still have the name. This is for when Docker is slow.
    pub fn respond_expired(&self, service: &ServiceName<'_>, seed: u64) -> Option<Vec<u8>> {
        let entry = self.0.get(&key(service.question))?;
        let mut records = entry.records.clone();
        let has_same_container = |ip| {
            let mut known = entry.containers.iter();
            known.any(|(own, name)| *own == ip && service.container_at(ip) == Some(name))
        };
        records.retain(|record| {
            record
                .ip_addr()
                .is_some_and(|ip| service.owns(ip) || has_same_container(ip))
        });
        if records.is_empty() && !entry.records.is_empty() {
            return None;
        }
        encode_whole(service.question, records, 0, seed)
    }

    /// Ends a confirmation, because Docker no longer has the name.
    pub fn remove(&mut self, question: &Question) {
        self.0.remove(&key(question));
    }

    /// Records Docker's [corrected](ServiceName::correct) response to a query that was sent when the names had this
    /// `serial`. It only counts if the names will show when one of its addresses is withdrawn.
    pub fn record(
        &mut self,
        service: &ServiceName<'_>,
        serial: u32,
        response: &[u8],
        now: Instant,
    ) {
        if is_truncated(response) {
            return;
        }
        let (key, mut addresses) = (
            key(service.question),
            addresses_in(service.question, response),
        );
        let previous = self.0.remove(&key);
        if !service.exists() || !addresses.iter().all(|(ip, _)| service.tracks(*ip)) {
            return;
        }
        addresses.sort_unstable();
        let records = Vec::from_iter(addresses.iter().map(|(ip, _)| RData::from(*ip)));
        let stable_since = previous
            .filter(|previous| previous.serial == serial && previous.records == records)
            .map_or(now, |previous| previous.stable_since);
        let others = addresses.iter().filter(|(ip, _)| !service.owns(*ip));
        let ttl = addresses.first().map_or(0, |(_, ttl)| *ttl);
        let entry = Entry {
            containers: others
                .filter_map(|(ip, _)| Some((*ip, service.container_at(*ip)?.to_owned())))
                .collect(),
            stable_since,
            expires: now + (now - stable_since).clamp(MIN_LIFETIME, MAX_LIFETIME),
            ..Entry::new(records, ttl, serial, now)
        };
        self.insert(key, entry);
    }

    fn insert(&mut self, key: (String, RecordType), entry: Entry) {
        if self.0.len() >= CAPACITY {
            self.0.clear();
        }
        self.0.insert(key, entry);
    }
}

impl Entry {
    /// An answer that is new at `now`.
    fn new(records: Vec<RData>, ttl: u32, serial: u32, now: Instant) -> Entry {
        Entry {
            records,
            containers: Vec::new(),
            ttl,
            serial,
            stable_since: now,
            renew_at: now + RENEW_AFTER,
            expires: now + MIN_LIFETIME,
        }
    }
}

/// Returns `None` if not all records fit. Docker's response has no OPT record, so they may still fit in that one.
fn encode_whole(
    question: &Question,
    mut records: Vec<RData>,
    ttl: u32,
    seed: u64,
) -> Option<Vec<u8>> {
    Random(seed).shuffle(&mut records);
    let message = question.response(ResponseCode::NoError);
    encode::with_answers(&message, &records, ttl, &[], question.loopback_limit())
        .filter(|response| !is_truncated(response))
}

fn key(question: &Question) -> (String, RecordType) {
    (question.name(), question.query.query_type())
}
