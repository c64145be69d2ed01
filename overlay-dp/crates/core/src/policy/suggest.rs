//! Turns the connections that hosts have seen in audit mode into allow policies.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    DefaultAction, PolicyAction, PolicyDirection, PolicyProtocol, PolicyRule, PortList, PortRange,
    Selector,
};
use crate::model::{Endpoint, is_same_name};

/// A kind of connection that needs an allow policy, or several with adjacent ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Connection {
    /// The service or container whose policy it needs.
    pub subject: Selector,
    /// The subject's stack or Compose project.
    pub stack: Option<String>,
    /// Whether the subject is also on other networks, which a label would restrict as well.
    pub has_other_networks: bool,
    /// Whether the subject is the server or the client.
    pub direction: PolicyDirection,
    /// The other end.
    pub peer: Selector,
    /// `None` if only a policy for all protocols matches it.
    pub protocol: Option<PolicyProtocol>,
    /// The server's ports.
    pub ports: Option<PortRange>,
    /// Whether it only carries DNS queries that the agent would send itself for `dns:` policies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_lookups: bool,
}

impl Connection {
    /// The rule that allows it.
    pub fn rule(&self) -> PolicyRule {
        let mut rule = PolicyRule::with_peer(self.direction, self.peer.clone());
        rule.set_subject(self.subject.clone());
        (rule.protocol, rule.ports) = (self.protocol, self.ports.map(Into::into));
        rule
    }

    /// Whether it would pass if all of its network's `policies` and the default were enforced. The network's
    /// `endpoints` give names and addresses to its ends.
    pub fn would_pass<'a>(
        &self,
        policies: impl IntoIterator<Item = &'a PolicyRule>,
        default: DefaultAction,
        endpoints: &[&Endpoint],
    ) -> bool {
        let applies = |rule: &&PolicyRule| {
            rule.direction == self.direction && includes(rule.subject(), &self.subject, endpoints)
        };
        let rules = Vec::from_iter(policies.into_iter().filter(applies));
        // One policy must allow all ports of a range, and none may deny any of them.
        let has_ports = |ports: &PortList, action| {
            let matches = |(own, range): (PortRange, &PortRange)| match action {
                PolicyAction::Allow => range.contains(own.first) && range.contains(own.last),
                PolicyAction::Deny => range.first_shared(own).is_some(),
            };
            ports
                .ranges()
                .iter()
                .filter_map(|range| self.ports.zip(Some(range)))
                .any(matches)
        };
        let has_match = |action| {
            rules.iter().any(|rule| {
                rule.action == action
                    && (rule.protocol.is_none() || rule.protocol == self.protocol)
                    && rule
                        .ports
                        .as_ref()
                        .is_none_or(|ports| has_ports(ports, action))
                    && includes(rule.peer(), &self.peer, endpoints)
            })
        };
        let is_open =
            default.with_rules(self.direction, rules.iter().copied()) == DefaultAction::Allow;
        !has_match(PolicyAction::Deny) && (is_open || has_match(PolicyAction::Allow))
    }

    /// Whether the policies that are enforced now drop it, at either end. The arguments are those of
    /// [`Connection::would_pass`].
    pub fn is_denied(
        &self,
        policies: &[PolicyRule],
        mut default: DefaultAction,
        endpoints: &[&Endpoint],
    ) -> bool {
        if default == DefaultAction::Audit {
            default = DefaultAction::Allow;
        }
        let enforced = || policies.iter().filter(|rule| !rule.audit);
        let drops = |end: &Connection| !end.would_pass(enforced(), default, endpoints);
        let mut other = self.clone();
        std::mem::swap(&mut other.subject, &mut other.peer);
        other.direction = match self.direction {
            PolicyDirection::Ingress => PolicyDirection::Egress,
            PolicyDirection::Egress => PolicyDirection::Ingress,
        };
        let has_policies = matches!(self.peer, Selector::Service(_) | Selector::Container(_));
        drops(self) || has_policies && drops(&other)
    }

    /// Widens this one to include the next one in order, unless that would allow anything else.
    fn absorb(&mut self, next: &Connection) -> bool {
        if (&self.subject, self.direction, &self.peer)
            != (&next.subject, next.direction, &next.peer)
        {
            return false;
        }
        match (self.protocol, self.ports.as_mut().zip(next.ports)) {
            (None, _) => true,
            (protocol, _) if protocol != next.protocol => false,
            (_, Some((ports, more))) if more.first.saturating_sub(1) <= ports.last => {
                ports.last = ports.last.max(more.last);
                true
            }
            _ => self.ports.is_none(),
        }
    }
}

/// Whether a policy's selector is known to include all of a recorded end.
fn includes(selector: &Selector, end: &Selector, endpoints: &[&Endpoint]) -> bool {
    let selects = |selector: &Selector, endpoint: &Endpoint| match selector {
        Selector::Service(name) => endpoint.is_task_of(name),
        Selector::Container(name) => is_same_name(&endpoint.name, name),
        Selector::Stack(name) => endpoint.stack.is(name),
        Selector::Addresses(range) => endpoint.ips.iter().any(|ip| range.contains(*ip)),
        Selector::Any | Selector::Outside | Selector::Dns(_) => false,
    };
    let mut members = endpoints
        .iter()
        .filter(|endpoint| !endpoint.router && selects(end, endpoint))
        .peekable();
    match (selector, end) {
        (Selector::Any, _) | (Selector::Outside, Selector::Outside | Selector::Dns(_)) => true,
        (Selector::Service(one), Selector::Service(other))
        | (Selector::Container(one), Selector::Container(other)) => is_same_name(one, other),
        (Selector::Dns(pattern), Selector::Dns(name)) => {
            name.name().is_some_and(|name| pattern.matches(name))
        }
        (Selector::Addresses(range), Selector::Addresses(address)) => range.contains(address.ip()),
        (Selector::Addresses(range), Selector::Outside | Selector::Dns(_)) => range.prefix() == 0,
        (Selector::Outside, Selector::Addresses(_)) => members.peek().is_none(),
        _ => members.peek().is_some() && members.all(|endpoint| selects(selector, endpoint)),
    }
}

/// The fewest policies that allow these connections and no others, ordered by their subjects.
pub fn suggest(seen: impl IntoIterator<Item = Connection>) -> Vec<Connection> {
    let mut all: Vec<Connection> = seen.into_iter().collect();
    // A policy for port 53 would let data leave in queries for any other name.
    let by_name = all
        .iter()
        .filter(|connection| matches!(connection.peer, Selector::Dns(_)));
    let mut by_name: BTreeSet<Selector> = by_name
        .map(|connection| connection.subject.clone())
        .collect();
    for connection in &all {
        if connection.direction == PolicyDirection::Egress
            && !connection.is_for_lookups
            && matches!(connection.peer, Selector::Addresses(_))
        {
            by_name.remove(&connection.subject);
        }
    }
    all.retain(|connection| !connection.is_for_lookups || !by_name.contains(&connection.subject));
    // Hosts may have seen a service before and after it got another network.
    let shared = all.iter().filter(|it| it.has_other_networks);
    let shared: BTreeSet<Selector> = shared.map(|it| it.subject.clone()).collect();
    for connection in &mut all {
        connection.has_other_networks = shared.contains(&connection.subject);
    }
    all.sort();
    all.dedup_by(|next, kept| kept.absorb(next));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use PolicyProtocol::{Icmp, Tcp, Udp};

    fn to_db(peer: &str, protocol: Option<PolicyProtocol>, ports: &str) -> Connection {
        Connection {
            subject: "service:db".parse().unwrap(),
            stack: None,
            has_other_networks: false,
            direction: PolicyDirection::Ingress,
            peer: peer.parse().unwrap(),
            protocol,
            ports: ports.parse().ok(),
            is_for_lookups: false,
        }
    }

    #[test]
    fn a_connection_would_pass_by_the_policies_of_its_subject() {
        for (peer, allowed, ports, expected) in [
            ("service:web", "service:WEB", "80", true),
            ("service:web", "service:web", "81", false),
            ("service:web", "service:api", "80", false),
            ("service:web", "any", "1-99", true),
            ("service:web", "outside", "80", false),
            ("192.0.2.7", "192.0.2.0/24", "80", true),
            ("192.0.2.7", "outside", "80", true),
            ("outside", "192.0.2.0/24", "80", false),
            ("dns:a.example.com", "dns:*.example.com", "80", true),
        ] {
            let rule = PolicyRule {
                audit: true,
                ..to_db(allowed, Some(Tcp), ports).rule()
            };
            assert_eq!(
                to_db(peer, Some(Tcp), "80").would_pass([&rule], DefaultAction::Allow, &[]),
                expected,
                "{peer} {allowed}"
            );
        }
        let seen = to_db("service:web", Some(Tcp), "80");
        let deny = PolicyRule {
            action: PolicyAction::Deny,
            ..seen.rule()
        };
        assert!(
            seen.would_pass([], DefaultAction::Allow, &[])
                && !seen.would_pass([], DefaultAction::Audit, &[])
        );
        assert!(!seen.would_pass([&seen.rule(), &deny], DefaultAction::Audit, &[]));
        let range = to_db("service:web", Some(Tcp), "70-89");
        assert!(range.would_pass([&range.rule()], DefaultAction::Audit, &[]));
        assert!(!range.would_pass(
            [&to_db("any", Some(Tcp), "70").rule()],
            DefaultAction::Audit,
            &[]
        ));
        assert!(!range.would_pass([&deny], DefaultAction::Allow, &[]));
    }

    #[test]
    fn only_enforced_policies_deny_a_connection() {
        let seen = to_db("service:web", Some(Tcp), "80");
        let rule = |port, direction, action, audit| PolicyRule {
            direction,
            action,
            audit,
            ..to_db("service:web", Some(Tcp), port).rule()
        };
        let (allow, deny) = (PolicyAction::Allow, PolicyAction::Deny);
        let (ingress, egress) = (PolicyDirection::Ingress, PolicyDirection::Egress);
        for (rules, expected) in [
            (vec![], false),
            (vec![rule("80", ingress, deny, true)], false),
            (vec![rule("80", ingress, deny, false)], true),
            (vec![rule("80", egress, deny, false)], true),
            (vec![rule("80", egress, allow, false)], false),
            (vec![rule("81", egress, allow, false)], true),
            // A policy in audit mode opens nothing.
            (
                vec![
                    rule("80", ingress, allow, true),
                    rule("81", ingress, allow, false),
                ],
                true,
            ),
        ] {
            let is_denied = seen.is_denied(&rules, DefaultAction::Audit, &[]);
            assert_eq!(is_denied, expected, "{rules:?}");
        }
        assert!(seen.is_denied(&[], DefaultAction::Deny, &[]));
    }

    #[test]
    fn a_container_that_only_needs_its_names_gets_no_policy_for_port_53() {
        let to = |peer, port, is_for_lookups| Connection {
            direction: PolicyDirection::Egress,
            is_for_lookups,
            ..to_db(peer, Some(Tcp), port)
        };
        let (name, resolver) = (
            to("dns:api.example.com", "443", false),
            to("192.0.2.53", "53", true),
        );
        let has_resolver = |seen: &[&Connection]| {
            suggest(seen.iter().copied().cloned())
                .iter()
                .any(|policy| policy.peer == resolver.peer)
        };
        assert!(!has_resolver(&[&name, &resolver]));
        assert!(has_resolver(&[&resolver]));
        assert!(has_resolver(&[
            &name,
            &resolver,
            &to("192.0.2.9", "443", false)
        ]));
        assert!(has_resolver(&[
            &name,
            &resolver,
            &to("192.0.2.53", "53", false)
        ]));
    }

    #[test]
    fn policies_are_merged_only_where_that_allows_nothing_more() {
        let api = |protocol, ports| to_db("service:api", Some(protocol), ports);
        let job = |protocol, ports| to_db("service:job", protocol, ports);
        let seen = [
            api(Tcp, "81"),
            api(Udp, "82"),
            api(Tcp, "80"),
            api(Icmp, ""),
            api(Tcp, "83"),
            api(Tcp, "80"),
            api(Icmp, ""),
            job(Some(Tcp), "82"),
            job(None, ""),
        ];
        let fewest = [
            api(Tcp, "80-81"),
            api(Tcp, "83"),
            api(Udp, "82"),
            api(Icmp, ""),
            job(None, ""),
        ];
        assert_eq!(suggest(seen), fewest);
    }
}
