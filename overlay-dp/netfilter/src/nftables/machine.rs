//! Runs one rule on a packet of which only a part is known. What depends on the rest, or on an
//! expression that is not modelled here, may or may not match.

use std::net::IpAddr;

use netlink_packet_core::{DefaultNla, Nla as _};
use netlink_packet_netfilter::nftables::{
    Bitwise, Cmp, DataAttribute, Expressions, Immediate, Lookup, Meta, MetaKey, Operator, Payload,
    Register, Verdict, VerdictAttribute,
};

use super::rule::{
    CT_DIRECTION, CT_DST_IP, CT_DST_IP6, CT_SRC_IP, CT_SRC_IP6, CT_STATE, CT_STATUS,
    NETWORK_HEADER, NF_ACCEPT, NF_DROP, TRANSPORT_HEADER,
};
use super::{Family, Field, Rule, Status, Value};
use crate::socket::attributes;

/// The verdict register, and four data registers of 16 bytes.
const REGISTER_BYTES: usize = 80;
const CT_PROTO_DST: u32 = 12;
const NFT_LOOKUP_F_INV: u32 = 1;

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its index.
    pub index: u32,
}

/// A packet. `None` stands for any value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The IP version.
    pub family: Family,
    /// The IP protocol number.
    pub protocol: u8,
    /// Where it comes in.
    pub input: Option<Interface>,
    /// Where it goes out.
    pub output: Option<Interface>,
    /// The source address.
    pub source: Option<IpAddr>,
    /// The destination address.
    pub destination: Option<IpAddr>,
    /// The destination port.
    pub port: Option<u16>,
    /// Its connection. [`Status::Dnat`] stands for a new one whose destination was translated.
    pub status: Status,
    /// Its connection, if that leads through a published port.
    pub published: Option<Published>,
}

/// A connection whose destination was translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    /// The client's address.
    pub client: Option<IpAddr>,
    /// The host's address that the client has connected to.
    pub address: Option<IpAddr>,
    /// The host's port.
    pub port: u16,
    /// The port after the translation.
    pub target: u16,
    /// Whether the packet goes to the client.
    pub is_reply: bool,
}

impl Published {
    /// The port that a client is assumed to have. It is an ephemeral one on all systems.
    pub const CLIENT_PORT: u16 = 54_321;

    pub(super) fn source_port(self) -> u16 {
        if self.is_reply {
            self.target
        } else {
            Published::CLIENT_PORT
        }
    }
}

/// What a rule does with a packet that it matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Goes on with the next rule. A rule that does not match does the same.
    Continue,
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// The sets of the rule's table. `None` means that the answer is not known.
pub(super) trait Sets {
    fn key_len(&mut self, set: &str) -> Option<usize>;
    /// The data of the element that a key matches; the inner `None` if there is no element.
    fn get(&mut self, set: &str, key: Vec<u8>) -> Option<Option<Option<DataAttribute>>>;
    /// The data of all elements of a map.
    fn values(&mut self, set: &str) -> Option<Vec<DataAttribute>>;
}

/// The outcome of one expression.
enum Step {
    /// Whether the rule goes on; `None` if that is not known.
    Matches(Option<bool>),
    /// The rule ends with one of these.
    Ends(Vec<Action>),
}

const NEXT: Step = Step::Matches(Some(true));

/// The value of the attribute of an expression that matches a pattern.
macro_rules! find {
    ($attributes:expr, $pattern:pat => $value:expr) => {
        $attributes.iter().find_map(|attribute| match attribute {
            $pattern => Some($value),
            _ => None,
        })
    };
}

pub(super) use find;

/// Everything that a rule may do with a packet.
pub(super) fn actions(rule: &Rule, packet: &Packet, sets: &mut impl Sets) -> Vec<Action> {
    let mut machine = Machine {
        packet,
        registers: [None; REGISTER_BYTES],
    };
    let mut is_certain = true;
    for expression in &rule.0 {
        match machine.step(expression, sets) {
            Some(Step::Matches(Some(true))) => {}
            Some(Step::Matches(Some(false))) => break,
            Some(Step::Matches(None)) => is_certain = false,
            Some(Step::Ends(mut actions)) => {
                actions.extend((!is_certain).then_some(Action::Continue));
                return actions;
            }
            None => {
                machine.registers = [None; REGISTER_BYTES];
                is_certain = false;
            }
        }
    }
    vec![Action::Continue]
}

struct Machine<'a> {
    packet: &'a Packet,
    registers: [Option<u8>; REGISTER_BYTES],
}

impl Machine<'_> {
    /// Returns `None` for an expression whose effect is not known.
    fn step(&mut self, expression: &Expressions, sets: &mut impl Sets) -> Option<Step> {
        match expression {
            Expressions::Meta(all) => {
                let Some(to) = find!(all, Meta::DestinationRegister(to) => *to) else {
                    return Some(NEXT);
                };
                let value = self.meta(find!(all, Meta::Key(key) => key)?)?;
                self.store(to, &value)
            }
            Expressions::Payload(all) => {
                let Some(to) = find!(all, Payload::DestinationRegister(to) => *to) else {
                    return Some(NEXT);
                };
                let base = find!(all, Payload::Base(base) => *base)?;
                let offset = find!(all, Payload::Offset(offset) => *offset)?;
                let len = find!(all, Payload::Len(len) => *len as usize)?;
                let value = self.payload(base, offset)?;
                self.store(to, value.get(..len)?)
            }
            Expressions::Bitwise(all) => {
                let mask = find!(all, Bitwise::Mask(DataAttribute::Value(mask)) => mask)?;
                let xor = find!(all, Bitwise::Xor(DataAttribute::Value(xor)) => xor)?;
                let from = find!(all, Bitwise::SourceRegister(from) => *from)?;
                let mut value = self.load(from, mask.len())?;
                for ((byte, mask), xor) in value.iter_mut().zip(mask).zip(xor) {
                    *byte = *byte & mask ^ xor;
                }
                self.store(find!(all, Bitwise::DestinationRegister(to) => *to)?, &value)
            }
            Expressions::Cmp(all) => {
                let with = find!(all, Cmp::Data(DataAttribute::Value(with)) => with)?;
                let from = find!(all, Cmp::SourceRegister(from) => *from)?;
                let order = self.load(from, with.len())?.cmp(with);
                Some(Step::Matches(match find!(all, Cmp::Op(op) => op)? {
                    Operator::Equal => Some(order.is_eq()),
                    Operator::NotEqual => Some(order.is_ne()),
                    Operator::LessThan => Some(order.is_lt()),
                    Operator::LessThanEqual => Some(order.is_le()),
                    Operator::GreaterThan => Some(order.is_gt()),
                    Operator::GreatherThanEqual => Some(order.is_ge()),
                    _ => None,
                }))
            }
            Expressions::Immediate(all) => match find!(all, Immediate::Data(data) => data)? {
                DataAttribute::Value(value) => self.store(
                    find!(all, Immediate::DestinationRegister(to) => *to)?,
                    value,
                ),
                verdict => Some(Step::Ends(vec![action(verdict)])),
            },
            Expressions::Lookup(all) => self.lookup(all, sets),
            Expressions::Other {
                expression_type,
                attributes,
            } => self.other(expression_type, attributes),
            _ => None,
        }
    }

    fn lookup(&mut self, all: &[Lookup], sets: &mut impl Sets) -> Option<Step> {
        let set = find!(all, Lookup::Set(set) => set)?;
        let from = find!(all, Lookup::SourceRegister(from) => *from)?;
        let key = sets.key_len(set).and_then(|len| self.load(from, len));
        let found = key.and_then(|key| sets.get(set, key));
        match find!(all, Lookup::DestinationRegister(to) => *to) {
            None => {
                let flags = find!(all, Lookup::Flags(flags) => *flags).unwrap_or(0);
                let inverted = flags & NFT_LOOKUP_F_INV != 0;
                Some(Step::Matches(
                    found.map(|found| found.is_some() != inverted),
                ))
            }
            Some(Register::Verdict) => Some(Step::Ends(match found {
                Some(Some(Some(verdict))) => vec![action(&verdict)],
                Some(_) => vec![Action::Continue],
                None => {
                    let any = sets.values(set).map_or_else(
                        || vec![Action::Accept, Action::Drop],
                        |verdicts| verdicts.iter().map(action).collect(),
                    );
                    [any, vec![Action::Continue]].concat()
                }
            })),
            Some(_) => None,
        }
    }

    /// Expressions for which the netlink crate has no type. The numbers are those of their
    /// attributes in linux/netfilter/nf_tables.h.
    fn other(&mut self, name: &str, all: &[DefaultNla]) -> Option<Step> {
        let bytes = |kind: u16| {
            let attribute = all.iter().find(|attribute| attribute.kind() == kind)?;
            let mut value = vec![0; attribute.value_len()];
            attribute.emit_value(&mut value);
            Some(value)
        };
        let number = |kind| Some(u32::from_be_bytes(*bytes(kind)?.first_chunk()?));
        let data = |kind| Some(attributes(&bytes(kind)?).next()?.value().to_vec());
        match name {
            "counter" | "log" => Some(NEXT),
            "reject" => Some(Step::Ends(vec![Action::Drop])),
            "queue" => Some(Step::Ends(vec![Action::Accept, Action::Drop])),
            "ct" => {
                let value = match bytes(3).as_deref() {
                    None => self.conntrack(number(2)?)?.to_ne_bytes().to_vec(),
                    Some([0]) => self.original(number(2)?)?.0,
                    Some(_) => return None,
                };
                self.store(number(1)?.into(), &value)
            }
            "range" => {
                let (first, last) = (data(3)?, data(4)?);
                let value = self.load(number(1)?.into(), first.len())?;
                let inside = (first..=last).contains(&value);
                Some(Step::Matches(Some(inside == (number(2)? == 0))))
            }
            // The extensions of iptables-nft.
            "match" | "target" => match bytes(1)?.as_slice() {
                b"comment\0" => Some(NEXT),
                b"REJECT\0" => Some(Step::Ends(vec![Action::Drop])),
                b"NFQUEUE\0" => Some(Step::Ends(vec![Action::Accept, Action::Drop])),
                _ => None,
            },
            _ => None,
        }
    }

    fn meta(&self, key: &MetaKey) -> Option<Vec<u8>> {
        let packet = self.packet;
        Some(match key {
            MetaKey::Nfproto => vec![packet.family as u8, 0, 0, 0],
            MetaKey::L4Proto => vec![packet.protocol, 0, 0, 0],
            MetaKey::Iifname => Value::name(&packet.input.as_ref()?.name).0,
            MetaKey::Oifname => Value::name(&packet.output.as_ref()?.name).0,
            MetaKey::Iif => packet.input.as_ref()?.index.to_ne_bytes().to_vec(),
            MetaKey::Oif => packet.output.as_ref()?.index.to_ne_bytes().to_vec(),
            _ => return None,
        })
    }

    /// The header field that begins at an offset.
    fn payload(&self, base: u32, offset: u32) -> Option<Vec<u8>> {
        let packet = self.packet;
        let protocol_offset = match packet.family {
            Family::Ipv4 => 9,
            Family::Ipv6 => 6,
        };
        let is = |field: Field| offset == field.offset();
        let value = match base {
            NETWORK_HEADER if offset == protocol_offset => Value::protocol(packet.protocol),
            NETWORK_HEADER if is(Field::Source(packet.family)) => packet.source?.into(),
            NETWORK_HEADER if is(Field::Destination(packet.family)) => packet.destination?.into(),
            TRANSPORT_HEADER if is(Field::DestinationPort) => Value::port(packet.port?),
            TRANSPORT_HEADER if is(Field::SourcePort) => {
                Value::port(packet.published?.source_port())
            }
            _ => return None,
        };
        Some(value.0)
    }

    /// A field of the connection's original direction.
    fn original(&self, key: u32) -> Option<Value> {
        let published = self.packet.published?;
        match key {
            CT_PROTO_DST => Some(Value::port(published.port)),
            CT_SRC_IP | CT_SRC_IP6 => published.client.map(Value::from),
            CT_DST_IP | CT_DST_IP6 => published.address.map(Value::from),
            _ => None,
        }
    }

    fn conntrack(&self, key: u32) -> Option<u32> {
        match (key, self.packet.status) {
            (CT_STATE, Status::Invalid) => Some(1),
            (CT_STATE, Status::Established) => Some(2),
            (CT_STATE, Status::New | Status::Dnat) => Some(8),
            (CT_DIRECTION, Status::New | Status::Dnat) | (CT_STATUS, Status::New) => Some(0),
            (CT_STATUS, Status::Dnat) => Some(0x20),
            (CT_DIRECTION, _) => Some(u32::from_ne_bytes([
                self.packet.published?.is_reply.into(),
                0,
                0,
                0,
            ])),
            (CT_STATUS, Status::Established) if self.packet.published.is_some() => {
                Some(0x02 | 0x08 | 0x20)
            }
            // A reply to a masqueraded connection: seen-reply, confirmed, snat.
            (CT_STATUS, Status::Established) => Some(0x02 | 0x08 | 0x10),
            _ => None,
        }
    }

    fn load(&self, from: Register, len: usize) -> Option<Vec<u8>> {
        let bytes = self.registers.get(offset(from)..)?.get(..len)?;
        bytes.iter().copied().collect()
    }

    /// Stores a value, padded with zeros to whole words as the kernel does.
    fn store(&mut self, to: Register, value: &[u8]) -> Option<Step> {
        let place = self.registers.get_mut(offset(to)..)?;
        let place = place.get_mut(..value.len().next_multiple_of(4))?;
        for (index, byte) in place.iter_mut().enumerate() {
            *byte = Some(value.get(index).copied().unwrap_or(0));
        }
        Some(NEXT)
    }
}

fn offset(register: Register) -> usize {
    match u32::from(register) as usize {
        wide @ 0..=4 => wide * 16,
        narrow => (narrow - 4) * 4,
    }
}

fn action(verdict: &DataAttribute) -> Action {
    let DataAttribute::Verdict(parts) = verdict else {
        return Action::Continue;
    };
    let chain = find!(parts, VerdictAttribute::Chain(chain) => chain.clone()).unwrap_or_default();
    match find!(parts, VerdictAttribute::Code(code) => code) {
        Some(Verdict::Other(NF_ACCEPT)) => Action::Accept,
        Some(Verdict::Other(NF_DROP)) => Action::Drop,
        Some(Verdict::Return) => Action::Return,
        Some(Verdict::Jump) => Action::Jump(chain),
        Some(Verdict::Goto) => Action::Goto(chain),
        _ => Action::Continue,
    }
}
