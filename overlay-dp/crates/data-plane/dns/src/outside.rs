//! Repeats the responses that a container has got for outside names. No I/O.
//!
//! They come through Docker's resolver, which also has names of its own. Those may change at any time, so a response
//! is not repeated if it could be about one.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};

use crate::answer::Random;
use crate::question::LIMIT;
use crate::swarm::DOCKERS_TTL;

/// The maximum age of a response, whatever its TTL is.
const MAX_AGE: Duration = Duration::from_secs(30);
/// The number of responses after which a client's table starts over.
const CAPACITY: usize = 256;
/// The length of a message's id, in bytes.
const ID_LEN: usize = 2;
/// Where a message's header has the number of its answers.
const ANSWER_COUNT: std::ops::Range<usize> = 6..8;

/// When a query is made.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The time.
    pub time: Instant,
    /// The [version of the names](crate::Names::serial). After a change, a container may have an outside name.
    pub serial: u32,
}

/// One client's responses, with the moments of their queries. The key is the whole query except for its id, so
/// a response has the right flags, options and size.
#[derive(Debug, Default)]
pub struct OutsideAnswers(HashMap<Vec<u8>, Entry>);

#[derive(Debug)]
struct Entry {
    response: Vec<u8>,
    sent: Moment,
    reorderings: Reorderings,
}

/// Whether each of the last responses had its predecessor's addresses in another order, latest first.
///
/// Many clients take the first address. Some resolvers therefore list the best one first, and others rotate them.
/// One comparison doesn't tell which: a preference may change, and a random order may recur.
#[derive(Clone, Copy, Debug, Default)]
struct Reorderings([Option<bool>; 3]);

impl Reorderings {
    /// Adds the comparison of two responses. It starts over if they have different addresses.
    fn compare(self, earlier: &[u8], later: &[u8]) -> Reorderings {
        // Fewer records have no order, and need no parsing.
        if later.get(ANSWER_COUNT) < Some(&[0, 2]) {
            return Reorderings::default();
        }
        let [earlier, later] = [earlier, later].map(|response| {
            Message::from_vec(response).map_or(Vec::new(), |message| addresses(&message).collect())
        });
        if BTreeSet::from_iter(&earlier) != BTreeSet::from_iter(&later) {
            return Reorderings::default();
        }
        let [last, previous, _] = self.0;
        Reorderings([Some(earlier != later), last, previous])
    }

    /// Whether the resolver rotates the addresses, or `None` if that isn't clear yet.
    fn is_rotated(self) -> Option<bool> {
        match self.0.iter().filter(|seen| **seen == Some(true)).count() {
            0 if !self.0.contains(&None) => Some(false),
            0 | 1 => None,
            _ => Some(true),
        }
    }
}

impl OutsideAnswers {
    /// Keeps the response to a UDP query that was sent at `sent`. It is only parsed when the query is repeated.
    pub fn record(&mut self, query: &[u8], response: &[u8], sent: Moment) {
        let is_small = query.len() + response.len() <= LIMIT.into();
        if let Some(key) = query.get(ID_LEN..).filter(|_| is_small) {
            let earlier = self.0.remove(key);
            let compare = |earlier: Entry| earlier.reorderings.compare(&earlier.response, response);
            if self.0.len() >= CAPACITY {
                self.0.clear();
            }
            let entry = Entry {
                response: response.to_vec(),
                sent,
                reorderings: earlier.map(compare).unwrap_or_default(),
            };
            self.0.insert(key.to_vec(), entry);
        }
    }

    /// Repeats the response to an earlier query, with what is left of its TTLs. `seed` is random, and orders
    /// the addresses if their resolver rotates them.
    pub fn respond(&self, query: &[u8], now: Moment, seed: u64) -> Option<Vec<u8>> {
        let (id, key) = query.split_first_chunk::<ID_LEN>()?;
        let Entry {
            response: original,
            sent,
            reorderings,
        } = self.0.get(key)?;
        let age = now.time - sent.time;
        if age >= MAX_AGE || now.serial != sent.serial {
            return None;
        }
        let mut message = Message::from_vec(original).ok().filter(is_from_outside)?;
        // Rounded up, so that no client keeps a record for longer than its owner has allowed.
        let age = age.as_secs() as u32 + 1;
        let sections = [
            &mut message.answers,
            &mut message.authorities,
            &mut message.additionals,
        ];
        for record in sections.into_iter().flatten() {
            record.ttl = lifetime(record).checked_sub(age)?;
        }
        message.metadata.id = u16::from_be_bytes(*id);
        if addresses(&message).count() > 1 && reorderings.is_rotated()? {
            let is_same_set = |one: &Record, next: &Record| {
                one.record_type().is_ip_addr() && one.name == next.name
            };
            for set in message.answers.chunk_by_mut(is_same_set) {
                Random(seed).shuffle(set);
            }
        }
        let fits = |response: &Vec<u8>| response.len() <= original.len().max(512);
        message.to_vec().ok().filter(fits)
    }
}

fn addresses(message: &Message) -> impl Iterator<Item = IpAddr> {
    let answers = message.answers.iter();
    answers.filter_map(|record| record.data.ip_addr())
}

/// Whether a response says that an outside name exists. A container may get a missing name next, or one with a
/// single label, such as the top-level domain `app`.
fn is_from_outside(message: &Message) -> bool {
    let is_soa = |record: &Record| matches!(record.data, RData::SOA(_));
    // A CNAME alone is a negative answer, which only an SOA record gives a lifetime (RFC 2308 sections 2.2 and 5).
    let is_requested = |record: &Record| {
        let mut types = message.queries.iter().map(|query| query.query_type());
        types.any(|requested| [record.record_type(), RecordType::ANY].contains(&requested))
    };
    message.metadata.response_code == ResponseCode::NoError
        && !message.metadata.truncation
        && message
            .queries
            .iter()
            .all(|query| query.name().iter().count() > 1)
        && message
            .answers
            .iter()
            .all(|record| record.ttl != DOCKERS_TTL)
        && (message.answers.iter().any(is_requested) || message.authorities.iter().any(is_soa))
}

/// How long a record counts, in seconds (RFC 2308 section 5, RFC 2181 section 8).
fn lifetime(record: &Record) -> u32 {
    match &record.data {
        _ if i32::try_from(record.ttl).is_err() => 0,
        RData::SOA(soa) => record.ttl.min(soa.minimum),
        _ => record.ttl,
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::Name;
    use hickory_proto::rr::rdata::{CNAME, SOA};

    use super::*;

    /// A response with an address for each of the TTLs. Without any, it has an SOA record for 5 s.
    fn response(name: &str, ttls: &[u32]) -> Message {
        let (name, mut message) = (Name::from_ascii(name).unwrap(), Message::query());
        message.add_query(Query::query(name.clone(), RecordType::A));
        for (host, ttl) in (1..).zip(ttls) {
            message.add_answer(Record::from_rdata(
                name.clone(),
                *ttl,
                IpAddr::from([192, 0, 2, host]).into(),
            ));
        }
        if ttls.is_empty() {
            let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 5);
            message.add_authority(Record::from_rdata(name, 900, RData::SOA(soa)));
        }
        message
    }

    fn repeated(response: &Message, millis: u64, seed: u64) -> Option<Message> {
        let (mut answers, time) = (OutsideAnswers::default(), Instant::now());
        let mut now = Moment { time, serial: 1 };
        // Only the order of several addresses takes more than one response to learn.
        let count = if addresses(response).count() > 1 {
            4
        } else {
            1
        };
        for _ in 0..count {
            answers.record(b"\0\x01query", &response.to_vec().unwrap(), now);
        }
        now.time += Duration::from_millis(millis);
        let changed = Moment { serial: 2, ..now };
        assert_eq!(answers.respond(b"\0\x01query", changed, seed), None);
        assert_eq!(answers.respond(b"\0\x01other", now, seed), None);
        let message = Message::from_vec(&answers.respond(b"\0\x07query", now, seed)?).unwrap();
        assert_eq!(message.metadata.id, 7);
        Some(message)
    }

    #[test]
    fn a_response_lasts_for_its_shortest_ttl_and_at_most_30_seconds() {
        let ttl = |ttls, millis| {
            let message = repeated(&response("a.test.", ttls), millis, 0)?;
            message.all_sections().map(|record| record.ttl).min()
        };
        assert_eq!(
            [0, 9_999, 10_000].map(|millis| ttl(&[60, 10], millis)),
            [Some(9), Some(0), None]
        );
        assert_eq!(
            [29_999, 30_000].map(|millis| ttl(&[60], millis)),
            [Some(30), None]
        );
        assert_eq!(
            [4_999, 5_000].map(|millis| ttl(&[], millis)),
            [Some(0), None]
        );
        assert_eq!([ttl(&[0], 0), ttl(&[u32::MAX], 0)], [None; 2]);
    }

    #[test]
    fn what_may_be_about_a_container_or_is_incomplete_is_not_repeated() {
        let changes: [fn(&mut Message); 4] = [
            |message| message.metadata.response_code = ResponseCode::NXDomain,
            |message| message.metadata.response_code = ResponseCode::ServFail,
            |message| message.metadata.truncation = true,
            |message| message.authorities.clear(),
        ];
        for change in changes {
            let mut message = response("a.test.", &[]);
            change(&mut message);
            assert_eq!(repeated(&message, 0, 0), None);
        }
        assert_eq!(repeated(&response("app.", &[]), 0, 0), None);
        assert_eq!(repeated(&response("db.back.", &[DOCKERS_TTL]), 0, 0), None);
    }

    #[test]
    fn a_cname_without_an_address_needs_an_soa_record() {
        let mut message = response("a.test.", &[]);
        let [name, target] = ["a.test.", "b.test."].map(|name| Name::from_ascii(name).unwrap());
        message.add_answer(Record::from_rdata(name, 60, RData::CNAME(CNAME(target))));
        assert!(repeated(&message, 4_999, 0).is_some());
        assert_eq!(repeated(&message, 5_000, 0), None);
        message.authorities.clear();
        assert_eq!(repeated(&message, 0, 0), None);
        message.add_answers(response("b.test.", &[60]).answers);
        assert!(repeated(&message, 0, 0).is_some());
    }

    /// The hosts that come first in repeated responses, after the resolver has listed these.
    fn first_hosts(lists: &[&[u8]]) -> Vec<u8> {
        let (mut answers, time) = (OutsideAnswers::default(), Instant::now());
        let now = Moment { time, serial: 1 };
        for hosts in lists {
            let mut message = response("a.test.", &[60; 3]);
            let records = hosts
                .iter()
                .map(|host| &message.answers[usize::from(host - 1)]);
            message.answers = records.cloned().collect();
            answers.record(b"\0\x01query", &message.to_vec().unwrap(), now);
        }
        let first = |seed| {
            let message = Message::from_vec(&answers.respond(b"\0\x01query", now, seed)?).unwrap();
            match addresses(&message).next().unwrap() {
                IpAddr::V4(ip) => Some(ip.octets()[3]),
                IpAddr::V6(ip) => panic!("{ip}"),
            }
        };
        Vec::from_iter(BTreeSet::from_iter((0..30).filter_map(first)))
    }

    #[test]
    fn addresses_keep_their_order_unless_the_resolver_rotates_them() {
        let (near, far): (&[u8], &[u8]) = (&[1, 2], &[2, 1]);
        let cases: [(&[&[u8]], &[u8]); 9] = [
            (&[&[1]], &[1]),
            (&[near; 3], &[]),
            (&[near; 4], &[1]),
            (&[near, far, near], &[1, 2]),
            (&[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]], &[1, 2, 3]),
            // A preference that changes once is no rotation.
            (&[near, near, near, near, far], &[]),
            (&[near, far, far, far, far], &[2]),
            // Neither is a rotation that has ended.
            (&[near, far, near, near, near, near], &[1]),
            (&[near, far, near, &[1, 3]], &[]),
        ];
        for (lists, expected) in cases {
            assert_eq!(first_hosts(lists), expected, "{lists:?}");
        }
    }
}
