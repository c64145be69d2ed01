//! Prints the policies of `policy suggest`, as commands or as labels.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::policies::Suggestions;
use overlay_core::model::check_name;
use overlay_core::policy::labels::{self, peer_text, unqualified};
use overlay_core::policy::{Connection, PolicyDirection, Selector};
use overlay_core::shell;

/// The most characters of a policy's name before a number that makes it unique.
const NAME_STEM: usize = 56;

/// One `policy add` for each policy.
pub fn commands(found: &Suggestions) -> String {
    let (network, policies) = (&found.network, &found.policies);
    let mut names = BTreeSet::new();
    let command = |it: &Connection| {
        let stem = format!("{network}.{}.{}", word(&it.subject, it), stem(it));
        let (name, rule) = (shell::quote(unique(&stem, &mut names)), it.rule());
        format!(
            "overlay-dp policy add {name} --network {network}{} --from {} --to {}{} --force",
            if it.direction == PolicyDirection::Egress {
                " --egress"
            } else {
                ""
            },
            shell::quote(rule.from),
            shell::quote(rule.to),
            ports(it),
        )
    };
    policies.iter().map(command).collect::<Vec<_>>().join("\n")
}

/// The part of a Compose file with the labels, for each stack.
pub fn labels(found: &Suggestions) -> String {
    let (network, policies) = (&found.network, &found.policies);
    let mut stacks: BTreeMap<_, BTreeMap<_, Vec<&Connection>>> = BTreeMap::new();
    for policy in policies {
        let of_stack = stacks.entry(policy.stack.as_deref()).or_default();
        of_stack.entry(&policy.subject).or_default().push(policy);
    }
    let mut lines = Vec::new();
    for (stack, subjects) in stacks {
        lines.extend((!lines.is_empty()).then(|| "---".to_owned()));
        lines.extend(stack.map(|it| format!("# {}", it.escape_debug())));
        lines.push("services:".to_owned());
        for (subject, policies) in subjects {
            lines.push(format!("  {}:\n    labels:", word(subject, policies[0])));
            let mut names = BTreeSet::new();
            for it in policies {
                let mut value = match it.direction {
                    PolicyDirection::Ingress => "--from ",
                    PolicyDirection::Egress => "--egress --to ",
                }
                .to_owned();
                value += &(peer_text(stack, &it.peer) + &ports(it));
                let mut stem = stem(it);
                if it.has_other_networks {
                    let network = unqualified(stack, network).unwrap_or(network);
                    value += &format!(" --network {network}");
                    stem = format!("{network}.{stem}");
                }
                let name = unique(&stem, &mut names);
                lines.push(format!("      {}{name}: \"{value}\"", labels::PREFIX));
            }
        }
    }
    lines.join("\n")
}

fn ports(policy: &Connection) -> String {
    let protocol = policy.protocol.map(|it| format!(" --proto {}", it.name()));
    let ports = policy.ports.map(|it| format!(" --port {it}"));
    protocol.into_iter().chain(ports).collect()
}

/// Names a policy after its peer and its port, so that the next suggestion has the same name.
fn stem(policy: &Connection) -> String {
    let way = match policy.direction {
        PolicyDirection::Ingress => "from",
        PolicyDirection::Egress => "to",
    };
    let protocol = policy.protocol.map(|it| format!("-{}", it.name()));
    let ports = policy.ports.map(|it| format!("-{it}"));
    let rest: String = protocol.into_iter().chain(ports).collect();
    format!("{way}-{}{rest}", word(&policy.peer, policy))
}

/// A selector's shortest name in the policy's stack.
fn word(selector: &Selector, policy: &Connection) -> String {
    match selector {
        Selector::Service(name) => unqualified(policy.stack.as_deref(), name)
            .unwrap_or(name)
            .to_owned(),
        Selector::Container(name) => name.clone(),
        Selector::Dns(name) => name.to_string(),
        other => other.to_string().replace([':', '/'], "-"),
    }
}

/// A valid name that isn't `taken`.
fn unique(stem: &str, taken: &mut BTreeSet<String>) -> String {
    let short: String = stem.chars().take(NAME_STEM).collect();
    let numbered = (2..=taken.len() + 2).map(|number| format!("{short}-{number}"));
    let mut candidates = [stem.to_owned()].into_iter().chain(numbered);
    let name = candidates.find(|it| check_name(it).is_ok() && taken.insert(it.clone()));
    name.unwrap_or(short)
}

#[cfg(test)]
mod tests {
    use overlay_core::policy::PolicyProtocol;
    use overlay_core::policy::labels::LabelSet;

    use super::*;

    fn suggestions() -> Suggestions {
        let of_api = |direction, peer: &str, has_other_networks| Connection {
            subject: "service:shop_api".parse().unwrap(),
            stack: Some("shop".to_owned()),
            has_other_networks,
            is_for_lookups: false,
            direction,
            peer: peer.parse().unwrap(),
            protocol: Some(PolicyProtocol::Tcp),
            ports: "443".parse().ok(),
        };
        let long = format!("dns:{}.example.com", "a".repeat(60));
        let policies = vec![
            of_api(PolicyDirection::Ingress, "service:shop_proxy", false),
            of_api(PolicyDirection::Ingress, "service:proxy", true),
            of_api(PolicyDirection::Egress, "2001:db8::1", false),
            of_api(PolicyDirection::Egress, &long, false),
            of_api(PolicyDirection::Egress, &long.replace("com", "org"), false),
        ];
        Suggestions {
            network: "shop_net".to_owned(),
            policies,
            incomplete: Vec::new(),
        }
    }

    #[test]
    fn labels_mean_what_was_suggested() {
        let (suggestions, text) = (suggestions(), labels(&suggestions()));
        assert!(
            text.starts_with("# shop\nservices:\n  api:\n    labels:\n"),
            "{text}"
        );
        let pairs: Vec<_> = text
            .lines()
            .filter_map(|it| it.trim().split_once(": "))
            .collect();
        assert_eq!(
            BTreeMap::from_iter(pairs.clone()).len(),
            suggestions.policies.len()
        );
        for ((key, value), wanted) in pairs.into_iter().zip(&suggestions.policies) {
            let label = (key.to_owned(), value.trim_matches('"').to_owned());
            let set = LabelSet::select([(&label.0, &label.1)]);
            let mut parsed = set.parse(Some("shop")).next().unwrap().unwrap();
            parsed.rule.set_subject(wanted.subject.clone());
            assert_eq!(parsed.rule, wanted.rule());
            assert_eq!(
                parsed.network.as_deref(),
                wanted.has_other_networks.then_some("net")
            );
        }
    }

    #[test]
    fn commands_have_valid_and_distinct_names() {
        let text = commands(&suggestions());
        let names: BTreeSet<_> = text.lines().filter_map(|it| it.split(' ').nth(3)).collect();
        assert_eq!(
            names.iter().filter(|it| check_name(it).is_ok()).count(),
            5,
            "{text}"
        );
    }
}
