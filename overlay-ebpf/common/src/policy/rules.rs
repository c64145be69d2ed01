//! The maps that policies are compiled to.
//!
//! A rule set is a group of tables in one LPM trie. Its own table leads from a peer to a port
//! table, and that from a protocol and a port to actions. So a lookup costs the same for any number
//! of rules. Each table has an entry that matches everything. If that is missing, the table denies.

use crate::conntrack::Kind;
use crate::layout::pod;
use crate::wire::{Ip16, PROTO_ICMP, words};

/// An action: admit the packet, unless another entry denies it.
pub const ALLOW: u64 = 1;
/// An action: drop the packet.
pub const DENY: u64 = 2;
/// The protocol number of packets whose options or extension headers hide the real one.
pub const HIDDEN: u8 = 0;
/// The protocol number of ICMP, for IPv4 and IPv6.
pub const ICMP: u8 = PROTO_ICMP;

/// Which way a packet travels, as its container sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u32)]
pub enum Direction {
    /// To the container.
    #[default]
    Ingress,
    /// From the container.
    Egress,
}

impl Direction {
    /// Both directions, in the order of their indices.
    pub const ALL: [Direction; 2] = [Direction::Ingress, Direction::Egress];

    /// The direction of the replies.
    #[inline(always)]
    pub const fn reversed(self) -> Direction {
        match self {
            Direction::Ingress => Direction::Egress,
            Direction::Egress => Direction::Ingress,
        }
    }

    /// The kind of the connections whose first packet has this direction.
    #[inline(always)]
    pub const fn kind(self) -> Kind {
        match self {
            Direction::Ingress => Kind::ACCEPTED,
            Direction::Egress => Kind::OPENED,
        }
    }
}

/// The rule sets of one direction, by their ids. A packet must pass both. 0 admits everything.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sets {
    /// From `overlay-dp policy`.
    pub network: u64,
    /// From Kubernetes' NetworkPolicy objects, or from a Docker container's other networks.
    pub pod: u64,
}

impl Sets {
    /// Whether there is a rule set.
    #[inline(always)]
    pub const fn restrict(&self) -> bool {
        self.network | self.pod != 0
    }
}

/// What restricts the traffic of a port.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// For what its container receives.
    pub ingress: Sets,
    /// For what its container sends.
    pub egress: Sets,
    /// How many bytes per second it may receive, or 0 for any. See [`crate::rate`].
    pub rate: u64,
    /// The burst that it may receive, as the time in nanoseconds that this takes at `rate`.
    pub burst_ns: u64,
}
pod!(Filter, 48);

impl Filter {
    /// Restricts nothing.
    pub const OPEN: Filter = Filter {
        ingress: Sets { network: 0, pod: 0 },
        egress: Sets { network: 0, pod: 0 },
        rate: 0,
        burst_ns: 0,
    };

    /// Whether it has a rule set. Only then are its port's connections tracked.
    #[inline(always)]
    pub const fn restricts(&self) -> bool {
        self.ingress.restrict() || self.egress.restrict()
    }

    /// The ids of its rule sets.
    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        let ids = [self.ingress, self.egress].map(|sets| [sets.network, sets.pod]);
        ids.into_iter().flatten().filter(|id| *id != 0)
    }

    /// The rule sets of a direction.
    #[inline(always)]
    pub const fn sets(&self, direction: Direction) -> &Sets {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }
}

/// What a [`RuleKey`] matches.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject(u32);

impl Subject {
    /// Nothing in particular. Only the entry that matches everything covers it.
    pub const NONE: Subject = Subject(0);
    /// An IPv4 address, in its mapped form.
    pub const IPV4: Subject = Subject(1);
    /// An IPv6 address.
    pub const IPV6: Subject = Subject(2);
    /// A task of the service with an [identity](crate::layout::FdbEntry::identity).
    pub const SERVICE: Subject = Subject(3);
    /// A host, or anything that a host forwards.
    pub const OUTSIDE: Subject = Subject(4);
    /// The container's own host, for packets that it doesn't forward.
    pub const OWN_HOST: Subject = Subject(5);
    /// Any container of the network, also if a host forwards its packets.
    pub const CONTAINER: Subject = Subject(6);

    const PROTOCOLS: u32 = 0x100;

    /// A destination port of this IP protocol.
    #[inline(always)]
    pub const fn protocol(number: u8) -> Subject {
        Subject(Subject::PROTOCOLS | number as u32)
    }

    /// The reverse of [`Subject::protocol`].
    pub const fn as_protocol(self) -> Option<u8> {
        match self.0 & Subject::PROTOCOLS {
            0 => None,
            _ => Some(self.0 as u8),
        }
    }
}

/// A key of the LPM trie [`names::RULES`](crate::layout::names::RULES).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RuleKey {
    /// How many of the following bits count.
    bits: u32,
    table: [u32; 2],
    subject: Subject,
    value: [u32; 4],
}
pod!(RuleKey, 32);

impl RuleKey {
    const TABLE_BITS: u32 = u64::BITS;
    const SUBJECT_BITS: u32 = RuleKey::TABLE_BITS + u32::BITS;
    const ALL_BITS: u32 = RuleKey::SUBJECT_BITS + u128::BITS;

    /// The key that matches everything in a table.
    pub const fn any(table: u64) -> RuleKey {
        RuleKey {
            bits: RuleKey::TABLE_BITS,
            table: [table as u32, (table >> 32) as u32],
            subject: Subject::NONE,
            value: [0; 4],
        }
    }

    /// The lowest key of a table. [`RuleKey::any`] is the highest.
    pub const fn first(table: u64) -> RuleKey {
        RuleKey::new(table, Subject::NONE, 0, u128::BITS)
    }

    /// The key that matches the first `len` bits of `value`. An address is its 16 bytes as a
    /// number. A port and an identity take the highest 16 and 32 bits.
    pub const fn new(table: u64, subject: Subject, value: u128, len: u32) -> RuleKey {
        let mask = match u128::MAX.checked_shr(len) {
            Some(rest) => !rest,
            None => u128::MAX,
        };
        RuleKey {
            bits: RuleKey::SUBJECT_BITS + len,
            subject,
            value: words(&(value & mask).to_be_bytes()),
            ..RuleKey::any(table)
        }
    }

    /// Makes this the key to look up, for a value with these [`words`].
    #[inline(always)]
    pub(super) const fn set(&mut self, table: u64, subject: Subject, [a, b, c, d]: [u32; 4]) {
        self.bits = RuleKey::ALL_BITS;
        self.table = [table as u32, (table >> 32) as u32];
        self.subject = subject;
        self.value[0] = a;
        self.value[1] = b;
        self.value[2] = c;
        self.value[3] = d;
    }

    /// The same key in another table.
    pub const fn in_table(self, table: u64) -> RuleKey {
        RuleKey {
            table: RuleKey::any(table).table,
            ..self
        }
    }

    /// The id of its table.
    pub const fn table(&self) -> u64 {
        self.table[0] as u64 | (self.table[1] as u64) << 32
    }

    /// The arguments of [`RuleKey::new`], or `None` if the key matches everything.
    pub fn prefix(&self) -> Option<(Subject, u128, u32)> {
        let append = |all: u128, word: &u32| all << 32 | u128::from(u32::from_be(*word));
        let len = self.bits.checked_sub(RuleKey::SUBJECT_BITS)?;
        Some((self.subject, self.value.iter().fold(0, append), len))
    }

    /// The keys that cover this one, longest first. The trie finds the first one that it has.
    pub fn covering(&self) -> impl Iterator<Item = RuleKey> + use<> {
        let table = self.table();
        let shorter = self
            .prefix()
            .into_iter()
            .flat_map(move |(subject, value, len)| {
                (0..=len)
                    .rev()
                    .map(move |len| RuleKey::new(table, subject, value, len))
            });
        shorter.chain([RuleKey::any(table)])
    }
}

/// Keys are ordered by their table, and then with the longest prefix first.
impl Ord for RuleKey {
    fn cmp(&self, other: &RuleKey) -> core::cmp::Ordering {
        let rank = |key: &RuleKey| (key.table(), !key.bits, key.subject, key.value);
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for RuleKey {
    fn partial_cmp(&self, other: &RuleKey) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// What rules see of a packet.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// The peer's address.
    pub ip: Ip16,
    /// [`Subject::IPV4`], [`Subject::IPV6`], or [`Subject::NONE`] if the frame isn't IP.
    pub family: Subject,
    /// [`Subject::OUTSIDE`], [`Subject::SERVICE`] or [`Subject::NONE`].
    pub group: Subject,
    /// The identity of the peer's service, or 0.
    pub identity: u32,
    /// [`Subject::OWN_HOST`], [`Subject::CONTAINER`] or [`Subject::NONE`].
    pub role: Subject,
    /// The destination port, or 0 if there is none.
    pub port: u16,
    /// The IP protocol, [`ICMP`] or [`HIDDEN`].
    pub protocol: u8,
}
