//! Reads the sets and maps of nftables.

use std::io;

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::{NfTablesMessage, SetFlags};

use super::expressions::verdict;
use crate::attributes::Attributes;
use crate::firewall::rule::Verdict;
use crate::nftables::set::{elements_of, set_named};
use crate::socket::{Socket, invalid};

const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_DESC: u16 = 9;
const NFTA_SET_DESC_CONCAT: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_SET_ELEM_FLAGS: u16 = 3;
const NFTA_SET_ELEM_EXPR: u16 = 7;
const NFTA_SET_ELEM_KEY_END: u16 = 10;
const NFTA_SET_ELEM_EXPRESSIONS: u16 = 11;
const NFT_SET_ELEM_INTERVAL_END: u32 = 1;

/// The contents of a set, a map or an ipset.
#[derive(Default)]
pub struct Set {
    /// The length of each of the key's fields, in bytes.
    pub fields: Vec<usize>,
    /// The first element that matches a key counts.
    pub elements: Vec<Element>,
    /// Whether it is a named set, whose members may change while the rules stay.
    pub is_list: bool,
    /// Whether a match depends on more than the elements say, such as on a quota.
    pub is_opaque: bool,
}

/// Matches a key if each field is between its values in `first` and `last`, inclusive.
pub struct Element {
    pub first: Vec<u8>,
    pub last: Vec<u8>,
    /// `None` if these keys are not in the set.
    pub data: Option<Data>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    Member,
    Verdict(Verdict),
    Value(Vec<u8>),
}

/// Collects the messages about a set.
#[derive(Default)]
pub struct SetBuilder {
    set: Set,
    /// Whether each element is only one bound of an interval.
    has_bounds: bool,
    catch_all: Option<Data>,
}

pub fn read(
    socket: &mut Socket,
    family: NetfilterProtoFamily,
    table: &str,
    name: &str,
) -> io::Result<Set> {
    let mut builder = SetBuilder::default();
    let request = NfTablesMessage::GetSet(set_named(table, name));
    socket.request(family, request, |reply| {
        builder.describe(Attributes::of(reply))
    })?;
    let request = NfTablesMessage::GetSetElement(elements_of(table, name));
    socket.dump(family, request, |reply| builder.add(Attributes::of(reply)))?;
    Ok(builder.finish())
}

impl SetBuilder {
    /// Takes the message that describes the set.
    pub fn describe(&mut self, message: Attributes<'_>) -> io::Result<()> {
        let flags = SetFlags::from_bits_retain(message.number(NFTA_SET_FLAGS).unwrap_or(0));
        let fields = message
            .get(NFTA_SET_DESC)
            .unwrap_or_default()
            .list(NFTA_SET_DESC_CONCAT);
        self.set.fields = fields
            .filter_map(|field| Some((field.number(1)? as usize).next_multiple_of(4)))
            .collect();
        if self.set.fields.len() < 2 {
            let len = message
                .number(NFTA_SET_KEY_LEN)
                .ok_or_else(|| invalid("a set has no key"))?;
            self.set.fields = vec![len as usize];
            self.has_bounds = flags.contains(SetFlags::Interval);
        }
        self.set.is_list =
            !flags.intersects(SetFlags::Anonymous | SetFlags::Constant | SetFlags::Map);
        Ok(())
    }

    /// Takes a message with elements.
    pub fn add(&mut self, message: Attributes<'_>) -> io::Result<()> {
        for element in message.list(NFTA_SET_ELEM_LIST_ELEMENTS) {
            let mut expressions = element
                .list(NFTA_SET_ELEM_EXPRESSIONS)
                .chain(element.get(NFTA_SET_ELEM_EXPR));
            self.set.is_opaque |= expressions.any(|expression| {
                !matches!(expression.text(1).as_deref(), Some("counter" | "last"))
            });
            let value = element.data(NFTA_SET_ELEM_DATA);
            let data = match (value, element.get(NFTA_SET_ELEM_DATA)) {
                (Some(value), _) => Data::Value(value),
                (None, Some(data)) => Data::Verdict(
                    verdict(data).ok_or_else(|| invalid("a map has an unknown verdict"))?,
                ),
                (None, None) => Data::Member,
            };
            let Some(first) = element.data(NFTA_SET_ELEM_KEY) else {
                self.catch_all = Some(data);
                continue;
            };
            let flags = element.number(NFTA_SET_ELEM_FLAGS).unwrap_or(0);
            self.set.elements.push(Element {
                last: element
                    .data(NFTA_SET_ELEM_KEY_END)
                    .unwrap_or_else(|| first.clone()),
                first,
                data: (flags & NFT_SET_ELEM_INTERVAL_END == 0).then_some(data),
            });
        }
        Ok(())
    }

    pub fn finish(self) -> Set {
        let (len, mut set) = (self.set.fields.iter().sum(), self.set);
        if self.has_bounds {
            // An interval ends right before the next bound. An end comes before a start with its key.
            set.elements
                .sort_by(|one, other| (&one.first, &one.data).cmp(&(&other.first, &other.data)));
            let mut last = vec![u8::MAX; len];
            for element in set.elements.iter_mut().rev() {
                element.last = std::mem::replace(&mut last, predecessor(element.first.clone()));
            }
            set.elements.retain(|element| element.data.is_some());
        }
        set.elements.extend(self.catch_all.map(|data| Element {
            first: vec![0; len],
            last: vec![u8::MAX; len],
            data: Some(data),
        }));
        set
    }
}

fn predecessor(mut key: Vec<u8>) -> Vec<u8> {
    for byte in key.iter_mut().rev() {
        *byte = byte.wrapping_sub(1);
        if *byte != u8::MAX {
            break;
        }
    }
    key
}
