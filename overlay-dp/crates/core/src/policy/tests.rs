//! Parsing and checking of policies.

use super::*;
use crate::format::Format;
use std::net::Ipv4Addr;

fn rule(to: &str, from: &str, ports: Option<&str>) -> Result<PolicyRule, PolicyError> {
    let rule = PolicyRule {
        to: to.parse()?,
        from: from.parse()?,
        protocol: ports.map(|_| PolicyProtocol::Tcp),
        ports: ports.map(str::parse).transpose()?,
        action: PolicyAction::Allow,
        direction: PolicyDirection::Ingress,
        audit: false,
    };
    rule.check().map(|()| rule)
}

#[test]
fn selectors_and_ports_are_read_as_they_are_written() {
    for text in [
        "any",
        "outside",
        "service:web",
        "container:web.1",
        "10.0.0.0/24",
        "10.0.0.9",
        "fd00::/64",
    ] {
        let selector: Selector = text.parse().unwrap();
        assert_eq!(selector.to_string(), text);
        let bytes = serde_json::to_string(&selector).unwrap();
        assert_eq!(serde_json::from_str::<Selector>(&bytes).unwrap(), selector);
    }
    for text in [
        "",
        "web",
        "service:",
        "service:a b",
        "container:",
        "10.0.0.0/33",
    ] {
        assert!(text.parse::<Selector>().is_err(), "{text}");
    }
    assert_eq!(
        "80".parse(),
        Ok(PortRange {
            first: 80,
            last: 80
        })
    );
    assert_eq!(
        "8000-8010".parse::<PortRange>().unwrap().to_string(),
        "8000-8010"
    );
    for text in ["0", "90-80", "65536", "-", "80-", "a"] {
        assert!(text.parse::<PortRange>().is_err(), "{text}");
    }
}

#[test]
fn rules_that_can_not_be_are_refused() {
    assert!(rule("service:web", "10.0.0.0/24", Some("80")).is_ok());
    assert_eq!(rule("outside", "any", None), Err(PolicyError::ToOutside));
    assert!(matches!(
        rule("any", "10.0.0.1/24", None),
        Err(PolicyError::HostBits(..))
    ));
    let mut without = rule("any", "any", Some("80")).unwrap();
    without.protocol = None;
    assert_eq!(without.check(), Err(PolicyError::NoPorts));
}

#[test]
fn a_container_is_known_since_format_7() {
    let of = |from| format::needed(&rule("any", from, None).unwrap());
    assert_eq!(of("service:web"), Format::FIRST);
    assert_eq!(of("container:web").number(), 7);
}

#[test]
fn dns_names_and_audit_mode_are_known_since_format_9() {
    let name: Selector = "dns:*.example.com".parse().unwrap();
    let by_name = PolicyRule::with_peer(PolicyDirection::Egress, name.clone());
    assert_eq!(
        (by_name.check(), format::needed(&by_name).number()),
        (Ok(()), 9)
    );
    assert_eq!(
        rule(&name.to_string(), "any", None),
        Err(PolicyError::DomainNeedsEgress)
    );
    let mut audited = rule("any", "any", None).unwrap();
    audited.audit = true;
    assert_eq!(format::needed(&audited).number(), 9);
}

fn peers(rule: PolicyRule) -> Vec<Peer> {
    let (name, vni) = (String::new(), Vni::new(4096).unwrap());
    Policy { name, vni, rule }.compiled().peers
}

#[test]
fn an_egress_rule_applies_to_its_source_since_format_8() {
    let mut egress = rule("10.0.0.9", "service:web", None).unwrap();
    egress.direction = PolicyDirection::Egress;
    assert!(egress.is_about("task", Some("web"), &Stack::None, std::iter::empty()));
    assert_eq!(format::needed(&egress).number(), 8);
    assert_eq!(peers(egress.clone()), [IpAddr::from([10, 0, 0, 9]).into()]);
    egress.to = Selector::Outside;
    assert_eq!(egress.check(), Ok(()));
    egress.from = Selector::Outside;
    assert_eq!(egress.check(), Err(PolicyError::FromOutside));
}

#[test]
fn an_address_range_stands_for_one_ip_version() {
    let from = |from| peers(rule("any", from, None).unwrap());
    assert_eq!(from("::ffff:10.0.0.0/104"), from("10.0.0.0/8"));
    let is_about = |to| {
        let ips = std::iter::once(Ipv4Addr::new(10, 0, 0, 2).into());
        rule(to, "any", None)
            .unwrap()
            .is_about("c1", None, &Stack::None, ips)
    };
    assert!(is_about("::ffff:10.0.0.0/104") && !is_about("::/0"));
}

#[test]
fn service_names_ignore_case() {
    let rule = rule("service:web", "service:API", None).unwrap();
    assert!(rule.is_about("task", Some("Web"), &Stack::None, std::iter::empty()));
    assert_eq!(peers(rule), [Peer::Service(identity("api"))]);
    assert_ne!(identity("web"), identity("api"));
}

#[test]
fn identities_are_the_same_in_all_releases() {
    assert_eq!(identity("Web"), 0x0fd9_bc91);
}

#[test]
fn a_stack_is_either_end_of_a_rule_since_format_12() {
    for (to, from) in [("stack:shop", "any"), ("any", "stack:shop")] {
        assert_eq!(format::needed(&rule(to, from, None).unwrap()).number(), 12);
    }
    assert!("stack:".parse::<Selector>().is_err());
    let rule = rule("stack:shop", "any", None).unwrap();
    let is_about = |stack| rule.is_about("c1", Some("shop_api"), &stack, std::iter::empty());
    assert!(is_about(Stack::new(Some("Shop"))));
    assert!(!is_about(Stack::new(Some("shop_api"))) && !is_about(Stack::None));
}
