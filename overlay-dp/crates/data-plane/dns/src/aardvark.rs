//! The names on podman's bridges, from the files that netavark writes for aardvark-dns:
//! <https://github.com/containers/aardvark-dns/blob/main/config.md>.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RData;
use hickory_proto::rr::rdata::PTR;

use crate::answer::to_dns;
use crate::encode;
use crate::question::Question;

/// The search domain of containers on a bridge.
const DOMAIN: &str = ".dns.podman";

/// A bridge network with DNS.
#[derive(Debug, PartialEq, Eq)]
pub struct Bridge {
    /// The addresses at which aardvark-dns listens.
    pub gateways: Vec<IpAddr>,
    /// The resolvers of `podman network create --dns`.
    pub servers: Vec<IpAddr>,
    /// Whether it has no way out.
    pub is_internal: bool,
    /// By their ids.
    containers: BTreeMap<String, Container>,
}

#[derive(Debug, PartialEq, Eq)]
struct Container {
    ips: Vec<IpAddr>,
    /// In lower case.
    names: Vec<String>,
    /// The resolvers of `podman run --dns` or containers.conf.
    servers: Vec<IpAddr>,
}

impl Bridge {
    /// Parses a network's file. Returns `None` if it is something else, and skips invalid lines.
    pub fn parse(file_name: &str, text: &str) -> Option<Bridge> {
        let mut lines = text.lines().map(|line| line.split(' '));
        let mut header = lines.next()?;
        let containers = lines.filter_map(|mut fields| {
            let id = fields.next()?.to_owned();
            let ips = [addresses(fields.next()?), addresses(fields.next()?)].concat();
            let names = fields
                .next()?
                .split(',')
                .map(str::to_ascii_lowercase)
                .collect();
            let servers = addresses(fields.next().unwrap_or_default());
            Some((
                id,
                Container {
                    ips,
                    names,
                    servers,
                },
            ))
        });
        let bridge = Bridge {
            gateways: addresses(header.next()?),
            servers: addresses(header.next().unwrap_or_default()),
            is_internal: file_name.ends_with("%int"),
            containers: containers.collect(),
        };
        (!bridge.gateways.is_empty()).then_some(bridge)
    }

    /// The own resolvers of the container with this id.
    pub fn servers_of(&self, id: &str) -> &[IpAddr] {
        self.containers
            .get(id)
            .map_or(&[], |container| &container.servers)
    }

    /// Whether the container with this id is on it.
    pub fn has(&self, id: &str) -> bool {
        self.containers.contains_key(id)
    }
}

/// The response to a container on these bridges, if the name is theirs to answer.
pub fn answer(bridges: &[Arc<Bridge>], question: &Question) -> Option<Vec<u8>> {
    bridges.first()?;
    let full = question.name();
    let short = full.strip_suffix(DOMAIN);
    let address = question.query.name().parse_arpa_name().ok();
    let mut records = Vec::new();
    for Container { ips, names, .. } in bridges.iter().flat_map(|bridge| bridge.containers.values())
    {
        if address.is_some_and(|address| ips.contains(&address.addr())) {
            records.extend(
                names
                    .iter()
                    .filter_map(|name| Some(RData::PTR(PTR(to_dns(name)?)))),
            );
        } else if names.iter().any(|name| name == short.unwrap_or(&full)) {
            records.extend(ips.iter().copied().map(RData::from));
        }
    }
    if records.is_empty() {
        return short.map(|_| question.no_such_name());
    }
    records.retain(|record| record.record_type() == question.query.query_type());
    let message = question.response(ResponseCode::NoError);
    encode::with_answers(&message, &records, 0, &[], question.limit())
}

/// The valid addresses in a list with commas.
pub fn addresses(list: &str) -> Vec<IpAddr> {
    list.split(',').filter_map(|ip| ip.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses_in;

    #[test]
    fn names_are_found_with_and_without_the_domain() {
        let text =
            "10.89.0.1 192.0.2.53\n7b 10.89.0.2  Web,www\nbroken\n8c  fd00::3 db 192.0.2.54\n";
        let bridges = [Arc::new(Bridge::parse("shop", text).unwrap())];
        assert_eq!(bridges[0].servers, addresses("192.0.2.53"));
        assert_eq!(bridges[0].servers_of("8c"), addresses("192.0.2.54"));
        assert!(bridges[0].servers_of("7b").is_empty());
        assert!(bridges[0].has("8c") && !bridges[0].has("broken"));
        for (name, expected) in [
            ("web", Some("10.89.0.2")),
            ("WWW.dns.podman", Some("10.89.0.2")),
            ("db", Some("")),
            ("gone.dns.podman", Some("")),
            ("example.com", None),
        ] {
            let question = &Question::for_addresses(name)[0];
            let found = answer(&bridges, question).map(|bytes| addresses_in(question, &bytes));
            let ips = found.map(|found| found.into_iter().map(|(ip, _)| ip).collect());
            assert_eq!(ips, expected.map(addresses), "{name}");
        }
        assert_eq!(Bridge::parse("aardvark.pid", "1234"), None);
    }
}
