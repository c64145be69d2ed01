//! Turns the policies of one container into rules. The data path, the resolver and `stack check` all use this.

use std::net::IpAddr;

use super::{DefaultAction, Policy, PolicyAction, PolicyDirection};
use crate::model::Stack;
use crate::rules::{Effect, Peer, Rule};

/// The policies that count for a container on one network.
#[derive(Debug)]
pub struct Applicable<'a> {
    policies: Vec<&'a Policy>,
    default: DefaultAction,
}

impl<'a> Applicable<'a> {
    /// Those of a network's policies whose subject includes the container with these names, service, stack and addresses.
    pub fn select(
        policies: impl IntoIterator<Item = &'a Policy>,
        names: &[&str],
        service: Option<&str>,
        stack: &Stack,
        ips: &[IpAddr],
    ) -> impl Iterator<Item = &'a Policy> {
        policies.into_iter().filter(move |policy| {
            let (rule, ips) = (&policy.rule, ips.iter().copied());
            let is_about = |name: &&str| rule.is_about(name, service, stack, ips.clone());
            names.iter().any(is_about)
        })
    }

    /// Combines the network's default, the operator's policies and those in the image's labels. An image may only
    /// restrict, so its allow policies don't count in a direction in which the container is isolated already.
    pub fn new(
        default: DefaultAction,
        policies: impl IntoIterator<Item = &'a Policy>,
        of_image: &'a [Policy],
    ) -> Self {
        let mut this = Applicable {
            policies: Vec::from_iter(policies),
            default,
        };
        let restricts = |Policy { rule, .. }: &&Policy| {
            rule.action == PolicyAction::Deny
                || this.default_action(rule.direction) != DefaultAction::Deny
        };
        let of_image = Vec::from_iter(of_image.iter().filter(restricts));
        this.policies.extend(of_image);
        this
    }

    /// The policies of both directions.
    pub fn all(&self) -> &[&'a Policy] {
        &self.policies
    }

    /// The policies of one direction.
    pub fn of(&self, direction: PolicyDirection) -> impl Iterator<Item = &'a Policy> + Clone {
        self.policies
            .iter()
            .copied()
            .filter(move |policy| policy.rule.direction == direction)
    }

    /// What happens to traffic that no policy matches.
    pub fn default_action(&self, direction: PolicyDirection) -> DefaultAction {
        self.default
            .with_rules(direction, self.policies.iter().map(|policy| &policy.rule))
    }

    /// The rules for one direction, or `None` if it is open. `resolve` returns [`Policy::compiled`], with the peers
    /// that only the caller knows.
    pub fn compile(
        &self,
        direction: PolicyDirection,
        resolve: impl FnMut(&'a Policy) -> Rule,
    ) -> Option<Vec<Rule>> {
        let rules = self.of(direction).map(resolve).collect();
        self.default_action(direction).complete(rules)
    }
}

impl DefaultAction {
    /// Adds the rules for what no policy matches. Returns `None` if everything passes.
    pub fn complete(self, mut rules: Vec<Rule>) -> Option<Vec<Rule>> {
        let for_all = |action| Rule {
            action,
            ..Rule::allow(vec![Peer::Any])
        };
        match self {
            DefaultAction::Deny => {}
            DefaultAction::Audit => {
                rules.extend([Effect::Allow, Effect::AuditIsolate].map(for_all))
            }
            DefaultAction::Allow if rules.is_empty() => return None,
            DefaultAction::Allow => rules.push(for_all(Effect::Allow)),
        }
        Some(rules)
    }
}
