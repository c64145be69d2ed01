//! An nftables table, and the script that turns one table into another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::IpAddr;

/// A table of the family `inet`. If it has no chains, it isn't loaded at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub sets: BTreeMap<String, Set>,
    pub chains: BTreeMap<String, Chain>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    kind: Kind,
    is_ipv6: bool,
    pub elements: BTreeSet<Element>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The kernel's hook that enters the chain. Empty if only other chains lead to it.
    pub hook: &'static str,
    pub rules: Vec<String>,
}

/// What a set contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Addresses,
    Ports,
    Pairs,
    Chains,
    Connections,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    Address(IpAddr),
    /// A port of a protocol at an address.
    Port(IpAddr, &'static str, u16),
    Pair(IpAddr, IpAddr),
    /// Traffic of this address is judged by this chain.
    Chain(IpAddr, String),
    /// The peer's address and port, then the pod's own.
    Connection([(IpAddr, u16); 2]),
}

impl Element {
    fn ip(&self) -> IpAddr {
        match self {
            Element::Address(ip)
            | Element::Port(ip, ..)
            | Element::Pair(ip, _)
            | Element::Chain(ip, _)
            | Element::Connection([(ip, _), _]) => *ip,
        }
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Element::Address(ip) => write!(f, "{ip}"),
            Element::Port(ip, protocol, port) => write!(f, "{ip} . {protocol} . {port}"),
            Element::Pair(one, other) => write!(f, "{one} . {other}"),
            Element::Chain(ip, chain) => write!(f, "{ip} : jump {chain}"),
            Element::Connection([(one, port), (own, own_port)]) => {
                write!(f, "{one} . {port} . {own} . {own_port}")
            }
        }
    }
}

impl Set {
    fn word(&self) -> &'static str {
        match self.kind {
            Kind::Chains => "map",
            _ => "set",
        }
    }

    fn element_type(&self) -> String {
        let ip = if self.is_ipv6 {
            "ipv6_addr"
        } else {
            "ipv4_addr"
        };
        match self.kind {
            Kind::Addresses => ip.to_owned(),
            Kind::Ports => format!("{ip} . inet_proto . inet_service"),
            Kind::Pairs => format!("{ip} . {ip}"),
            Kind::Chains => format!("{ip} : verdict"),
            Kind::Connections => format!("{ip} . inet_service . {ip} . inet_service"),
        }
    }
}

/// An nftables set has only one address family, so this makes two: `NAME-4` and `NAME-6`.
pub fn both(
    name: &str,
    kind: Kind,
    elements: impl IntoIterator<Item = Element>,
) -> [(String, Set); 2] {
    let (ipv6, ipv4) = elements
        .into_iter()
        .partition(|element| element.ip().is_ipv6());
    [(4, ipv4), (6, ipv6)].map(|(family, elements)| {
        let set = Set {
            kind,
            is_ipv6: family == 6,
            elements,
        };
        (format!("{name}-{family}"), set)
    })
}

impl Table {
    pub fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Returns the `nft` script that turns the table `name` from `before` into this one. If
    /// `before` is `None`, it isn't known, and the whole table is replaced.
    pub fn script(&self, before: Option<&Table>, name: &str) -> String {
        let mut text = String::new();
        let none = Table::default();
        let before = before.unwrap_or(&none);
        if before.is_empty() || self.is_empty() {
            // Add the table first, because `delete` fails if there is none.
            text = format!("add table inet {name}\ndelete table inet {name}\n");
            if self.is_empty() {
                return text;
            }
            let _ = writeln!(text, "add table inet {name}");
        }
        self.write_changes(&mut text, before, name);
        text
    }

    fn write_changes(&self, text: &mut String, before: &Table, name: &str) {
        let mut line = |line: fmt::Arguments<'_>| {
            let _ = text.write_fmt(line);
            text.push('\n');
        };
        let new = self.sets.iter();
        for (set, it) in new.filter(|(set, _)| !before.sets.contains_key(*set)) {
            let (word, of) = (it.word(), it.element_type());
            line(format_args!(
                "add {word} inet {name} {set} {{ type {of}; }}"
            ));
        }
        let changed = self.chains.iter();
        let changed = changed.filter(|(chain, it)| before.chains.get(*chain) != Some(it));
        for (chain, it) in changed.clone() {
            match before.chains.contains_key(chain) {
                true => line(format_args!("flush chain inet {name} {chain}")),
                false if it.hook.is_empty() => line(format_args!("add chain inet {name} {chain}")),
                false => {
                    let hook = it.hook;
                    line(format_args!(
                        "add chain inet {name} {chain} {{ type filter {hook}; policy accept; }}"
                    ));
                }
            }
        }
        // Rules come after all chains, because they may refer to any of them.
        for (chain, it) in changed {
            for rule in &it.rules {
                line(format_args!("add rule inet {name} {chain} {rule}"));
            }
        }
        let none = BTreeSet::new();
        for (set, it) in &self.sets {
            let old = before.sets.get(set).map_or(&none, |old| &old.elements);
            for (verb, list) in [
                ("delete", join(old.difference(&it.elements))),
                ("add", join(it.elements.difference(old))),
            ] {
                if !list.is_empty() {
                    line(format_args!(
                        "{verb} element inet {name} {set} {{ {list} }}"
                    ));
                }
            }
        }
        let gone = before.chains.keys();
        let gone = gone.filter(|chain| !self.chains.contains_key(*chain));
        for chain in gone.clone() {
            line(format_args!("flush chain inet {name} {chain}"));
        }
        for (set, it) in &before.sets {
            if !self.sets.contains_key(set) {
                let word = it.word();
                line(format_args!("delete {word} inet {name} {set}"));
            }
        }
        for chain in gone {
            line(format_args!("delete chain inet {name} {chain}"));
        }
    }
}

fn join<'a>(elements: impl Iterator<Item = &'a Element>) -> String {
    let mut text = String::new();
    for element in elements {
        let comma = if text.is_empty() { "" } else { ", " };
        let _ = write!(text, "{comma}{element}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(chains: &[(&str, &[&str])], addresses: &[[u8; 4]]) -> Table {
        let elements = addresses.iter().map(|ip| Element::Address((*ip).into()));
        let chain = |(name, rules): &(&str, &[&str])| {
            let rules = rules.iter().map(|rule| (*rule).to_owned()).collect();
            ((*name).to_owned(), Chain { hook: "", rules })
        };
        Table {
            sets: both("s", Kind::Addresses, elements).into(),
            chains: chains.iter().map(chain).collect(),
        }
    }

    #[test]
    fn only_what_differs_is_changed() {
        let one = table(&[("a", &["drop"]), ("b", &["accept"])], &[[10, 0, 0, 1]]);
        let whole = one.script(None, "t");
        assert!(whole.starts_with("add table inet t\ndelete table inet t\nadd table inet t\n"));
        assert!(whole.contains("add set inet t s-4 { type ipv4_addr; }"));
        assert!(
            whole.ends_with("add element inet t s-4 { 10.0.0.1 }\n"),
            "{whole}"
        );
        assert_eq!(one.script(Some(&Table::default()), "t"), whole);
        assert_eq!(one.script(Some(&one), "t"), "");
        let two = table(&[("a", &["drop"]), ("c", &["return"])], &[[10, 0, 0, 2]]);
        let wanted = "add chain inet t c\n\
             add rule inet t c return\n\
             delete element inet t s-4 { 10.0.0.1 }\n\
             add element inet t s-4 { 10.0.0.2 }\n\
             flush chain inet t b\n\
             delete chain inet t b\n";
        assert_eq!(two.script(Some(&one), "t"), wanted);
        let none = Table::default().script(Some(&one), "t");
        assert_eq!(none, "add table inet t\ndelete table inet t\n");
    }
}
