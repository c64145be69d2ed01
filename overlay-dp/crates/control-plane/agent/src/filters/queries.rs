//! The part of a container's table that keeps data from leaving in the names of DNS queries.
//!
//! The agent refuses such queries. Docker's resolver gets them while the agent is down, and would forward them from the host's
//! namespace. So only the names that can carry no data out reach that resolver.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_common::resolver::{AGENT, DOCKER};
use overlay_common::wire::PROTO_UDP;
use overlay_core::policy::DomainPattern;
use overlay_dns::AGENT_MARK;
use overlay_netfilter::nftables::Field::{Destination, Protocol, Source};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Status, Table, Value};

use super::verdicts::DENIED;
use crate::nft::{add, of};

/// The offset of a query's name from the UDP header.
const NAME_OFFSET: usize = 8 + 12;
const MAX_LABEL: u8 = 63;
/// The prefix with which Swarm lists a service's tasks.
const TASKS: &[u8] = b"\x05tasks";

/// Adds the chains. `allowed` are the names in the container's policies.
pub fn add_to(table: &mut Table, allowed: &BTreeSet<DomainPattern>) {
    let query = of(Family::Ipv4, Rule::new()).is(Destination(Family::Ipv4), IpAddr::from(DOCKER));
    // The agent's own queries aren't intercepted, so the container must not use its address.
    let from_agent = query.clone().is(Source(Family::Ipv4), IpAddr::from(AGENT));
    let new = from_agent.clone().conntrack(Status::New);
    let base = BaseChain::filter(Hook::Input, 0);
    let rules = [
        new.clone().has_mark(AGENT_MARK).accept(),
        new.goto(DENIED),
        from_agent.accept(),
        // Only the agent's sockets are transparent.
        query.clone().to_transparent_socket().accept(),
        query.clone().has_syn().goto(DENIED),
        query
            .is(Protocol, Value::protocol(PROTO_UDP))
            .goto("query-for-docker"),
    ];
    add(table, "queries", base, rules);

    let mut rules = Vec::new();
    // A name with a single label is a container's or a service's, and leads to nobody's server.
    for prefix in [&[], TASKS] {
        for len in 1..=MAX_LABEL {
            let start = [prefix, &[len]].concat();
            let end = NAME_OFFSET + start.len() + usize::from(len);
            rules.push(
                Rule::new()
                    .has_bytes(NAME_OFFSET, &start)
                    .has_bytes(end, &[0])
                    .accept(),
            );
        }
    }
    for name in allowed.iter().filter_map(DomainPattern::name) {
        let labels = name.split('.').chain([""]);
        let encoded = labels.flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
        rules.push(
            Rule::new()
                .has_bytes(NAME_OFFSET, &Vec::from_iter(encoded))
                .accept(),
        );
    }
    rules.push(Rule::new().goto(DENIED));
    add(table, "query-for-docker", None, rules);
}
