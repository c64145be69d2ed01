//! Finds the addresses in a response.

use std::net::IpAddr;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record};

use crate::Question;
use crate::question::printable_name;

/// The most CNAME records that are followed. Resolvers give up earlier.
const MAX_ALIASES: usize = 32;

/// The addresses that a response gives to the question's name, each with its TTL in seconds. Records of
/// other names only count if CNAME records lead to them.
pub fn addresses_in(question: &Question, response: &[u8]) -> Vec<(IpAddr, u32)> {
    let message = Message::from_vec(response).ok();
    let message = message.filter(|it| it.metadata.response_code == ResponseCode::NoError);
    let records = message.map_or(Vec::new(), |it| it.answers);
    let (mut name, mut ttl) = (question.query.name(), u32::MAX);
    for _ in 0..MAX_ALIASES {
        let alias = records.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *name => Some((&target.0, record.ttl)),
            _ => None,
        });
        let Some((target, own_ttl)) = alias else {
            break;
        };
        (name, ttl) = (target, ttl.min(own_ttl));
    }
    let address = |it: &Record| Some((it.data.ip_addr()?.to_canonical(), ttl.min(it.ttl)));
    let its = records.iter().filter(|record| record.name == *name);
    its.filter_map(address).collect()
}

/// The name in a search domain to which a response completes a short name. See [`ForwardOptions::search`](crate::ForwardOptions::search).
pub fn completed_name(question: &Question, response: &[u8]) -> Option<String> {
    let short = Some(question.name()).filter(|name| !name.contains('.'))?;
    match &Message::from_vec(response).ok()?.answers.first()?.data {
        RData::CNAME(target) => {
            Some(printable_name(target)).filter(|full| full.split('.').next() == Some(&short))
        }
        _ => None,
    }
}

/// Whether a response says something about its name, and not that the resolver has failed.
pub fn is_answer(response: &[u8]) -> bool {
    let code = response
        .get(3)
        .map(|flags| ResponseCode::from_low(flags & 0xf));
    matches!(code, Some(ResponseCode::NoError | ResponseCode::NXDomain))
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::rdata::CNAME;
    use hickory_proto::rr::{Name, RecordType};

    use super::*;
    use crate::Transport;

    fn question(name: Name) -> Question {
        let mut query = Message::query();
        query.add_query(Query::query(name, RecordType::A));
        Question::parse(&query.to_vec().unwrap(), Transport::Tcp).unwrap()
    }

    fn found(records: &[(&str, u32, &str)]) -> Vec<(String, u32)> {
        let name = |text| Name::from_ascii(text).unwrap();
        let question = question(name("API.example.com."));
        let mut response = question.response(ResponseCode::NoError);
        for (owner, ttl, data) in records {
            let alias = |_| RData::CNAME(CNAME(name(data)));
            let data = data.parse::<IpAddr>().map_or_else(alias, RData::from);
            response.add_answer(Record::from_rdata(name(owner), *ttl, data));
        }
        let all = addresses_in(&question, &response.to_vec().unwrap());
        all.into_iter()
            .map(|(ip, ttl)| (ip.to_string(), ttl))
            .collect()
    }

    #[test]
    fn only_the_end_of_the_chain_counts() {
        let records = [
            ("edge.cdn.net.", 300, "192.0.2.1"),
            ("other.example.com.", 300, "192.0.2.9"),
            ("eu.CDN.net.", 60, "edge.cdn.net."),
            ("api.example.com.", 900, "eu.cdn.net."),
            ("edge.cdn.net.", 5, "2001:db8::1"),
        ];
        assert_eq!(
            found(&records),
            [("192.0.2.1".into(), 60), ("2001:db8::1".into(), 5)]
        );
        assert_eq!(found(&[("api.example.com.", 1, "api.example.com.")]), []);
    }

    #[test]
    fn a_dot_within_a_label_makes_no_subdomain() {
        let name = Name::from_labels([&b"Evil.example"[..], b"com"]).unwrap();
        assert_eq!(question(name).name(), "evil?example.com");
    }
}
