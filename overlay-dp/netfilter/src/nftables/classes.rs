//! Divides the IPv4 addresses into the classes that a firewall's rules tell apart.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use netlink_packet_core::Nla as _;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::{
    Bitwise, Cmp, DataAttribute, Expressions, Lookup, Payload, RuleAttribute, RuleMessage,
};

use super::machine::find;
use super::rule::NETWORK_HEADER;
use super::{Family, Field, Nftables, Rule};

/// Ranges of IPv4 addresses that are treated alike.
pub type AddressGroup = Vec<RangeInclusive<u32>>;

/// A set with more elements is taken for a list whose members are treated alike.
const MAX_ELEMENTS: usize = 32;

/// The classes of addresses that are in the same groups. Together they have all addresses.
pub fn address_classes(groups: &[AddressGroup]) -> Vec<AddressGroup> {
    let bounds = groups
        .iter()
        .flatten()
        .flat_map(|range| [*range.start(), range.end().wrapping_add(1)]);
    let mut members = BTreeMap::from_iter(bounds.chain([0]).map(|first| (first, Vec::new())));
    for (index, group) in groups.iter().enumerate() {
        for range in group.iter().filter(|range| !range.is_empty()) {
            members
                .range_mut(range.clone())
                .for_each(|(_, groups)| groups.push(index));
        }
    }
    let ends = members
        .keys()
        .skip(1)
        .map(|next| next - 1)
        .chain([u32::MAX]);
    let mut classes = BTreeMap::<_, AddressGroup>::new();
    for ((first, groups), last) in members.iter().zip(ends) {
        classes.entry(groups).or_default().push(*first..=last);
    }
    classes.into_values().collect()
}

impl Nftables {
    /// The IPv4 ranges in the rules of the tables for which `is_wanted` is true, given one of their base chains.
    ///
    /// # Errors
    /// Fails if the rules can't be read.
    pub fn address_groups(
        &mut self,
        is_wanted: impl Fn(&str, &str) -> bool,
    ) -> io::Result<Vec<AddressGroup>> {
        let mut groups = Vec::new();
        for family in [NetfilterProtoFamily::Inet, NetfilterProtoFamily::IPv4] {
            let chains = self
                .base_chains(family)?
                .into_iter()
                .filter(|chain| is_wanted(&chain.table, &chain.name));
            let mut tables = Vec::from_iter(chains.map(|chain| chain.table));
            tables.dedup();
            for table in tables {
                let attributes = vec![RuleAttribute::Table(table.clone())];
                for (_, rule) in self.list_rules(family, RuleMessage { attributes })? {
                    for set in add_compared(&rule, &mut groups) {
                        groups.extend(self.groups_of_set(family, &table, set)?);
                    }
                }
            }
        }
        Ok(groups)
    }

    fn groups_of_set(
        &mut self,
        family: NetfilterProtoFamily,
        table: &str,
        set: &str,
    ) -> io::Result<Vec<AddressGroup>> {
        let keys = self
            .elements(family, table, set)?
            .into_iter()
            .flat_map(|(key, _)| [Some(key.first), key.last]);
        let mut keys = Vec::from_iter(keys.flatten().map(|key| padded(&key.0, 0)));
        keys.sort_unstable();
        keys.dedup();
        // The end of an interval is an element too, so these are both kinds of sets' members.
        let (singles, intervals) = (
            keys.iter().map(|key| *key..=*key),
            keys.windows(2).map(|pair| pair[0]..=pair[1] - 1),
        );
        Ok(if keys.len() > MAX_ELEMENTS {
            vec![singles.collect(), intervals.step_by(2).collect()]
        } else {
            singles.chain(intervals).map(|range| vec![range]).collect()
        })
    }
}

/// Adds the ranges that a rule compares an address with. Returns the sets in which it looks one up.
fn add_compared<'a>(rule: &'a Rule, groups: &mut Vec<AddressGroup>) -> Vec<&'a String> {
    let offsets = [
        Field::Source(Family::Ipv4),
        Field::Destination(Family::Ipv4),
    ]
    .map(Field::offset);
    // The bits that count, while a register has an address.
    let (mut mask, mut sets) = (None, Vec::new());
    let around = |first: u32, last: u32| [vec![first..=last], vec![0..=last]];
    for expression in &rule.0 {
        match (expression, mask) {
            (Expressions::Payload(all), _)
                if all.contains(&Payload::Base(NETWORK_HEADER))
                    && offsets
                        .iter()
                        .any(|offset| all.contains(&Payload::Offset(*offset))) =>
            {
                mask = Some(u32::MAX);
            }
            (Expressions::Bitwise(all), Some(_)) => {
                mask = find!(all, Bitwise::Mask(DataAttribute::Value(mask)) => padded(mask, 0))
            }
            (Expressions::Cmp(all), Some(mask)) => {
                let value = find!(all, Cmp::Data(DataAttribute::Value(value)) => value);
                groups.extend(
                    value
                        .into_iter()
                        .flat_map(|value| around(padded(value, 0), padded(value, u8::MAX) | !mask)),
                );
            }
            (Expressions::Lookup(all), Some(_)) => sets.extend(find!(all, Lookup::Set(set) => set)),
            (
                Expressions::Other {
                    expression_type,
                    attributes,
                },
                Some(_),
            ) if expression_type == "range" => {
                // Each bound is a nested attribute with a header of four bytes.
                for attribute in attributes
                    .iter()
                    .filter(|attribute| attribute.value_len() == 8)
                {
                    let mut nested = [0; 8];
                    attribute.emit_value(&mut nested);
                    groups.extend(around(padded(&nested[4..], 0), padded(&nested[4..], 0)));
                }
            }
            _ => {}
        }
    }
    sets
}

/// The address that begins with these bytes.
fn padded(bytes: &[u8], filler: u8) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| {
        bytes.get(index).copied().unwrap_or(filler)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::LegacyTable;

    #[test]
    fn a_list_of_bans_is_one_class() {
        let bans = String::from_iter(
            (0..200).map(|last| format!("-A bans -s 192.0.2.{last}/32 -j DROP\n")),
        );
        let table = LegacyTable::parse(
            Family::Ipv4,
            "filter",
            &(bans + "-A bans ! -s 10.0.0.0/8 -p tcp --dport 80 -j DROP"),
        );
        let size = |class: &AddressGroup| {
            class
                .iter()
                .map(|range| u64::from(range.end() - range.start()) + 1)
                .sum::<u64>()
        };
        let sizes = Vec::from_iter(address_classes(&table.address_groups()).iter().map(size));
        assert_eq!(sizes, [(1 << 32) - (1 << 24) - 200, 200, 1 << 24]);
    }
}
