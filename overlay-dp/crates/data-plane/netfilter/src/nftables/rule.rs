//! Builds rules from the same expressions as `nft` does, so that `nft list` shows them, and what it
//! shows can be loaded again.

mod rewrite;

use std::net::IpAddr;
use std::ops::RangeInclusive;

use netlink_packet_core::{DefaultNla, Nla as _};
use netlink_packet_netfilter::nftables::{
    Bitwise, Cmp, DataAttribute, Expressions, Immediate, Lookup, Meta, MetaKey, Operator, Payload,
    Register, Verdict, VerdictAttribute,
};

use super::set::value_of;
use super::{Family, Field, Value};

const LINK_HEADER: u32 = 0;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const NF_DROP: u32 = 0;
pub(super) const NF_ACCEPT: u32 = 1;
const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
const CT_STATUS: u32 = 2;
const CT_PROTO_DST: u32 = 12;
const CT_SRC_IP: u32 = 19;
const CT_DST_IP: u32 = 20;
const CT_SRC_IP6: u32 = 21;
const CT_DST_IP6: u32 = 22;
const NFTA_FIB_F_SADDR: u32 = 1;
const NFTA_FIB_F_DADDR: u32 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;

/// What conntrack knows of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// `ct state invalid`
    Invalid,
    /// `ct state established,related`
    Established,
    /// `ct state new`
    New,
    /// `ct status dnat`
    Dnat,
}

/// The destination port after DNAT.
#[derive(Clone, Copy, Debug)]
pub enum DnatPort<'a> {
    /// The packet's own.
    Same,
    /// This one.
    Fixed(u16),
    /// What the [map](super::Set::ports) with this name has for the packet's own.
    Mapped(&'a str),
}

/// A rule: conditions, followed by actions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule(pub(super) Vec<Expressions>);

impl Rule {
    /// A rule that matches every packet.
    pub fn new() -> Rule {
        Rule::default()
    }

    /// Requires a field to have a value.
    pub fn is(self, field: Field, value: impl Into<Value>) -> Rule {
        self.load(field, 0).compare(Operator::Equal, value.into().0)
    }

    /// Requires a field not to have a value.
    pub fn is_not(self, field: Field, value: Value) -> Rule {
        self.load(field, 0).compare(Operator::NotEqual, value.0)
    }

    /// Requires a field to have this value or a greater one.
    pub fn at_least(self, field: Field, value: Value) -> Rule {
        self.load(field, 0)
            .compare(Operator::GreatherThanEqual, value.0)
    }

    /// Requires a field to have this value or a smaller one.
    pub fn at_most(self, field: Field, value: Value) -> Rule {
        self.load(field, 0)
            .compare(Operator::LessThanEqual, value.0)
    }

    /// `FIELDS @SET`
    pub fn in_set(self, fields: &[Field], set: &str) -> Rule {
        self.load_all(fields, 0).lookup(Register::Reg1, set, None)
    }

    /// Requires a conntrack state.
    pub fn conntrack(self, status: Status) -> Rule {
        let (key, bits) = match status {
            Status::Invalid => (CT_STATE, 1),
            Status::Established => (CT_STATE, 2 | 4),
            Status::New => (CT_STATE, 8),
            Status::Dnat => (CT_STATUS, 0x20),
        };
        self.load_conntrack(key).has_any(bits)
    }

    /// `ct status ! snat`: the connection's server sees its client's own address and port.
    pub fn keeps_source(self) -> Rule {
        const IPS_SRC_NAT: u32 = 0x10;
        self.load_conntrack(CT_STATUS)
            .bitwise(&IPS_SRC_NAT.to_ne_bytes(), &[0; 4])
            .compare(Operator::Equal, vec![0; 4])
    }

    /// Converts the loaded number of `len` bytes to network byte order.
    fn in_network_order(self, len: u32) -> Rule {
        // NFTA_BYTEORDER_SREG, _DREG, _OP (HTON), _LEN, _SIZE
        self.other("byteorder", &[(1, 1), (2, 1), (3, 1), (4, len), (5, len)])
    }

    /// `ct direction original`
    pub fn is_original(self) -> Rule {
        self.load_conntrack(CT_DIRECTION)
            .compare(Operator::Equal, vec![0])
    }

    /// `ct state new,established ct direction original`: a packet from the client of a connection.
    pub fn is_from_client(self) -> Rule {
        self.load_conntrack(CT_STATE).has_any(8 | 2).is_original()
    }

    /// `ct direction reply`
    pub fn is_reply(self) -> Rule {
        self.load_conntrack(CT_DIRECTION)
            .compare(Operator::Equal, vec![1])
    }

    /// Requires an address to be in the subnet with this network address and netmask.
    pub fn is_within(self, field: Field, network: IpAddr, mask: IpAddr) -> Rule {
        self.load_masked(field, mask)
            .compare(Operator::Equal, Value::from(network).0)
    }

    /// The opposite of [`Rule::is_within`].
    pub fn is_not_within(self, field: Field, network: IpAddr, mask: IpAddr) -> Rule {
        self.load_masked(field, mask)
            .compare(Operator::NotEqual, Value::from(network).0)
    }

    /// `fib daddr type local`
    pub fn to_local(self) -> Rule {
        self.local_address(NFTA_FIB_F_DADDR)
    }

    /// `fib saddr type local`
    pub fn is_from_local(self) -> Rule {
        self.local_address(NFTA_FIB_F_SADDR)
    }

    /// `socket transparent 1`
    pub fn to_transparent_socket(self) -> Rule {
        // NFTA_SOCKET_KEY (TRANSPARENT), _DREG
        self.other("socket", &[(1, 0), (2, 1)])
            .compare(Operator::Equal, vec![1])
    }

    /// Requires these bytes at an offset from the transport header.
    pub fn has_bytes(mut self, offset: usize, bytes: &[u8]) -> Rule {
        const REGISTER_LEN: usize = 16;
        let offsets = (offset as u32..).step_by(REGISTER_LEN);
        for (at, part) in offsets.zip(bytes.chunks(REGISTER_LEN)) {
            self = self
                .payload(TRANSPORT_HEADER, at, part.len() as u32, Register::Reg1)
                .compare(Operator::Equal, part.to_vec());
        }
        self
    }

    /// `counter`
    pub fn count(self) -> Rule {
        self.other("counter", &[])
    }

    /// `meta nftrace set 1`. While such a rule exists, all chains of the host are slower.
    pub fn trace(self) -> Rule {
        self.set_meta(MetaKey::NftraceBit, &[1])
    }

    /// `meta mark MARK`
    pub fn has_mark(self, mark: u32) -> Rule {
        self.meta(MetaKey::Mark, Register::Reg1)
            .compare(Operator::Equal, mark.to_ne_bytes().to_vec())
    }

    /// `meta mark set MARK`
    pub fn set_mark(self, mark: u32) -> Rule {
        self.set_meta(MetaKey::Mark, &mark.to_ne_bytes())
    }

    /// `meta pkttype set host`
    pub fn set_unicast(self) -> Rule {
        self.set_meta(MetaKey::PacketType, &[libc::PACKET_HOST])
    }

    /// `iif 0`: the packet has not come in on any interface.
    pub fn has_no_input(self) -> Rule {
        self.meta(MetaKey::Iif, Register::Reg1)
            .compare(Operator::Equal, vec![0; 4])
    }

    /// `iif != 0`: the packet has come in on an interface.
    pub fn has_input(self) -> Rule {
        self.meta(MetaKey::Iif, Register::Reg1)
            .compare(Operator::NotEqual, vec![0; 4])
    }

    /// `jhash FIELDS mod COUNT seed 0 == INDEX`
    pub fn hash(self, fields: &[Field], count: u32, index: u32) -> Rule {
        let len = fields
            .iter()
            .map(|field| field.layout().0.next_multiple_of(4))
            .sum();
        self.load_all(fields, 16)
            // NFTA_HASH_SREG, _DREG, _LEN, _MODULUS, _SEED
            .other("hash", &[(1, 2), (2, 1), (3, len), (4, count), (5, 0)])
            .compare(Operator::Equal, index.to_ne_bytes().to_vec())
    }

    /// `tcp flags syn / syn,rst`
    pub fn has_syn(self) -> Rule {
        const FLAGS_OFFSET: u32 = 13;
        const SYN: u8 = 2;
        const RST: u8 = 4;
        self.is(Field::Protocol, Value::protocol(libc::IPPROTO_TCP as u8))
            .payload(TRANSPORT_HEADER, FLAGS_OFFSET, 1, Register::Reg1)
            .bitwise(&[SYN | RST], &[0])
            .compare(Operator::Equal, vec![SYN])
    }

    /// `tcp flags syn / syn,rst tcp option maxseg size set rt mtu`
    pub fn clamp_mss(self) -> Rule {
        self.has_syn()
            // NFTA_RT_DREG, _KEY (TCPMSS)
            .other("rt", &[(1, 1), (2, 3)])
            .in_network_order(2)
            // NFTA_EXTHDR_OFFSET, _LEN, _OP (TCPOPT), _SREG; then _TYPE (MSS)
            .other_with_byte("exthdr", &[(3, 2), (4, 2), (6, 1), (7, 1)], (2, 2))
    }

    /// `accept`
    pub fn accept(self) -> Rule {
        self.immediate(Register::Verdict, verdict(Verdict::Other(NF_ACCEPT), None))
    }

    /// `drop`
    pub fn discard(self) -> Rule {
        self.immediate(Register::Verdict, verdict(Verdict::Other(NF_DROP), None))
    }

    /// `reject`, with the ICMP error for a closed port.
    pub fn reject(self) -> Rule {
        // NFTA_REJECT_TYPE (ICMPX_UNREACH); then _ICMP_CODE (PORT_UNREACH)
        self.other_with_byte("reject", &[(1, 2)], (2, 1))
    }

    /// `return`
    pub fn leave(self) -> Rule {
        self.immediate(Register::Verdict, verdict(Verdict::Return, None))
    }

    /// `jump CHAIN`
    pub fn jump(self, chain: &str) -> Rule {
        self.immediate(Register::Verdict, verdict(Verdict::Jump, Some(chain)))
    }

    /// `goto CHAIN`
    pub fn goto(self, chain: &str) -> Rule {
        self.immediate(Register::Verdict, verdict(Verdict::Goto, Some(chain)))
    }

    /// `add @SET { FIELDS }`, for a [dynamic](super::Set::dynamic) set. The rule ends here if that is full.
    pub fn add_to_set(self, fields: &[Field], set: &str) -> Rule {
        // NFTA_DYNSET_SET_NAME; then _OP (ADD), _SREG_KEY
        let name = DefaultNla::new(1, [set.as_bytes(), &[0]].concat());
        let attributes = [name].into_iter().chain(numbers(&[(3, 0), (4, 1)]));
        self.load_all(fields, 0).untyped("dynset", attributes)
    }

    /// `FIELDS vmap @MAP`
    pub fn dispatch(self, fields: &[Field], map: &str) -> Rule {
        self.load_all(fields, 0)
            .lookup(Register::Reg1, map, Some(Register::Verdict))
    }

    /// `masquerade`
    pub fn masquerade(self) -> Rule {
        self.other("masq", &[])
    }

    /// `masquerade to :PORTS`
    pub fn masquerade_to(self, ports: RangeInclusive<u16>) -> Rule {
        self.constant(Register::Reg1, Value::port(*ports.start()))
            .constant(Register::Reg2, Value::port(*ports.end()))
            // NFTA_MASQ_FLAGS with NF_NAT_RANGE_PROTO_SPECIFIED, NFTA_MASQ_REG_PROTO_MIN, _MAX
            .other("masq", &[(1, 2), (2, 1), (3, 2)])
    }

    /// `dnat to ADDRESS:PORT`
    pub fn dnat(self, ip: IpAddr, port: DnatPort<'_>) -> Rule {
        self.constant(Register::Reg1, ip.into())
            .dnat_to_loaded(Family::of(ip), port)
    }

    /// `dnat to daddr`, which changes nothing, but keeps later chains from translating the connection.
    pub fn keep_destination(self, family: Family) -> Rule {
        self.load(Field::Destination(family), 0)
            .dnat_to_loaded(family, DnatPort::Same)
    }

    /// Translates the destination to the address in the first register.
    fn dnat_to_loaded(self, family: Family, port: DnatPort<'_>) -> Rule {
        // NFTA_NAT_TYPE (DNAT), _FAMILY, _REG_ADDR_MIN, _REG_PROTO_MIN
        let attributes = [(1, 1), (2, family as u32), (3, 1), (5, 2)];
        let rule = match port {
            DnatPort::Same => return self.other("nat", &attributes[..3]),
            DnatPort::Fixed(port) => self.constant(Register::Reg2, Value::port(port)),
            DnatPort::Mapped(map) => {
                let (rule, port) = (self.load(Field::DestinationPort, 16), Register::Reg2);
                rule.lookup(port, map, Some(port))
            }
        };
        rule.other("nat", &attributes)
    }

    /// `snat to saddr:PORTS`, which translates only the source port.
    pub fn snat_port(self, family: Family, ports: RangeInclusive<u16>) -> Rule {
        self.load(Field::Source(family), 0)
            .constant(Register::Reg2, Value::port(*ports.start()))
            .constant(Register::Reg3, Value::port(*ports.end()))
            // NFTA_NAT_TYPE (SNAT), _FAMILY, _REG_ADDR_MIN, _REG_PROTO_MIN, _REG_PROTO_MAX
            .other("nat", &[(1, 0), (2, family as u32), (3, 1), (5, 2), (6, 3)])
    }

    /// Whether `listed` is this rule as the kernel lists it, which adds attributes with defaults.
    pub(super) fn is_listed_as(&self, listed: &Rule) -> bool {
        fn within<T: PartialEq>(ours: &[T], theirs: &[T]) -> bool {
            ours.iter().all(|attribute| theirs.contains(attribute))
        }
        use Expressions as E;
        let same = |pair: (&E, &E)| match pair {
            (E::Bitwise(ours), E::Bitwise(theirs)) => within(ours, theirs),
            (E::Cmp(ours), E::Cmp(theirs)) => within(ours, theirs),
            (E::Immediate(ours), E::Immediate(theirs)) => within(ours, theirs),
            (E::Lookup(ours), E::Lookup(theirs)) => within(ours, theirs),
            (E::Meta(ours), E::Meta(theirs)) => within(ours, theirs),
            (E::Payload(ours), E::Payload(theirs)) => within(ours, theirs),
            (
                E::Other {
                    expression_type: our_type,
                    attributes: ours,
                },
                E::Other {
                    expression_type: their_type,
                    attributes: theirs,
                },
            ) => our_type == their_type && within(ours, theirs),
            _ => false,
        };
        self.0.len() == listed.0.len() && self.0.iter().zip(&listed.0).all(same)
    }

    /// The packets that a listed rule has counted.
    pub(super) fn packets(&self) -> Option<u64> {
        let counter = self.0.iter().find_map(|expression| match expression {
            Expressions::Other {
                expression_type,
                attributes,
            } if expression_type == "counter" => Some(attributes),
            _ => None,
        })?;
        let is_packets = |attribute: &&DefaultNla| attribute.kind() == NFTA_COUNTER_PACKETS;
        let bytes = value_of(counter.iter().find(is_packets)?);
        bytes.try_into().ok().map(u64::from_be_bytes)
    }

    fn local_address(self, address: u32) -> Rule {
        let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
        // NFTA_FIB_DREG, _RESULT (ADDRTYPE), _FLAGS
        self.other("fib", &[(1, 1), (2, 3), (3, address)])
            .compare(Operator::Equal, local.to_vec())
    }

    fn push(mut self, expression: Expressions) -> Rule {
        self.0.push(expression);
        self
    }

    /// An expression for which the netlink crate has no type.
    fn untyped(self, name: &str, attributes: impl Iterator<Item = DefaultNla>) -> Rule {
        self.push(Expressions::Other {
            expression_type: name.to_owned(),
            attributes: attributes.collect(),
        })
    }

    /// Same as [`Rule::untyped`], with 32-bit attributes.
    fn other(self, name: &str, attributes: &[(u16, u32)]) -> Rule {
        self.untyped(name, numbers(attributes))
    }

    /// Same as [`Rule::other`], with a last attribute that is a single byte.
    fn other_with_byte(self, name: &str, attributes: &[(u16, u32)], last: (u16, u8)) -> Rule {
        let last = DefaultNla::new(last.0, vec![last.1]);
        self.untyped(name, numbers(attributes).chain([last]))
    }

    /// Loads a field into the data registers, `at` bytes from their start.
    fn load(self, field: Field, at: u32) -> Rule {
        // The kernel lists a register by its 128-bit name if it has one.
        let number = if at.is_multiple_of(16) {
            1 + at / 16
        } else {
            8 + at / 4
        };
        let (to, len) = (Register::from(number), field.layout().0);
        match field {
            Field::Family => self.meta(MetaKey::Nfproto, to),
            Field::EtherType => self.payload(LINK_HEADER, field.offset(), len, to),
            Field::Protocol => self.meta(MetaKey::L4Proto, to),
            Field::InputName => self.meta(MetaKey::Iifname, to),
            Field::OutputName => self.meta(MetaKey::Oifname, to),
            Field::InputKind => self.meta(MetaKey::Iifkind, to),
            // NFTA_FIB_DREG, _RESULT (OIFNAME), _FLAGS (SADDR)
            Field::ReversePathName => self.other("fib", &[(1, number), (2, 2), (3, 1)]),
            Field::RouteName => self.other("fib", &[(1, number), (2, 2), (3, NFTA_FIB_F_DADDR)]),
            Field::Source(_) | Field::Destination(_) => {
                self.payload(NETWORK_HEADER, field.offset(), len, to)
            }
            Field::OriginalSource(Family::Ipv4) => self.load_tuple(CT_SRC_IP, false, number),
            Field::OriginalSource(Family::Ipv6) => self.load_tuple(CT_SRC_IP6, false, number),
            Field::OriginalDestinationPort => self.load_tuple(CT_PROTO_DST, false, number),
            Field::ReplySource(Family::Ipv4) => self.load_tuple(CT_SRC_IP, true, number),
            Field::ReplySource(Family::Ipv6) => self.load_tuple(CT_SRC_IP6, true, number),
            Field::ReplyDestination(Family::Ipv4) => self.load_tuple(CT_DST_IP, true, number),
            Field::ReplyDestination(Family::Ipv6) => self.load_tuple(CT_DST_IP6, true, number),
            Field::SourcePort
            | Field::DestinationPort
            | Field::QuotedProtocol(_)
            | Field::QuotedSource(_)
            | Field::QuotedDestination(_) => {
                self.payload(TRANSPORT_HEADER, field.offset(), len, to)
            }
        }
    }

    fn load_conntrack(self, key: u32) -> Rule {
        // NFTA_CT_DREG, NFTA_CT_KEY
        self.other("ct", &[(1, 1), (2, key)])
    }

    fn load_tuple(self, key: u32, is_reply: bool, register: u32) -> Rule {
        // NFTA_CT_DREG, _KEY; then _DIRECTION
        self.other_with_byte("ct", &[(1, register), (2, key)], (3, is_reply.into()))
    }

    fn load_masked(self, field: Field, mask: IpAddr) -> Rule {
        let mask = Value::from(mask).0;
        self.load(field, 0).bitwise(&mask, &vec![0; mask.len()])
    }

    fn load_all(mut self, fields: &[Field], mut at: u32) -> Rule {
        for field in fields {
            self = self.load(*field, at);
            at += field.layout().0.next_multiple_of(4);
        }
        self
    }

    fn lookup(self, key: Register, set: &str, to: Option<Register>) -> Rule {
        let mut lookup = vec![
            Lookup::Set(set.to_owned()),
            Lookup::SourceRegister(key),
            Lookup::Flags(0),
        ];
        lookup.extend(to.map(Lookup::DestinationRegister));
        self.push(Expressions::Lookup(lookup))
    }

    fn meta(self, key: MetaKey, to: Register) -> Rule {
        let load = vec![Meta::Key(key), Meta::DestinationRegister(to)];
        self.push(Expressions::Meta(load))
    }

    fn set_meta(self, key: MetaKey, value: &[u8]) -> Rule {
        let store = vec![Meta::Key(key), Meta::SourceRegister(Register::Reg1)];
        self.constant(Register::Reg1, Value(value.to_vec()))
            .push(Expressions::Meta(store))
    }

    fn payload(self, base: u32, offset: u32, len: u32, to: Register) -> Rule {
        self.push(Expressions::Payload(vec![
            Payload::DestinationRegister(to),
            Payload::Base(base),
            Payload::Offset(offset),
            Payload::Len(len),
        ]))
    }

    fn compare(self, operator: Operator, with: Vec<u8>) -> Rule {
        self.push(Expressions::Cmp(vec![
            Cmp::SourceRegister(Register::Reg1),
            Cmp::Op(operator),
            Cmp::Data(DataAttribute::Value(with)),
        ]))
    }

    fn has_any(self, bits: u32) -> Rule {
        self.bitwise(&bits.to_ne_bytes(), &[0; 4])
            .compare(Operator::NotEqual, vec![0; 4])
    }

    fn bitwise(self, mask: &[u8], xor: &[u8]) -> Rule {
        self.push(Expressions::Bitwise(vec![
            Bitwise::SourceRegister(Register::Reg1),
            Bitwise::DestinationRegister(Register::Reg1),
            Bitwise::Length(mask.len() as u32),
            Bitwise::Mask(DataAttribute::Value(mask.to_vec())),
            Bitwise::Xor(DataAttribute::Value(xor.to_vec())),
        ]))
    }

    fn constant(self, to: Register, value: Value) -> Rule {
        self.immediate(to, DataAttribute::Value(value.0))
    }

    fn immediate(self, to: Register, data: DataAttribute) -> Rule {
        let load = vec![Immediate::DestinationRegister(to), Immediate::Data(data)];
        self.push(Expressions::Immediate(load))
    }
}

pub(super) fn verdict(code: Verdict, chain: Option<&str>) -> DataAttribute {
    let mut parts = vec![VerdictAttribute::Code(code)];
    parts.extend(chain.map(|chain| VerdictAttribute::Chain(chain.to_owned())));
    DataAttribute::Verdict(parts)
}

fn numbers(attributes: &[(u16, u32)]) -> impl Iterator<Item = DefaultNla> {
    let nla = |(kind, value): &(u16, u32)| DefaultNla::new(*kind, value.to_be_bytes().to_vec());
    attributes.iter().map(nla)
}
