//! Evaluates the options of a rule of iptables. No I/O.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{Interface, Packet, Status};

/// The match extensions that do nothing beyond their options.
const PLAIN_MATCHES: [&str; 8] = [
    "addrtype",
    "comment",
    "conntrack",
    "iprange",
    "multiport",
    "state",
    "tcp",
    "udp",
];

/// Whether a packet matches an option. `None` if that is not known.
pub fn matches(option: &str, value: &str, packet: &Packet) -> Option<bool> {
    let is_named = |interface: &Interface| match value.strip_suffix('+') {
        Some(prefix) => interface.name.starts_with(prefix),
        None => interface.name == value,
    };
    let has_port = |port: u16| any_of(value, |range| is_in_range(port, range, ':'));
    match option {
        "-m" => PLAIN_MATCHES.contains(&value).then_some(true),
        "--comment" => Some(true),
        "-i" => packet.input.as_ref().map(is_named),
        "-o" => packet.output.as_ref().map(is_named),
        "-s" => is_in_subnet(packet.source?, value),
        "-d" => is_in_subnet(packet.destination?, value),
        "--src-range" => is_in_range(packet.source?, value, '-'),
        "--dst-range" => is_in_range(packet.destination?, value, '-'),
        "-p" | "--ctproto" => Some(protocol(value)? == packet.protocol),
        "--dport" | "--dports" => has_port(packet.port?),
        "--sport" | "--sports" => has_port(packet.published?.source_port()),
        "--ports" => Some(has_port(packet.port?)? || has_port(packet.published?.source_port())?),
        "--dst-type" if packet.published.is_some() => Some(
            value
                == if packet.status == Status::New {
                    "LOCAL"
                } else {
                    "UNICAST"
                },
        ),
        "--ctorigsrc" => is_in_subnet(packet.published?.client?, value),
        "--ctorigdst" => is_in_subnet(packet.published?.address?, value),
        "--ctorigdstport" => has_port(packet.published?.port),
        "--ctreplsrcport" => has_port(packet.published?.target),
        "--ctdir" => Some(packet.published?.is_reply == (value == "REPLY")),
        "--tcp-flags" => {
            let (mask, set) = value.split_once(' ')?;
            let flag = if packet.status == Status::Established {
                "ACK"
            } else {
                "SYN"
            };
            Some(set == if mask.contains(flag) { flag } else { "NONE" })
        }
        "--ctstate" | "--state" => any_of(value, |state| has_state(packet, state)),
        _ => None,
    }
}

/// Whether an item of a comma-separated list matches.
fn any_of(list: &str, matches: impl Fn(&str) -> Option<bool>) -> Option<bool> {
    let all: Vec<_> = list.split(',').map(matches).collect();
    match all.contains(&Some(true)) {
        true => Some(true),
        false => (!all.contains(&None)).then_some(false),
    }
}

fn has_state(packet: &Packet, state: &str) -> Option<bool> {
    Some(match (state, packet.status) {
        ("NEW", Status::New | Status::Dnat)
        | ("DNAT", Status::Dnat)
        | ("ESTABLISHED", Status::Established)
        | ("INVALID", Status::Invalid) => true,
        ("DNAT" | "SNAT", Status::Established) => packet.published.map(|_| state == "DNAT")?,
        _ => false,
    })
}

fn is_in_range<T: std::str::FromStr + Ord>(value: T, range: &str, separator: char) -> Option<bool> {
    let (first, last) = range.split_once(separator).unwrap_or((range, range));
    Some((first.parse().ok()?..=last.parse().ok()?).contains(&value))
}

fn is_in_subnet(ip: IpAddr, subnet: &str) -> Option<bool> {
    Some(subnet.parse::<IpNetwork>().ok()?.contains(ip))
}

fn protocol(name: &str) -> Option<u8> {
    let number = match name {
        "icmp" => libc::IPPROTO_ICMP,
        "igmp" => libc::IPPROTO_IGMP,
        "tcp" => libc::IPPROTO_TCP,
        "udp" => libc::IPPROTO_UDP,
        "gre" => libc::IPPROTO_GRE,
        "esp" => libc::IPPROTO_ESP,
        "ah" => libc::IPPROTO_AH,
        "ipv6-icmp" | "icmpv6" => libc::IPPROTO_ICMPV6,
        "vrrp" => 112,
        "sctp" => libc::IPPROTO_SCTP,
        _ => name.parse().ok()?,
    };
    number.try_into().ok()
}
