//! Deletes conntrack entries that lead to the wrong place. Conntrack keeps translating a connection
//! for as long as packets arrive. So the packets of a client that never pauses would get lost, or
//! reach somebody else's container.

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use anyhow::{Context, Result};
use overlay_api::Publish;
use overlay_common::wire::PROTO_TCP;
use overlay_core::policy::PortRange;
use overlay_netfilter::conntrack::{self, Filter, Flow};

use super::parts::Parts;
use super::rules::{Backend, Rules, is_addressed, number_of};
use crate::host_firewall::inspect::labelled_addresses;

/// Each filter makes the kernel walk its whole table. Beyond this many, one walk for all is faster.
const MAX_FILTERS: usize = 16;

/// A protocol number, and a port or range of the host.
type Port = (u8, PortRange);
/// A published port or range, with its backends.
type Entry = (Publish, Vec<Backend>);

/// Deletes the entries that a change of rules has made stale. Returns how many. With `all_ports`,
/// it does not rely on `before` having been in effect. The unchanged `parts` may keep a connection too.
///
/// # Errors
/// Returns an error if the kernel refuses.
pub fn forget((before, now): (&Rules, &Rules), parts: &Parts, all_ports: bool) -> Result<usize> {
    let change = Change::new(before, now);
    let filters = change.filters(all_ports);
    if filters.is_empty() {
        return Ok(0);
    }
    // Listing them reads all interfaces, and few flows need them.
    let own = OnceCell::new();
    let is_own = |ip| {
        let own = own.get_or_init(own_addresses);
        own.as_ref().is_ok_and(|own| own.contains(&ip))
    };
    let wanted = LazyCell::new(|| Ports::of(parts.wanted().flat_map(entries)));
    let has_lost_backend = |flow: &Flow| change.is_stale(flow, is_own) && !wanted.leads(flow);
    let is_stale = |flow: &Flow| change.freed.contains(&flow.from.ip()) || has_lost_backend(flow);
    let delete = |filter| conntrack::delete(filter, is_stale);
    let count = filters.into_iter().map(delete).sum::<Result<_, _>>()?;
    own.into_inner().transpose()?;
    Ok(count)
}

/// The addresses of all interfaces of this host.
pub(super) fn own_addresses() -> Result<Vec<IpAddr>> {
    let all = labelled_addresses().context("this host's addresses")?;
    Ok(all.map(|(_, address)| address.ip()).collect())
}

/// Published ports, for lookups by port.
struct Ports<'a> {
    all: HashMap<Port, Vec<&'a Entry>>,
    ranges: Vec<&'a Entry>,
}

impl<'a> Ports<'a> {
    fn of(entries: impl IntoIterator<Item = &'a Entry>) -> Ports<'a> {
        let (mut all, mut ranges) = (HashMap::<Port, Vec<_>>::new(), Vec::new());
        for entry @ (publish, _) in entries {
            let port = (number_of(publish.protocol), publish.host_ports());
            all.entry(port).or_default().push(entry);
            ranges.extend(publish.is_range().then_some(entry));
        }
        Ports { all, ranges }
    }

    /// The ports and ranges that a flow is addressed to.
    fn find(&self, flow: &Flow) -> impl Iterator<Item = &'a Entry> {
        let port = (flow.protocol, PortRange::one(flow.to.port()));
        let entries = self.all.get(&port).into_iter().flatten();
        let entries = entries.chain(&self.ranges).copied();
        entries.filter(|(publish, _)| is_addressed(publish, flow.protocol, flow.to))
    }

    /// Whether a flow leads to one of its port's backends, which may be draining.
    fn leads(&self, flow: &Flow) -> bool {
        self.find(flow).any(|(publish, backends)| {
            let index = flow.to.port() - publish.host_port;
            backends.iter().any(|backend| {
                backend.via == flow.by.ip()
                    && backend.port.checked_add(index) == Some(flow.by.port())
            })
        })
    }
}

struct Change<'a> {
    before: Ports<'a>,
    now: Ports<'a>,
    /// Those of `now` that take new connections.
    published: Ports<'a>,
    /// The addresses of the containers that are gone.
    freed: HashSet<IpAddr>,
}

impl<'a> Change<'a> {
    fn new(before: &'a Rules, now: &'a Rules) -> Change<'a> {
        let gone = before.containers.difference(&now.containers);
        Change {
            before: Ports::of(entries(before)),
            now: Ports::of(entries(now)),
            published: Ports::of(&now.published),
            freed: gone.map(|(ip, _)| *ip).collect(),
        }
    }

    /// The filters that find all entries which may be stale.
    fn filters(&self, all_ports: bool) -> Vec<Filter> {
        let ports = self.before.all.keys().chain(self.now.all.keys());
        let ports = ports.filter(|port| all_ports || self.may_have_stale_flows(port));
        let ports: BTreeSet<&Port> = ports.collect();
        // The kernel has no filter for a range.
        if ports.iter().any(|(_, ports)| ports.first != ports.last) {
            return vec![Filter::All];
        }
        let to_port = |&(protocol, ports): &Port| Filter::ToPort {
            protocol,
            port: ports.first,
        };
        let mut filters: Vec<Filter> = ports.into_iter().map(to_port).collect();
        filters.extend(self.freed.iter().filter_map(|ip| match ip {
            IpAddr::V4(ip) => Some(Filter::From(*ip)),
            IpAddr::V6(_) => None,
        }));
        filters.extend(
            self.freed
                .iter()
                .any(IpAddr::is_ipv6)
                .then_some(Filter::Ipv6),
        );
        if filters.len() > MAX_FILTERS {
            return vec![Filter::All];
        }
        filters
    }

    /// A TCP connection that is refused leaves no entry behind, so only one that led to a backend
    /// can go stale. A UDP client may have been sending since before it had one.
    fn may_have_stale_flows(&self, port: &Port) -> bool {
        let (before, now) = (self.before.all.get(port), self.now.all.get(port));
        if port.0 != PROTO_TCP {
            return before != now;
        }
        !targets(before).is_subset(&targets(now))
    }

    fn is_stale(&self, flow: &Flow, is_own: impl Fn(IpAddr) -> bool) -> bool {
        // Translations by others are left alone, and so are connections to another host's port.
        let is_ours = || self.published.find(flow).next().is_some() && is_own(flow.to.ip());
        // An earlier agent's TCP connection may lead to a task whose own agent is down, and so can't
        // announce it. An untranslated one may lead to `docker-proxy`. Without a server, both end by themselves.
        let is_tcp = flow.protocol == PROTO_TCP;
        !self.now.leads(flow) && (self.before.leads(flow) || !is_tcp && is_ours())
    }
}

/// All ports that may have connections.
fn entries(rules: &Rules) -> impl Iterator<Item = &Entry> {
    rules.published.iter().chain(&rules.kept)
}

/// The host's addresses at which a port is published, each with the backends that it leads to.
fn targets(entries: Option<&Vec<&Entry>>) -> HashSet<(Option<IpAddr>, [IpAddr; 2], u16)> {
    let targets = entries
        .into_iter()
        .flatten()
        .flat_map(|(publish, backends)| {
            backends
                .iter()
                .map(|it| (publish.host_ip, [it.ip, it.via], it.port))
        });
    targets.collect()
}

#[cfg(test)]
mod tests {
    use overlay_common::wire::PROTO_UDP;

    use super::*;

    fn is_stale(flow: &Flow, before: &Rules, now: &Rules, own: &[IpAddr]) -> bool {
        Change::new(before, now).is_stale(flow, |ip| own.contains(&ip))
    }

    fn rules(published: &[(&str, &str)]) -> Rules {
        let published = published.iter().map(|(publish, to)| {
            let publish: Publish = publish.parse().unwrap();
            let backend = Backend {
                ip: to.parse().unwrap(),
                via: to.parse().unwrap(),
                port: publish.port,
                draining: false,
            };
            (publish, vec![backend])
        });
        Rules {
            published: published.collect(),
            ..Rules::default()
        }
    }

    fn flow(to: &str, by: &str) -> Flow {
        Flow {
            protocol: PROTO_UDP,
            from: "203.0.113.9:40000".parse().unwrap(),
            to: to.parse().unwrap(),
            by: by.parse().unwrap(),
            reply_to: "203.0.113.9:40000".parse().unwrap(),
        }
    }

    #[test]
    fn what_leads_elsewhere_is_stale() {
        let (old, new) = (("514:514/udp", "10.0.0.50"), ("514:514/udp", "10.0.0.51"));
        let (old, new, none) = (rules(&[old]), rules(&[new]), rules(&[]));
        let own = ["172.31.1.5".parse().unwrap()];
        let to_old = flow("172.31.1.5:514", "10.0.0.50:514");
        assert!(!is_stale(&to_old, &none, &old, &own), "it leads there");
        assert!(
            is_stale(&to_old, &old, &none, &own),
            "nothing is published any more"
        );
        assert!(is_stale(&to_old, &old, &new, &own));
        assert!(is_stale(&to_old, &none, &new, &own), "an earlier agent's");
        let to_host = flow("172.31.1.5:514", "172.31.1.5:514");
        assert!(
            is_stale(&to_host, &none, &new, &own),
            "begun before it was published"
        );
        assert!(!is_stale(&to_host, &none, &none, &own));
        let through = flow("203.0.113.9:514", "203.0.113.9:514");
        assert!(
            !is_stale(&through, &none, &new, &own),
            "another host's port"
        );
        let dockers = flow("172.31.1.5:8080", "172.17.0.2:80");
        assert!(!is_stale(&dockers, &old, &new, &own), "somebody else's");
        let tcp = Flow {
            protocol: PROTO_TCP,
            ..flow("172.31.1.5:514", "10.0.0.50:514")
        };
        assert!(!is_stale(&tcp, &old, &new, &own));
    }

    #[test]
    fn a_tcp_connection_to_a_task_that_is_not_known_yet_stays() {
        let (unknown, now) = (rules(&[]), rules(&[("8080:80", "10.0.0.51")]));
        let own = ["172.31.1.5".parse().unwrap()];
        let tcp = |by| Flow {
            protocol: PROTO_TCP,
            ..flow("172.31.1.5:8080", by)
        };
        let to_task = tcp("10.0.0.50:80");
        assert!(!is_stale(&to_task, &unknown, &now, &own));
        let known = rules(&[("8080:80", "10.0.0.50")]);
        assert!(is_stale(&to_task, &known, &now, &own), "it has left");
        let to_proxy = tcp("172.31.1.5:8080");
        assert!(!is_stale(&to_proxy, &unknown, &now, &own), "a switch");
        assert!(!is_stale(&to_proxy, &known, &now, &own), "a task has left");
    }

    #[test]
    fn a_draining_backend_keeps_its_connections() {
        let ready = rules(&[("0.0.0.0:514:514/udp", "10.0.0.50")]);
        let mut draining = ready.clone();
        draining.published[0].1[0].draining = true;
        let own = ["172.31.1.5".parse().unwrap()];
        let open = flow("172.31.1.5:514", "10.0.0.50:514");
        assert!(!is_stale(&open, &ready, &draining, &own));
        assert!(is_stale(&open, &draining, &rules(&[]), &own));
    }

    #[test]
    fn a_task_keeps_the_flows_of_a_port_that_it_has_lost_until_it_ends() {
        let old = rules(&[("514:514/udp", "10.0.0.50")]);
        let own = ["172.31.1.5".parse().unwrap()];
        let open = flow("172.31.1.5:514", "10.0.0.50:514");
        for ended in [rules(&[]), rules(&[("514:514/udp", "10.0.0.51")])] {
            let stopping = Rules {
                kept: old.published.clone(),
                ..ended.clone()
            };
            assert!(!is_stale(&open, &old, &stopping, &own));
            assert!(is_stale(&open, &stopping, &ended, &own));
            assert_eq!(Change::new(&stopping, &ended).filters(false).len(), 1);
        }
    }

    #[test]
    fn flows_stay_while_a_range_leads_to_the_same_port() {
        let range = |publish| rules(&[(publish, "10.0.0.50")]);
        let old = range("5000-5099:6000-6099/udp");
        let own = ["172.31.1.5".parse().unwrap()];
        let open = flow("172.31.1.5:5050", "10.0.0.50:6050");
        for (now, stale) in [
            ("5000-5999:6000-6999/udp", false),
            ("5050:6050/udp", false),
            ("5000-5049:6000-6049/udp", true),
            ("5000-5099:6001-6100/udp", true),
            ("5000-5099:6000-6099/tcp", true),
        ] {
            assert_eq!(is_stale(&open, &old, &range(now), &own), stale, "{now}");
            assert_eq!(Change::new(&old, &range(now)).filters(false), [Filter::All]);
        }
        assert_eq!(Change::new(&old, &old).filters(false), []);
    }

    #[test]
    fn the_kernel_is_asked_only_for_what_has_changed() {
        let (old, new) = (("53:53/udp", "10.0.0.50"), ("80:80", "10.0.0.51"));
        let (without, with) = (rules(&[old]), rules(&[old, new]));
        assert_eq!(Change::new(&without, &with).filters(false), []);
        let udp = Filter::ToPort {
            protocol: PROTO_UDP,
            port: 53,
        };
        assert_eq!(Change::new(&rules(&[]), &without).filters(false), [udp]);
        let (mut before, mut now) = (with, without);
        assert_eq!(Change::new(&now, &now).filters(false), []);
        // Another container has got the address.
        before.containers.insert(([10, 0, 0, 9].into(), 7));
        now.containers.insert(([10, 0, 0, 9].into(), 8));
        let port = Filter::ToPort {
            protocol: PROTO_TCP,
            port: 80,
        };
        let from = Filter::From([10, 0, 0, 9].into());
        assert_eq!(Change::new(&before, &now).filters(false), [port, from]);
    }
}
