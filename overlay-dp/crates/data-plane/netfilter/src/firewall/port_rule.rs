//! Writes a rule for a published port that means the same behind both kinds of ingress. No I/O.

use ipnetwork::IpNetwork;

use super::connection::{Publisher, Route};
use super::origin::OriginKind;
use super::read::{Base, CONNTRACK_PRIORITY};
use super::scope::{Destinations, Scope};
use super::switch::Case;
use crate::nftables::{Family, Hook};

/// A rule for one direction of a single port's connections.
pub struct PortRule<'a> {
    pub case: &'a Case,
    /// Whether it drops, and not accepts.
    pub drops: bool,
    pub is_reply: bool,
    /// Whether it applies to all groups of clients, and not only to that of the case.
    pub is_common: bool,
    pub scope: &'a Scope,
}

impl PortRule<'_> {
    /// The rule for a chain below this one, in the syntax of iptables and in that of nft.
    pub fn render(&self, base: &Base) -> [String; 2] {
        let Case {
            origin,
            ports,
            future,
            ..
        } = self.case;
        let (protocol, port) = (ports.protocol(), ports.first);
        let ip = match self.case.family() {
            Family::Ipv4 => "ip",
            Family::Ipv6 => "ip6",
        };
        let (side, range, field, direction) = if self.is_reply {
            ('o', "dst", "daddr", "reply")
        } else {
            ('i', "src", "saddr", "original")
        };
        let (input, hook) = (&origin.input.name, base.hook);
        // Raw chains see replies before conntrack does.
        let is_untracked =
            hook == Hook::Prerouting && base.priority <= CONNTRACK_PRIORITY && self.is_reply;
        let faces_client = matches!(hook, Hook::Prerouting | Hook::Input) != self.is_reply;
        let sees_input = origin.kind != OriginKind::Host && (hook == Hook::Forward || faces_client);
        let mut parts = Vec::new();
        match &future.route {
            Route::Forward(Some(output)) | Route::Output(output) if is_untracked => {
                parts.push(if future.publisher() == Some(Publisher::Agent) {
                    // The number of a router that doesn't exist yet is not known.
                    let prefix = output.name.trim_end_matches(char::is_numeric);
                    [format!("-i {prefix}+"), format!("iifname \"{prefix}*\"")]
                } else {
                    interface('i', &output.name)
                });
            }
            _ if sees_input && !self.is_common => parts.push(interface(side, input)),
            _ => {}
        }
        parts.push([
            format!("-p {protocol}"),
            format!("meta protocol {ip} meta l4proto {protocol}"),
        ]);
        parts.extend(self.scope.exceptions.iter().map(|clients| {
            [
                format!("-m iprange ! --{range}-range {clients}"),
                format!("{ip} {field} != {clients}"),
            ]
        }));
        if is_untracked {
            let port = future.server.ports.start();
            parts.push([
                format!("-m {protocol} --sport {port}"),
                format!("th sport {port}"),
            ]);
        } else {
            if let Destinations::AllExcept(subnets) = &self.scope.destinations {
                parts.extend(subnets.iter().copied().map(prefix).map(|address| {
                    [
                        format!("-m conntrack ! --ctorigdst {address}"),
                        format!("ct original {ip} daddr != {address}"),
                    ]
                }));
            }
            // The clients of `docker-proxy` are not translated.
            let is_proxied = faces_client && matches!(hook, Hook::Input | Hook::Output);
            parts.push(if is_proxied {
                ["-m conntrack", "ct state != invalid"].map(String::from)
            } else {
                ["-m conntrack --ctstate DNAT", "ct status dnat"].map(String::from)
            });
            if origin.is_local() && !sees_input && !self.is_common {
                let sources = prefix(origin.sources);
                parts.push([
                    format!("--ctorigsrc {sources}"),
                    format!("ct original {ip} saddr {sources}"),
                ]);
            }
            if let Destinations::Only(subnet) = self.scope.destinations {
                let address = prefix(subnet);
                parts.push([
                    format!("--ctorigdst {address}"),
                    format!("ct original {ip} daddr {address}"),
                ]);
            }
            parts.push([
                format!(
                    "--ctorigdstport {port} --ctdir {}",
                    direction.to_uppercase()
                ),
                format!("ct original proto-dst {port} ct direction {direction}"),
            ]);
        }
        let verdict = if self.drops { "drop" } else { "accept" };
        parts.push([format!("-j {}", verdict.to_uppercase()), verdict.into()]);
        [0, 1].map(|syntax| Vec::from_iter(parts.iter().map(|part| &*part[syntax])).join(" "))
    }
}

/// A subnet without its host bits, or a single address without a prefix length.
fn prefix(subnet: IpNetwork) -> String {
    if subnet.network() == subnet.broadcast() {
        subnet.ip().to_string()
    } else {
        format!("{}/{}", subnet.network(), subnet.prefix())
    }
}

/// Matches the input interface with `i`, and the output interface with `o`.
fn interface(side: char, name: &str) -> [String; 2] {
    [
        format!("-{side} {name}"),
        format!("{side}ifname \"{name}\""),
    ]
}
