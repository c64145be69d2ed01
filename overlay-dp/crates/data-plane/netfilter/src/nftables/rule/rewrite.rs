//! Expressions that rewrite addresses. All but SNAT do so without conntrack.

use std::net::IpAddr;

use netlink_packet_netfilter::nftables::{
    ChecksumFlags, ChecksumType, Expressions, Operator, Payload, Register,
};

use super::{NETWORK_HEADER, Rule, TRANSPORT_HEADER};
use crate::nftables::field::ICMP_LEN;
use crate::nftables::{Family, Field, Value};

const IPV4_CHECKSUM_OFFSET: u32 = 10;
const ICMP_CHECKSUM_OFFSET: u32 = 2;

impl Rule {
    /// Requires an ICMP error, which quotes a packet.
    pub fn is_icmp_error(self, family: Family) -> Rule {
        const ECHO_REQUEST: u8 = 8;
        let has_type = |rule: Rule, operator, kind| {
            rule.payload(TRANSPORT_HEADER, 0, 1, Register::Reg1)
                .compare(operator, vec![kind])
        };
        // From "destination unreachable" to "parameter problem".
        let (protocol, first, last) = match family {
            Family::Ipv4 => (libc::IPPROTO_ICMP, 3, 12),
            Family::Ipv6 => (libc::IPPROTO_ICMPV6, 1, 4),
        };
        let rule = self.is(Field::Protocol, Value::protocol(protocol as u8));
        let rule = has_type(rule, Operator::GreatherThanEqual, first);
        let rule = has_type(rule, Operator::LessThanEqual, last);
        match family {
            Family::Ipv4 => has_type(rule, Operator::NotEqual, ECHO_REQUEST),
            Family::Ipv6 => rule,
        }
    }

    /// Gives an address of the packet the first byte of `like`, and corrects the checksums.
    pub fn set_first_byte(self, field: Field, like: IpAddr) -> Rule {
        self.load_with_first_byte(field, like).store_address(field)
    }

    /// `snat to` the source address with the first byte of `like`.
    pub fn snat_first_byte(self, like: IpAddr) -> Rule {
        let family = Family::of(like);
        self.load_with_first_byte(Field::Source(family), like)
            // NFTA_NAT_TYPE (SNAT), _FAMILY, _REG_ADDR_MIN
            .other("nat", &[(1, 0), (2, family as u32), (3, 1)])
    }

    /// `FIELD set FROM`, for an address of the packet.
    pub fn set_address(self, field: Field, from: Field) -> Rule {
        self.load(from, 0).store_address(field)
    }

    fn load_with_first_byte(self, field: Field, like: IpAddr) -> Rule {
        let Value(mut first) = like.into();
        first[1..].fill(0);
        let mut rest = vec![u8::MAX; first.len()];
        rest[0] = 0;
        self.load(field, 0).bitwise(&rest, &first)
    }

    /// Stores the address in the first register.
    fn store_address(self, field: Field) -> Rule {
        let place = (field.offset(), field.layout().0);
        let store = |rule: Rule, base, checksum| rule.store(Register::Reg1, base, place, checksum);
        let in_quote = |rule: Rule| store(rule, TRANSPORT_HEADER, Some(ICMP_CHECKSUM_OFFSET));
        match field {
            Field::QuotedSource(family) | Field::QuotedDestination(family) => match family {
                Family::Ipv4 => self.with_quoted_checksum(in_quote),
                Family::Ipv6 => in_quote(self),
            },
            Field::Source(Family::Ipv4) | Field::Destination(Family::Ipv4) => {
                store(self, NETWORK_HEADER, Some(IPV4_CHECKSUM_OFFSET))
            }
            _ => store(self, NETWORK_HEADER, None),
        }
    }

    /// Has `change` update the checksum of the quoted IPv4 header, which NATs validate (RFC 5508 section
    /// 4.1), in place of the ICMP checksum. The latter stays valid, because the header's sum stays the same.
    ///
    /// Recent kernels update checksums only at their usual offsets, so the header's is moved there and back.
    fn with_quoted_checksum(self, change: impl FnOnce(Rule) -> Rule) -> Rule {
        let (own, quoted) = (ICMP_CHECKSUM_OFFSET, ICMP_LEN + IPV4_CHECKSUM_OFFSET);
        let copy = |rule: Rule, from, to| {
            rule.payload(TRANSPORT_HEADER, from, 2, Register::Reg3)
                .store(Register::Reg3, TRANSPORT_HEADER, (to, 2), None)
        };
        let saved = self.payload(TRANSPORT_HEADER, own, 2, Register::Reg2);
        let changed = change(copy(saved, quoted, own));
        copy(changed, own, quoted).store(Register::Reg2, TRANSPORT_HEADER, (own, 2), None)
    }

    /// Writes a register to an offset and length in a header, and updates the checksum at the offset
    /// `checksum` there. A change of the network header also updates the transport protocol's checksum.
    fn store(
        self,
        from: Register,
        base: u32,
        (offset, len): (u32, u32),
        checksum: Option<u32>,
    ) -> Rule {
        let mut flags = ChecksumFlags::empty();
        flags.set(ChecksumFlags::L4PseudoHeader, base == NETWORK_HEADER);
        self.push(Expressions::Payload(vec![
            Payload::SourceRegister(from),
            Payload::Base(base),
            Payload::Offset(offset),
            Payload::Len(len),
            Payload::CsumType(checksum.map_or(ChecksumType::None, |_| ChecksumType::Inet)),
            Payload::CsumOffset(checksum.unwrap_or(0)),
            Payload::CsumFlags(flags),
        ]))
    }
}
