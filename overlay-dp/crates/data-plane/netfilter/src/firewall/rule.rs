//! The form that the rules of nftables and iptables are translated to. Values have the layout of
//! nftables' registers: header fields are in network byte order, and other numbers in the host's.

use std::fmt;
use std::net::IpAddr;

use super::read::{HOOKS, LEGACY_TABLES};
use crate::nftables::Family;

/// Bits of [`Field::State`].
pub mod state {
    pub const INVALID: u32 = 1;
    pub const ESTABLISHED: u32 = 2;
    pub const RELATED: u32 = 4;
    pub const NEW: u32 = 8;
    pub const UNTRACKED: u32 = 64;
}

/// Bits of [`Field::Status`].
pub mod status {
    pub const EXPECTED: u32 = 1;
    pub const SEEN_REPLY: u32 = 2;
    pub const ASSURED: u32 = 4;
    pub const CONFIRMED: u32 = 8;
    pub const SNAT: u32 = 16;
    pub const DNAT: u32 = 32;
}

/// A chain's full name. It displays as in `nft`'s commands: family, table and chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainName {
    /// The family, such as `inet`; for a [legacy](ChainName::is_legacy) chain, its program.
    pub family: &'static str,
    /// The table.
    pub table: String,
    /// The chain.
    pub chain: String,
}

/// Identifies a rule in a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleName {
    /// Its chain.
    pub chain: String,
    /// Its position there, counted from 1. It is 0 if the kernel doesn't have the rule.
    pub number: usize,
    /// Its options, if it is a rule of iptables.
    pub text: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Rule {
    pub name: RuleName,
    pub statements: Vec<Statement>,
    pub comment: String,
    /// Identifies a rule that was read over netlink.
    pub handle: Option<u64>,
    /// Whether the rule has an extension of iptables, whose options netlink doesn't describe.
    pub has_extension: bool,
    /// Whether Docker or the agent has yet to add the rule.
    pub is_assumed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// Goes on with the next rule unless the test holds.
    Require(Test),
    Set(Field, Operand),
    Verdict(Verdict),
    /// Gives a verdict for an unknown reason that depends on these operands, or else goes on.
    Maybe(Verdict, Vec<Operand>),
    /// Gives the verdict that a map has for a key, or else goes on with the next rule.
    Dispatch(Lookup),
    /// Adds a key to a set, or removes it.
    Update(Lookup),
    /// Records the packet in a list, for which another rule may drop the client's later connections.
    Record,
    /// Exempts the packet from conntrack.
    Untrack,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Continue,
    Accept,
    /// Drops or rejects the packet.
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// Any kind of NAT.
    Translate,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// Whether the operand's first bytes are in an inclusive range.
    Within(Operand, Vec<u8>, Vec<u8>),
    Contains(Lookup),
    Not(Box<Test>),
    Any(Vec<Test>),
    /// A test that can't be evaluated. The packet's path only affects it through these operands.
    Unknown(Vec<Operand>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// A set or map of the rule's table, with the key.
    Nftables(String, Operand),
    /// An ipset, with the side that each of its dimensions is taken from.
    Ipset(String, Vec<Side>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operand {
    Constant(Vec<u8>),
    Field(Field),
    /// Bytes of the network or transport header.
    Header {
        is_transport: bool,
        offset: usize,
        len: usize,
    },
    And(Box<Operand>, Vec<u8>),
    Xor(Box<Operand>, Box<Operand>),
    /// The first operand, cut or padded to a number of bytes, and then the second.
    Concat(Box<Operand>, usize, Box<Operand>),
    /// Converts numbers with this many bytes between host and network byte order.
    Swap(Box<Operand>, usize),
    /// The value that a map has for a key.
    Mapped(Box<Lookup>),
    /// A number of bytes that can't be evaluated, like [`Test::Unknown`].
    Unknown(usize, Vec<Operand>),
}

/// A property of a packet or of its conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    Family,
    EtherType,
    Protocol,
    InputName,
    InputIndex,
    OutputName,
    OutputIndex,
    Address(Side),
    /// The type of the address's route, such as `RTN_LOCAL`.
    AddressType(Side),
    Port(Side),
    TcpFlags,
    Mark,
    /// One byte, which is 1 if the packet has a conntrack entry.
    IsTracked,
    State,
    Status,
    /// One byte, which is 1 for replies.
    Direction,
    ConnectionMark,
}

/// An end of the packet, or of a direction in its conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Source,
    Destination,
    OriginalSource,
    OriginalDestination,
    ReplySource,
    ReplyDestination,
}

impl ChainName {
    /// Whether the chain is one of iptables-legacy or ip6tables-legacy, which `nft` doesn't see.
    pub fn is_legacy(&self) -> bool {
        Family::ALL.map(legacy_program).contains(&self.family)
    }

    /// Whether this is a built-in chain of either kind of iptables.
    pub fn is_of_iptables(&self) -> bool {
        (self.is_legacy() || matches!(self.family, "ip" | "ip6"))
            && LEGACY_TABLES.iter().any(|(table, _)| *table == self.table)
            && HOOKS.iter().any(|(_, chain)| *chain == self.chain)
    }
}

impl fmt::Display for ChainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.family, self.table, self.chain)
    }
}

impl fmt::Display for RuleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => {
                // A comment may have line breaks, and a message is one line.
                let text = text.replace(char::is_control, " ");
                write!(f, "the rule '-A {} {text}'", self.chain)
            }
            None => write!(f, "rule {} of the chain '{}'", self.number, self.chain),
        }
    }
}

impl Test {
    pub fn equals(operand: impl Into<Operand>, value: impl Into<Vec<u8>>) -> Test {
        let value = value.into();
        Test::Within(operand.into(), value.clone(), value)
    }

    pub fn constant(holds: bool) -> Test {
        Test::Any(Vec::new()).negated_if(holds)
    }

    pub fn and(self, other: Test) -> Test {
        Test::Any(vec![self.negated_if(true), other.negated_if(true)]).negated_if(true)
    }

    pub fn is_tracked() -> Test {
        Test::equals(Field::IsTracked, [1])
    }

    pub fn negated_if(self, is_negated: bool) -> Test {
        if is_negated {
            Test::Not(self.into())
        } else {
            self
        }
    }
}

impl Operand {
    /// The inputs of an expression about which nothing is known.
    pub fn everything() -> Vec<Operand> {
        let sides = [Side::Source, Side::Destination, Side::ReplySource];
        let others = [
            Field::InputName,
            Field::OutputName,
            Field::Mark,
            Field::ConnectionMark,
        ];
        let ends = [sides.map(Field::Address), sides.map(Field::Port)].concat();
        ends.into_iter().chain(others).map(Operand::Field).collect()
    }

    pub fn masked(operand: impl Into<Operand>, mask: impl Into<Vec<u8>>) -> Operand {
        Operand::And(Box::new(operand.into()), mask.into())
    }

    pub fn xor(self, other: Operand) -> Operand {
        match &other {
            Operand::Constant(bytes) if bytes.iter().all(|byte| *byte == 0) => self,
            _ => Operand::Xor(self.into(), other.into()),
        }
    }
}

impl From<Field> for Operand {
    fn from(field: Field) -> Operand {
        Operand::Field(field)
    }
}

/// The program that manages a family's tables of iptables-legacy.
pub fn legacy_program(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "iptables-legacy",
        Family::Ipv6 => "ip6tables-legacy",
    }
}

pub fn octets(ip: IpAddr) -> Vec<u8> {
    crate::nftables::Value::from(ip).0
}
