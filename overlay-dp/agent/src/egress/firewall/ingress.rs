//! Compares what the host's firewall does with a published port behind Docker's ingress and behind ours.
//!
//! Forward chains see the published port and the address of Docker's sandbox in the one case, and the task's
//! port and address in the other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_api::PortProtocol;
use overlay_api::ingress::{IngressCheck, IngressReport, SPARE_RANGES};
use overlay_core::model::{Ingress, SubnetAlias};
use overlay_netfilter::conntrack::{self, Filter};
use overlay_netfilter::nftables::{Interface, Prediction};
use rangemap::RangeInclusiveSet;
use tokio::task::spawn_blocking;

use super::iptables::{TABLE, USERS};
use super::obstacles::{culprit, describe, named};
use super::path::{Clients, Drop, Path};
use super::rules::number_of;
use super::rulesets::{ANY_BAN, NAT, Rulesets};
use crate::ifnames::ROUTER_PREFIX;

/// The number of findings of each kind after which a host stops.
const MAX_FINDINGS: usize = 16;
/// The number of exceptions that a printed rule may have.
const MAX_EXCEPTIONS: usize = 16;

/// The namespace of Docker's ingress on this host.
pub struct Sandbox {
    /// The bridge that it is attached to.
    pub bridge: String,
    /// Its address there.
    pub address: IpAddr,
}

/// One port's verdicts for each kind of clients.
struct Comparison<'a> {
    protocol: PortProtocol,
    port: u16,
    to: Ingress,
    clients: &'a [Clients],
    before: Vec<Option<Drop>>,
    after: Vec<Option<Drop>>,
}

/// Compares both paths of all these ports.
///
/// # Errors
/// Fails if the rules can't be read.
pub async fn compare(sandbox: Sandbox, checks: Vec<IngressCheck>) -> Result<IngressReport> {
    spawn_blocking(move || {
        let (mut rulesets, mut report) = (Rulesets::open()?, IngressReport::default());
        rulesets.dockers_bridge = Some(sandbox.bridge.clone());
        let ports = Vec::from_iter(checks.iter().flat_map(|check| paths(&sandbox, check)));
        let clients = &Clients::all(&mut rulesets, ports.iter().flat_map(|(.., both)| both))?;
        for (protocol, to, [before, after]) in ports.into_iter().filter(|_| !clients.is_empty()) {
            let (port, before, after) = (
                before.port,
                before.drops(&mut rulesets, clients)?,
                after.drops(&mut rulesets, clients)?,
            );
            Comparison {
                protocol,
                port,
                to,
                clients,
                before,
                after,
            }
            .add_to(&mut report);
        }
        for findings in [&mut report.opened, &mut report.closed, &mut report.warnings] {
            findings.truncate(MAX_FINDINGS);
        }
        report.warnings.extend(
            rulesets
                .legacy_error
                .map(|error| format!("the rules of iptables-legacy were not checked: {error:#}")),
        );
        report.warnings.extend(rulesets.unlisted.map(|chain| {
            format!("iptables can't list the chain '{chain}', so its rules were only checked in part: review them with 'nft list table {} {}'", chain.family, chain.table)
        }));
        Ok(report)
    })
    .await?
}

/// The /24s in [`SPARE_RANGES`] that the host has connections with, or forwards some to.
///
/// # Errors
/// Fails if the kernel refuses.
pub async fn spare_ranges_in_use() -> Result<BTreeSet<IpNetwork>> {
    spawn_blocking(|| {
        let mut used = BTreeSet::new();
        conntrack::for_each(Filter::All, |flow| {
            for ip in [flow.from.ip(), flow.to.ip()] {
                if let IpAddr::V4(ip) = ip
                    && let [first, second, third, _] = ip.octets()
                    && SPARE_RANGES.contains(&[first, second])
                {
                    used.extend(IpNetwork::new([first, second, third, 0].into(), 24));
                }
            }
        })?;
        Ok(used)
    })
    .await?
}

/// Each port's present and future path.
fn paths(sandbox: &Sandbox, check: &IngressCheck) -> Vec<(PortProtocol, Ingress, [Path; 2])> {
    // The network's router may not exist yet.
    let interface = |name: String| named(&name).unwrap_or(Interface { name, index: 0 });
    let (bridge, router) = (
        interface(sandbox.bridge.clone()),
        interface(format!("{ROUTER_PREFIX}0")),
    );
    let task = check.subnet.iter().nth(2).unwrap_or(check.subnet.ip());
    let alias = SubnetAlias::apply(&[SubnetAlias::preferred(check.subnet)], task);
    let ports = check
        .ports
        .iter()
        .flat_map(|range| (0..range.count.get()).map(move |index| (range, index)));
    let paths = ports.take(1 << 17).map(|(range, index)| {
        let (port, target, protocol) = (
            range.host_port.saturating_add(index),
            range.port.saturating_add(index),
            number_of(range.protocol.into()),
        );
        let dockers = Path {
            protocol,
            port,
            output: bridge.clone(),
            server: (sandbox.address, port).into(),
            routed_as: sandbox.address,
        };
        let ours = Path {
            protocol,
            port,
            output: router.clone(),
            server: (task, target).into(),
            routed_as: alias,
        };
        (
            range.protocol.into(),
            check.to,
            if check.to == Ingress::Overlay {
                [dockers, ours]
            } else {
                [ours, dockers]
            },
        )
    });
    paths.collect()
}

/// Orders verdicts: open, closed to some clients that are not known, and closed.
fn closure(verdict: &Option<Drop>) -> Option<bool> {
    verdict.as_ref().map(|drop| drop.prediction.is_certain)
}

impl Comparison<'_> {
    fn add_to(&self, report: &mut IngressReport) {
        let (name, mut doubts) = (
            format!("port {}/{}", self.port, self.protocol.name()),
            BTreeSet::new(),
        );
        // By whether the port opens and the deciding rule: the rules that prevent it, where one is known.
        let mut changes = BTreeMap::<_, BTreeSet<Option<String>>>::new();
        for (clients, (before, after)) in
            self.clients.iter().zip(self.before.iter().zip(&self.after))
        {
            let opens = closure(before) >= closure(after);
            let (Some(drop), other) = (if opens {
                (before, after)
            } else {
                (after, before)
            }) else {
                continue;
            };
            let Prediction {
                base,
                doubt,
                is_certain,
                ..
            } = &drop.prediction;
            let mut culprit_text = culprit(&drop.prediction);
            if let Some(other) = other.as_ref().filter(|_| closure(before) == closure(after)) {
                if *is_certain || culprit(&other.prediction) == culprit_text {
                    let doubt = doubt
                        .iter()
                        .filter(|rule| !is_certain && rule.text.as_deref() != Some(ANY_BAN));
                    doubts.extend(doubt.map(|rule| format!("{rule} below {}", describe(base))));
                    continue;
                }
                culprit_text = format!("{culprit_text} or {}", culprit(&other.prediction));
            }
            changes
                .entry((opens, culprit_text))
                .or_default()
                .insert(self.remedy(clients, before, drop, opens));
        }
        for ((opens, culprit), rules) in changes {
            let [closed, open] = if opens == (self.to == Ingress::Overlay) {
                ["Docker's", "our"]
            } else {
                ["our", "Docker's"]
            };
            let (findings, state) = if opens {
                (&mut report.opened, "closed")
            } else {
                (&mut report.closed, "open")
            };
            findings.push(match Option::<Vec<_>>::from_iter(rules) {
                Some(rules) => format!(
                    "{culprit} closes {name} behind {closed} ingress, but not behind {open} \
                     ingress: to keep it {state} with both, add to the firewall: {}",
                    rules.join("; ")
                ),
                None => format!(
                    "{culprit} keeps other clients from {name} behind Docker's ingress than \
                     behind ours: filter in a forward chain, and in the rules and jumps for this \
                     port, replace ports and containers' addresses by '-m conntrack \
                     --ctorigdstport {} --ctdir ORIGINAL'",
                    self.port
                ),
            });
        }
        report.warnings.extend(doubts.into_iter().map(|rule| {
            format!(
                "{name} depends on {rule}, which can't be evaluated: check that port afterwards"
            )
        }));
    }

    /// A rule that gives the clients at one of the host's addresses their `present` verdict on both paths.
    /// `None` if no single rule does.
    fn remedy(
        &self,
        changed: &Clients,
        present: &Option<Drop>,
        drop: &Drop,
        opens: bool,
    ) -> Option<String> {
        let Prediction {
            base,
            dropped_in,
            rule,
            doubt,
            is_certain,
            ..
        } = &drop.prediction;
        let is_iptables = base.chain == base.chain.to_uppercase();
        // An exception must not override a list that can't be evaluated.
        let is_earlier_ban = |present: &Drop| {
            is_iptables
                && *dropped_in != base.chain
                && doubt.is_some()
                && present.prediction.rule == *doubt
        };
        let redirects = rule
            .iter()
            .filter_map(|rule| rule.text.as_ref())
            .any(|text| text.contains("-j REDIRECT"));
        if !is_certain
            || redirects
            || !opens && (base.table == NAT || !present.as_ref().is_none_or(is_earlier_ban))
        {
            return None;
        }
        let (protocol, port, input) = (self.protocol.name(), self.port, &changed.input.name);
        let here = self
            .clients
            .iter()
            .zip(&self.before)
            .filter(|(clients, _)| {
                clients.address == changed.address && clients.input == changed.input
            });
        let others = here.filter(|(_, before)| {
            if opens {
                closure(before) != Some(true)
            } else {
                before.is_some() && *before != present
            }
        });
        let exceptions =
            RangeInclusiveSet::from_iter(others.flat_map(|(clients, _)| clients.ranges.clone()));
        let exceptions = Vec::from_iter(exceptions.iter().map(|range| {
            format!(
                "{}-{}",
                Ipv4Addr::from_bits(*range.start()),
                Ipv4Addr::from_bits(*range.end())
            )
        }));
        if exceptions.len() > MAX_EXCEPTIONS {
            return None;
        }
        let has_more = self
            .clients
            .iter()
            .any(|clients| clients.input == changed.input && clients.address != changed.address);
        let address = has_more.then_some(changed.address);
        let verdict = if opens { "drop" } else { "accept" };
        if !is_iptables {
            let (side, end) = if drop.is_reply {
                ("oifname", "daddr")
            } else {
                ("iifname", "saddr")
            };
            let matches = exceptions
                .iter()
                .map(|range| format!(" ip {end} != {range}"))
                .chain(address.map(|ip| format!(" ct original ip daddr {ip}")));
            return Some(format!(
                "nft 'insert rule {base} {side} \"{input}\" meta l4proto {protocol}{} ct status \
                 dnat ct original proto-dst {port} {verdict}'",
                String::from_iter(matches)
            ));
        }
        let program = if base.is_legacy() {
            base.family
        } else {
            "iptables"
        };
        if base.chain == "PREROUTING" && !opens {
            return Some(format!(
                "{program} -t {} -I PREROUTING -i {ROUTER_PREFIX}+ -j ACCEPT",
                base.table
            ));
        }
        // An exception goes right before the rule that drops, so that earlier bans still apply.
        let place = match rule {
            Some(rule) if !opens && *dropped_in != base.chain => {
                format!("{dropped_in} {}", rule.number)
            }
            _ if base.table == NAT || drop.prediction.passes_through(USERS) => USERS.to_owned(),
            _ => base.chain.clone(),
        };
        let (side, end, direction) = if drop.is_reply && !opens {
            ("-o", "dst", "REPLY")
        } else {
            ("-i", "src", "ORIGINAL")
        };
        Some(format!(
            "{program} -t {} -I {place} {side} {input} -p {protocol}{} -m conntrack --ctstate \
             DNAT{} --ctorigdstport {port} --ctdir {direction} -j {}",
            if base.table == NAT {
                TABLE
            } else {
                &base.table
            },
            String::from_iter(
                exceptions
                    .iter()
                    .map(|range| format!(" -m iprange ! --{end}-range {range}"))
            ),
            address
                .map(|ip| format!(" --ctorigdst {ip}"))
                .unwrap_or_default(),
            verdict.to_uppercase()
        ))
    }
}
