//! Shorthands for the components that build nftables tables.

use overlay_netfilter::nftables::{BaseChain, Chain, Family, Field, Rule, Table};

/// Adds a chain.
pub fn add(
    table: &mut Table,
    name: &str,
    base: impl Into<Option<BaseChain>>,
    rules: impl IntoIterator<Item = Rule>,
) {
    let (base, rules) = (base.into(), rules.into_iter().collect());
    table.chains.insert(name.to_owned(), Chain { base, rules });
}

/// Limits a rule to a family.
pub fn of(family: Family, rule: Rule) -> Rule {
    rule.is(Field::Family, family)
}

/// A family in the names of sets and chains.
pub fn label(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ipv4",
        Family::Ipv6 => "ipv6",
    }
}
