//! Sets and maps, and their messages.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, Nla as _, Parseable as _};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetAttribute, SetDescription,
    SetElementAttribute, SetElementList, SetElementMessage, SetFlags, SetMessage, Verdict,
};

use super::rule::verdict;
use super::table::Command;
use super::{Field, Value};
use crate::socket::{Message, attribute, attributes, invalid, nested};

const NFT_DATA_VERDICT: u32 = 0xffff_ff00;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_FIELD_LEN: u16 = 1;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
/// nft shifts the type of a concatenation by this many bits for each field.
const TYPE_BITS: u32 = 6;
/// Elements in one message. Their attribute must stay below 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 128;

/// An element's key, and its data if the set is a map.
pub(super) type Element = (Key, Option<DataAttribute>);

/// A set, or a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    key_type: u32,
    key_len: u32,
    /// The type of a map's data.
    data_type: Option<u32>,
    /// If the keys are intervals, the length of each of their fields.
    interval_fields: Vec<u32>,
    /// The capacity of a set to which rules add. Its elements are not part of the table.
    pub(super) dynamic_size: Option<u32>,
    pub(super) elements: BTreeMap<Key, Option<DataAttribute>>,
}

/// What an element matches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    first: Value,
    last: Option<Value>,
}

impl Key {
    /// Matches if each field is between its values in `first` and `last`, inclusive.
    pub fn interval(first: Value, last: Value) -> Key {
        let last = Some(last);
        Key { first, last }
    }
}

impl From<Key> for Value {
    fn from(key: Key) -> Value {
        key.first
    }
}

impl From<Value> for Key {
    fn from(first: Value) -> Key {
        Key { first, last: None }
    }
}

impl Set {
    /// A set. `nft` lists a key of one field correctly only if that is an address or a port.
    pub fn new(key: &[Field], elements: impl IntoIterator<Item = Value>) -> Set {
        let layouts = || key.iter().map(|field| field.layout());
        Set {
            key_type: layouts().fold(0, |all, (_, number)| all << TYPE_BITS | number),
            key_len: match key {
                [only] => only.layout().0,
                _ => layouts().map(|(len, _)| len.next_multiple_of(4)).sum(),
            },
            data_type: None,
            interval_fields: Vec::new(),
            dynamic_size: None,
            elements: elements.into_iter().map(|it| (it.into(), None)).collect(),
        }
    }

    /// A set to which [rules add](super::Rule::add_to_set) up to `size` elements.
    pub fn dynamic(key: &[Field], size: u32) -> Set {
        Set {
            dynamic_size: Some(size),
            ..Set::new(key, [])
        }
    }

    /// A verdict map from keys to the names of chains.
    pub fn jumps(key: &[Field], elements: impl IntoIterator<Item = (Key, String)>) -> Set {
        let jump = |(key, chain): (Key, String)| (key, Some(verdict(Verdict::Jump, Some(&chain))));
        Set {
            data_type: Some(NFT_DATA_VERDICT),
            elements: elements.into_iter().map(jump).collect(),
            ..Set::new(key, [])
        }
    }

    /// Same as [`Set::jumps`], for keys of several fields that are [intervals](Key::interval). They
    /// must not overlap.
    pub fn interval_jumps(key: &[Field], elements: impl IntoIterator<Item = (Key, String)>) -> Set {
        Set {
            interval_fields: key.iter().map(|field| field.layout().0).collect(),
            ..Set::jumps(key, elements)
        }
    }

    /// A map from ports to ports.
    pub fn ports(elements: impl IntoIterator<Item = (u16, u16)>) -> Set {
        let element = |(from, to)| {
            let to = DataAttribute::Value(Value::port(to).0);
            (Value::port(from).into(), Some(to))
        };
        Set {
            data_type: Some(Field::DestinationPort.layout().1),
            elements: elements.into_iter().map(element).collect(),
            ..Set::new(&[Field::DestinationPort], [])
        }
    }

    /// The commands that turn `before` into this set, or create it. `id` is unique in the batch.
    pub(super) fn commands(
        &self,
        before: Option<&Set>,
        (table, name): (&str, &str),
        id: u32,
    ) -> Vec<Command> {
        let mut all = Vec::new();
        if before.is_none() {
            all.push((NLM_F_CREATE, self.creation(table, name, id)));
        }
        let empty = BTreeMap::new();
        let (old, new) = (before.map_or(&empty, |it| &it.elements), &self.elements);
        let gone = old.iter().filter(|(key, data)| new.get(key) != Some(data));
        let gone = element_messages(table, name, gone.map(|(key, _)| (key, &None)));
        all.extend(gone.map(|message| (0, NfTablesMessage::DeleteSetElement(message))));
        let added = new.iter().filter(|(key, data)| old.get(key) != Some(data));
        let added = element_messages(table, name, added).map(NfTablesMessage::NewSetElement);
        all.extend(added.map(|message| (NLM_F_CREATE, message)));
        all
    }

    /// The command that deletes a set.
    pub(super) fn deletion(table: &str, name: &str) -> Command {
        (0, NfTablesMessage::DeleteSet(set_named(table, name)))
    }

    /// A set as the kernel lists it, with its name and without its elements.
    pub(super) fn listed(message: SetMessage) -> (String, Set) {
        let (mut name, mut set) = (String::new(), Set::new(&[], []));
        for attribute in message.attributes {
            match attribute {
                SetAttribute::Name(text) => name = text,
                SetAttribute::KeyType(number) => set.key_type = number,
                SetAttribute::KeyLen(len) => set.key_len = len,
                SetAttribute::DataType(number) => set.data_type = Some(number),
                SetAttribute::Description(parts) => {
                    set.interval_fields = field_lengths(&parts);
                    set.dynamic_size = parts.iter().find_map(|part| match part {
                        SetDescription::Size(size) => Some(*size),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        (name, set)
    }

    fn creation(&self, table: &str, name: &str, id: u32) -> NfTablesMessage {
        let SetMessage { mut attributes } = set_named(table, name);
        attributes.extend([
            SetAttribute::Id(id),
            SetAttribute::KeyType(self.key_type),
            SetAttribute::KeyLen(self.key_len),
        ]);
        let mut flags = SetFlags::empty();
        if let Some(data_type) = self.data_type {
            flags |= SetFlags::Map;
            attributes.push(SetAttribute::DataType(data_type));
            // Ports are the only data other than verdicts, which need no length.
            let (port_len, port_type) = Field::DestinationPort.layout();
            attributes.extend((data_type == port_type).then_some(SetAttribute::DataLen(port_len)));
        }
        if !self.interval_fields.is_empty() {
            flags |= SetFlags::Interval | SetFlags::Concat;
            let field = |len: &u32| {
                let len = DefaultNla::new(NFTA_SET_FIELD_LEN, len.to_be_bytes().to_vec());
                nested(NFTA_LIST_ELEM, &len)
            };
            let fields = SetDescription::Concat(self.interval_fields.iter().map(field).collect());
            attributes.push(SetAttribute::Description(vec![fields]));
        }
        if let Some(size) = self.dynamic_size {
            flags |= SetFlags::Eval;
            attributes.push(SetAttribute::Description(vec![SetDescription::Size(size)]));
        }
        attributes.push(SetAttribute::Flags(flags));
        NfTablesMessage::NewSet(SetMessage { attributes })
    }
}

/// A message about a set.
pub(crate) fn set_named(table: &str, set: &str) -> SetMessage {
    let attributes = vec![
        SetAttribute::Table(table.to_owned()),
        SetAttribute::Name(set.to_owned()),
    ];
    SetMessage { attributes }
}

/// A message about all elements of a set.
pub(crate) fn elements_of(table: &str, set: &str) -> SetElementMessage {
    let attributes = vec![
        SetElementList::Table(table.to_owned()),
        SetElementList::Set(set.to_owned()),
    ];
    SetElementMessage { attributes }
}

/// Parses the elements one by one: the crate's parser for a list takes quadratic time.
pub(super) fn elements_in(list: &Message<'_>, into: &mut Vec<Element>) -> io::Result<()> {
    let list = attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    for element in attributes(list) {
        let (mut key, mut data) = (Key::from(Value(Vec::new())), None);
        for part in attributes(element.value()) {
            match SetElementAttribute::parse(&part).map_err(invalid)? {
                SetElementAttribute::Key(DataAttribute::Value(bytes)) => key.first = Value(bytes),
                SetElementAttribute::KeyEnd(end) => key.last = end.first().map(value_of).map(Value),
                SetElementAttribute::Data(found) => data = Some(found),
                _ => {}
            }
        }
        into.push((key, data));
    }
    Ok(())
}

fn element_messages<'a>(
    table: &str,
    set: &str,
    elements: impl Iterator<Item = (&'a Key, &'a Option<DataAttribute>)>,
) -> impl Iterator<Item = SetElementMessage> {
    let mut elements = elements.map(|(key, data)| {
        let Key { first, last } = key.clone();
        let mut element = vec![SetElementAttribute::Key(DataAttribute::Value(first.0))];
        let last = last.map(|last| vec![DefaultNla::new(NFTA_DATA_VALUE, last.0)]);
        element.extend(last.map(SetElementAttribute::KeyEnd));
        element.extend(data.clone().map(SetElementAttribute::Data));
        ListAttribute::Element(element)
    });
    std::iter::from_fn(move || {
        let some: Vec<_> = elements.by_ref().take(ELEMENTS_PER_MESSAGE).collect();
        (!some.is_empty()).then(|| {
            let mut message = elements_of(table, set);
            message.attributes.push(SetElementList::Elements(some));
            message
        })
    })
}

/// The lengths of a key's fields, which the kernel keeps only for intervals.
fn field_lengths(description: &[SetDescription]) -> Vec<u32> {
    let fields = description.iter().flat_map(|part| match part {
        SetDescription::Concat(fields) => fields.as_slice(),
        _ => &[],
    });
    let length = |field: &DefaultNla| Some(u32::from_be_bytes(*value_of(field).last_chunk()?));
    fields.filter_map(length).collect()
}

pub(super) fn value_of(attribute: &DefaultNla) -> Vec<u8> {
    let mut bytes = vec![0; attribute.value_len()];
    attribute.emit_value(&mut bytes);
    bytes
}
