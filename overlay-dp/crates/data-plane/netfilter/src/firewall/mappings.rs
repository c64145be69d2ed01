//! The ingress of Docker 29.8 and later, which consists of ordinary port mappings and `docker-proxy`.
//!
//! | release | the containers on the ingress's bridge |
//! |---|---|
//! | 29.8 | reach the proxy. Without one, they are translated and then dropped. |
//! | 29.9 | reach the proxy, or are translated and accepted |
//! | 29.10 | are translated and accepted, unless the bridge lets its containers talk to each other |

use std::io;
use std::rc::Rc;

use super::accepts::{assume, jumps_to};
use super::read::table::Table;
use super::read::{Base, Firewall};
use super::rule::{Operand, Rule, Statement, Test, Verdict};
use super::switch::Ports;
use crate::nftables::{Family, Hook};

/// Docker's major and minor version, or zeros if they are unknown.
pub type DockerRelease = (u32, u32);

/// The chain with the mappings in both tables of iptables.
pub const IN_IPTABLES: &str = "DOCKER";
/// The chain that translates them with `firewall-backend: nftables`.
pub const IN_NFTABLES: &str = "nat-prerouting-and-output";
/// The table of that backend.
const NFTABLES_TABLE: &str = "docker-bridges";
/// Where IPv4's header has the destination address, and those of TCP and UDP the destination port.
const DESTINATION_AT: usize = 16;
const PORT_AT: usize = 2;

impl Firewall {
    /// Prepares [`Firewall::assume_published`] for an ingress that consists of port mappings, if Docker's `release`
    /// has them, or if the rules map one of `ports` to `bridge`. A service without tasks has no rules. Returns true
    /// if `docker-proxy` takes the connections that aren't translated.
    ///
    /// # Errors
    /// Fails if the rules can't be read, or don't show which connections the mappings take.
    pub fn find_mappings(
        &mut self,
        bridge: &str,
        ports: &[Ports],
        release: DockerRelease,
    ) -> io::Result<bool> {
        let are_expected = release >= (29, 8);
        let translates_bridge = release >= (29, 10) && self.isolates_containers(bridge)?;
        for base in self.bases.iter().filter(|base| base.is_nat) {
            let chain = if base.is_dockers_own() {
                IN_NFTABLES
            } else {
                IN_IPTABLES
            };
            let table = &mut self.tables[base.table];
            let (rules, all) = (table.rules(&base.name.chain)?, table.rules(chain)?);
            let found = all
                .iter()
                .find(|rule| ports.iter().any(|ports| maps(rule, *ports)));
            if are_expected && found.is_some_and(|rule| is_bound(rule)) {
                return Err(io::Error::other("Docker binds a port to one address"));
            }
            let text = found.and_then(|rule| rule.name.text.as_deref());
            if (base.hook, base.family) == (Hook::Output, Some(Family::Ipv4))
                && let Some(jump) = rules.iter().find(|rule| jumps_to(rule, chain))
                && (are_expected || text.is_some_and(|text| text.contains(bridge)))
            {
                self.mappings = Some(release);
                // Docker exempts loopback addresses only if it has a proxy.
                let has_proxy = jump
                    .statements
                    .iter()
                    .any(|step| matches!(step, Statement::Require(Test::Not(_))));
                let others = (has_proxy && !translates_bridge).then(|| format!("! -i {bridge} "));
                let options = others.unwrap_or_default() + "-j DNAT";
                return assume(table, chain, all.len(), &options).map(|()| has_proxy);
            }
        }
        if are_expected {
            return Err(io::Error::other("Docker doesn't manage the firewall"));
        }
        Ok(false)
    }

    /// Adds the rule with which Docker would accept the translated connections, if `base` leads to its place.
    pub(super) fn assume_accepted(&mut self, base: &Base, bridge: &str) -> io::Result<()> {
        let Some(release) = self.mappings.filter(|_| base.hook == Hook::Forward) else {
            return Ok(());
        };
        let table = &mut self.tables[base.table];
        let others = format!("! -i {bridge} -o {bridge}");
        let accept = match release >= (29, 9) {
            true => format!("-o {bridge} -j ACCEPT"),
            false => format!("{others} -j ACCEPT"),
        };
        if base.is_dockers_own() {
            assume(table, &inbound_chain(bridge), 0, &accept)?;
        } else if base.is_iptables_forward() {
            let index = position(table, IN_IPTABLES, &format!("{others} -j DROP"))?;
            assume(table, IN_IPTABLES, index.unwrap_or_default(), &accept)?;
        }
        Ok(())
    }

    /// Whether Docker keeps the containers on a bridge from each other, as on one that it has made for Swarm.
    fn isolates_containers(&mut self, bridge: &str) -> io::Result<bool> {
        let drop = format!("-i {bridge} -o {bridge} -j DROP");
        let is_isolation = |rule: &Rc<Rule>| {
            rule.comment == "ICC"
                && rule.statements.last() == Some(&Statement::Verdict(Verdict::Drop))
        };
        for base in self.bases.iter().filter(|base| base.hook == Hook::Forward) {
            let table = &mut self.tables[base.table];
            if base.is_dockers_own()
                && table
                    .rules(&inbound_chain(bridge))?
                    .iter()
                    .any(is_isolation)
                || base.is_iptables_forward() && position(table, "DOCKER-FORWARD", &drop)?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Base {
    /// Whether it belongs to Docker's backend for nftables.
    fn is_dockers_own(&self) -> bool {
        self.name.table == NFTABLES_TABLE
    }
}

/// That backend's chain for the packets that are forwarded to a bridge.
fn inbound_chain(bridge: &str) -> String {
    format!("filter-forward-in__{bridge}")
}

/// The index of the rule of iptables with this text.
fn position(table: &mut Table, chain: &str, text: &str) -> io::Result<Option<usize>> {
    let rules = table.rules(chain)?;
    Ok(rules
        .iter()
        .position(|rule| rule.name.text.as_deref() == Some(text)))
}

/// Whether a rule translates one of these ports. One of iptables must keep the port's number, as the ingress does.
fn maps(rule: &Rule, ports: Ports) -> bool {
    let is_included = |port: &u16| port.wrapping_sub(ports.first) < ports.count;
    let Some(text) = &rule.name.text else {
        let port = required(rule, true, PORT_AT).and_then(<[u8]>::first_chunk);
        return port.is_some_and(|port| is_included(&u16::from_be_bytes(*port)));
    };
    let port = text.rsplit(':').next().and_then(|port| port.parse().ok());
    port.filter(is_included)
        .is_some_and(|port| text.contains(&format!("{} --dport {port} ", ports.protocol())))
}

/// Whether a mapping only applies to one of the host's addresses.
fn is_bound(rule: &Rule) -> bool {
    match &rule.name.text {
        Some(text) => text.starts_with("-d "),
        None => required(rule, false, DESTINATION_AT).is_some(),
    }
}

/// The value that a rule of nftables requires at an offset of the network or transport header.
fn required(rule: &Rule, in_transport: bool, at: usize) -> Option<&[u8]> {
    rule.statements
        .iter()
        .find_map(|statement| match statement {
            Statement::Require(Test::Within(
                Operand::Header {
                    is_transport,
                    offset,
                    ..
                },
                first,
                _,
            )) if (*is_transport, *offset) == (in_transport, at) => Some(&first[..]),
            _ => None,
        })
}
