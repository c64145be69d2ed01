//! Translates the matches of iptables. No I/O.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::options::RuleOption;
use crate::firewall::rule::Side::{
    Destination, OriginalDestination, OriginalSource, ReplyDestination, ReplySource, Source,
};
use crate::firewall::rule::{Field, Lookup, Operand, Side, Statement, Test, octets, state, status};

/// The names of TCP's flags, from the lowest bit up.
const TCP_FLAGS: [&str; 6] = ["FIN", "SYN", "RST", "PSH", "ACK", "URG"];
/// The names of the route types, in the order of their numbers.
const ADDRESS_TYPES: &str =
    "UNSPEC UNICAST LOCAL BROADCAST ANYCAST MULTICAST BLACKHOLE UNREACHABLE PROHIBIT";

/// Translates the options of a match. `module` is empty for those that need none, such as `-s`.
pub fn translate(module: &str, options: &[RuleOption<'_>]) -> Vec<Statement> {
    let has = |name| options.iter().any(|option| option.name == name);
    let tests = options.iter().map(|option| {
        let test = test(module, option)?.negated_if(option.is_negated);
        // Without a conntrack entry, the state alone decides.
        let is_optional = has("--ctstate") && option.name != "--ctstate";
        Some(if is_optional {
            Test::Any(vec![Test::is_tracked().negated_if(true), test])
        } else {
            test
        })
    });
    match Option::<Vec<_>>::from_iter(tests) {
        Some(tests) if !tests.is_empty() || matches!(module, "tcp" | "udp") => {
            let needs_entry = module == "connmark" || module == "conntrack" && !has("--ctstate");
            needs_entry
                .then(Test::is_tracked)
                .into_iter()
                .chain(tests)
                .map(Statement::Require)
                .collect()
        }
        _ if has("--rcheck") => vec![Statement::Require(Test::Unknown(Vec::new()))],
        _ => unknown(module),
    }
}

/// A match whose options can't be evaluated.
pub fn unknown(module: &str) -> Vec<Statement> {
    let inputs = match module {
        // Ordinary packets have no extension headers.
        "rt" | "frag" | "hbh" | "dst" => return vec![Statement::Require(Test::constant(false))],
        // These depend on other traffic, on the time, or on what the packet's sender has chosen.
        "limit" | "hashlimit" | "connlimit" | "connbytes" | "quota" | "recent" => Vec::new(),
        "statistic" | "time" | "length" | "ttl" | "hl" | "tos" | "dscp" | "ecn" => Vec::new(),
        "tcpmss" | "string" | "ipv6header" | "policy" | "rpfilter" => Vec::new(),
        "owner" | "cgroup" => Vec::new(),
        "mac" => vec![Field::InputName.into()],
        _ => Operand::everything(),
    };
    let ban = (module == "recent").then_some(Statement::Record);
    ban.into_iter()
        .chain([Statement::Require(Test::Unknown(inputs))])
        .collect()
}

fn test(module: &str, option: &RuleOption<'_>) -> Option<Test> {
    let value = option.value();
    match (module, option.name) {
        ("", "-i") => Some(interface(Field::InputName, value)),
        ("", "-o") => Some(interface(Field::OutputName, value)),
        ("", "-s") | ("iprange", "--src-range") => address(Source, value),
        ("", "-d") | ("iprange", "--dst-range") => address(Destination, value),
        ("", "-p") | ("conntrack", "--ctproto") => Some(protocol(value)),
        // Conntrack reassembles fragments, and a routed packet is not bridged.
        ("", "-f") | ("physdev", "--physdev-is-bridged") => Some(Test::constant(false)),
        ("tcp" | "udp" | "sctp", "--sport") | ("multiport", "--sports") => ports(Source, value),
        ("tcp" | "udp" | "sctp", "--dport") | ("multiport", "--dports") => {
            ports(Destination, value)
        }
        ("multiport", "--ports") => Some(Test::Any(vec![
            ports(Source, value)?,
            ports(Destination, value)?,
        ])),
        ("tcp", "--tcp-option") => Some(Test::Unknown(Vec::new())),
        ("tcp", "--tcp-flags") => {
            let examined = Operand::masked(Field::TcpFlags, [tcp_flags(value)?]);
            Some(Test::equals(examined, [tcp_flags(option.values.get(1)?)?]))
        }
        ("pkttype", "--pkt-type") => Some(Test::constant(value == "unicast")),
        ("addrtype", "--src-type") => address_types(Source, value),
        ("addrtype", "--dst-type") => address_types(Destination, value),
        ("mark", "--mark") => mark(Field::Mark, option),
        ("connmark", "--mark") => mark(Field::ConnectionMark, option),
        ("set", "--match-set") => {
            Some(Test::Contains(Lookup::Ipset(value.into(), option.sides()?)))
        }
        ("state", "--state") | ("conntrack", "--ctstate" | "--ctstatus") => {
            any_of(value, has_state)
        }
        ("conntrack", "--ctdir") => {
            Some(Test::equals(Field::Direction, [u8::from(value == "REPLY")]))
        }
        ("conntrack", "--ctorigsrc") => address(OriginalSource, value),
        ("conntrack", "--ctorigdst") => address(OriginalDestination, value),
        ("conntrack", "--ctreplsrc") => address(ReplySource, value),
        ("conntrack", "--ctrepldst") => address(ReplyDestination, value),
        ("conntrack", "--ctorigsrcport") => ports(OriginalSource, value),
        ("conntrack", "--ctorigdstport") => ports(OriginalDestination, value),
        ("conntrack", "--ctreplsrcport") => ports(ReplySource, value),
        ("conntrack", "--ctrepldstport") => ports(ReplyDestination, value),
        _ => None,
    }
}

/// Whether an item of a comma-separated list matches.
fn any_of(list: &str, test: impl Fn(&str) -> Option<Test>) -> Option<Test> {
    Option::from_iter(list.split(',').map(test)).map(Test::Any)
}

fn interface(field: Field, name: &str) -> Test {
    match name.strip_suffix('+') {
        Some(prefix) => Test::equals(field, prefix),
        None => Test::equals(field, format!("{name}\0")),
    }
}

/// An address, a range, or an address with a prefix length or any mask.
fn address(side: Side, value: &str) -> Option<Test> {
    let (field, parse) = (Field::Address(side), |text: &str| {
        text.parse::<IpAddr>().ok().map(octets)
    });
    if let Some((first, last)) = value.split_once('-') {
        return Some(Test::Within(field.into(), parse(first)?, parse(last)?));
    }
    let (ip, mask) = value.split_once('/').unwrap_or((value, ""));
    let mask = parse(mask).or_else(|| Some(octets(value.parse::<IpNetwork>().ok()?.mask())))?;
    let network = Vec::from_iter(parse(ip)?.iter().zip(&mask).map(|(byte, mask)| byte & mask));
    Some(Test::equals(Operand::masked(field, mask), network))
}

fn ports(side: Side, list: &str) -> Option<Test> {
    let parse = |text: &str| Some(text.parse::<u16>().ok()?.to_be_bytes().into());
    any_of(list, |range| {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        let port = Field::Port(side).into();
        Some(Test::Within(port, parse(first)?, parse(last)?))
    })
}

fn address_types(side: Side, list: &str) -> Option<Test> {
    let has_type = |name: &str| {
        let number = ADDRESS_TYPES.split(' ').position(|known| known == name)? as u32;
        Some(Test::equals(Field::AddressType(side), number.to_ne_bytes()))
    };
    // For IPv6, UNICAST, MULTICAST and UNSPEC are further conditions on the address itself, and not
    // alternatives. A local address is a unicast one.
    let for_ipv6 = match list {
        "UNICAST" => Test::constant(true),
        _ if list.contains("MULTICAST") || list.contains("UNSPEC") => Test::constant(false),
        _ => any_of(list.trim_start_matches("UNICAST,"), has_type)?,
    };
    let is_ipv6 = Test::equals(Field::Family, [libc::NFPROTO_IPV6 as u8]);
    Some(Test::Any(vec![
        is_ipv6.clone().and(for_ipv6),
        is_ipv6.negated_if(true).and(any_of(list, has_type)?),
    ]))
}

fn tcp_flags(list: &str) -> Option<u8> {
    list.split(',')
        .filter(|name| *name != "NONE")
        .try_fold(0, |all, name| {
            Some(all | 1 << TCP_FLAGS.iter().position(|flag| *flag == name)?)
        })
}

fn mark(field: Field, option: &RuleOption<'_>) -> Option<Test> {
    let (mark, mask) = option.mark()?;
    let examined = Operand::masked(field, mask.to_ne_bytes());
    Some(Test::equals(examined, mark.to_ne_bytes()))
}

fn has_state(name: &str) -> Option<Test> {
    let (field, bit) = match name {
        "INVALID" => (Field::State, state::INVALID),
        "ESTABLISHED" => (Field::State, state::ESTABLISHED),
        "RELATED" => (Field::State, state::RELATED),
        "NEW" => (Field::State, state::NEW),
        "UNTRACKED" => (Field::State, state::UNTRACKED),
        "EXPECTED" => (Field::Status, status::EXPECTED),
        "SEEN_REPLY" => (Field::Status, status::SEEN_REPLY),
        "ASSURED" => (Field::Status, status::ASSURED),
        "CONFIRMED" => (Field::Status, status::CONFIRMED),
        "SNAT" => (Field::Status, status::SNAT),
        "DNAT" => (Field::Status, status::DNAT),
        _ => return None,
    };
    Some(Test::equals(Operand::masked(field, bit.to_ne_bytes()), [0; 4]).negated_if(true))
}

fn protocol(name: &str) -> Test {
    let number = match name {
        "icmp" => Some(libc::IPPROTO_ICMP),
        "tcp" => Some(libc::IPPROTO_TCP),
        "udp" => Some(libc::IPPROTO_UDP),
        "ipv6-icmp" | "icmpv6" => Some(libc::IPPROTO_ICMPV6),
        "sctp" => Some(libc::IPPROTO_SCTP),
        // No connection that is predicted has a protocol with another name.
        _ => name.parse().ok(),
    };
    Test::Any(Vec::from_iter(
        number.map(|number| Test::equals(Field::Protocol, [number as u8])),
    ))
}
