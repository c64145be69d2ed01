//! Predicts what a table of iptables does with a packet, from the output of `iptables-legacy-save` or
//! `iptables-nft-save`. A match that is not modelled here may or may not apply. No I/O.

use std::collections::HashMap;
use std::io;
use std::rc::Rc;

use ipnetwork::Ipv4Network;

use super::evaluate::{Chains, follow};
use super::machine::Action;
use super::matches::matches;
use super::{AddressGroup, ChainName, Family, Hook, Packet, Prediction};

/// A table of iptables-legacy or ip6tables-legacy.
pub struct LegacyTable {
    family: Family,
    name: String,
    /// The built-in chains with the policy DROP.
    closed: Vec<String>,
    /// The rules of each chain, as words.
    chains: HashMap<String, Rc<[Vec<String>]>>,
}

impl LegacyTable {
    /// The program that manages the tables of a family.
    pub fn program(family: Family) -> &'static str {
        match family {
            Family::Ipv4 => "iptables-legacy",
            Family::Ipv6 => "ip6tables-legacy",
        }
    }

    /// Parses the output of `iptables-legacy-save -t NAME`.
    pub fn parse(family: Family, name: &str, saved: &str) -> LegacyTable {
        let (mut closed, mut chains) = (Vec::new(), HashMap::<String, Vec<_>>::new());
        for line in saved.lines() {
            match words(line).as_slice() {
                [append, chain, rule @ ..] if append == "-A" => {
                    chains.entry(chain.clone()).or_default().push(rule.to_vec());
                }
                [chain, policy, ..] => {
                    if let Some(chain) = chain.strip_prefix(':') {
                        chains.entry(chain.to_owned()).or_default();
                        closed.extend((policy == "DROP").then(|| chain.to_owned()));
                    }
                }
                _ => {}
            }
        }
        let chains = chains.into_iter().map(|(name, rules)| (name, rules.into()));
        LegacyTable {
            family,
            name: name.to_owned(),
            closed,
            chains: chains.collect(),
        }
    }

    /// Returns the hook's chain if it drops the packet, or may do so. In the table `nat`, a packet
    /// counts as dropped if it leaves that chain before Docker's rules.
    pub fn predict(&mut self, hook: Hook, packet: &Packet) -> Option<Prediction> {
        if packet.family != self.family {
            return None;
        }
        let chain = match hook {
            Hook::Prerouting => "PREROUTING",
            Hook::Input => "INPUT",
            Hook::Forward => "FORWARD",
            Hook::Output => "OUTPUT",
            Hook::Postrouting => "POSTROUTING",
        };
        let base = ChainName {
            family: LegacyTable::program(self.family),
            table: self.name.clone(),
            chain: chain.to_owned(),
        };
        let is_closed = self.closed.contains(&base.chain);
        // The rules are in memory, so reading them can't fail.
        follow(self, &base, is_closed, packet).ok()?
    }

    /// Whether the table has a chain.
    pub fn has_chain(&self, name: &str) -> bool {
        self.chains.contains_key(name)
    }

    /// The IPv4 ranges in the rules. Consecutive rules that only differ in one address, as in a list of bans, make one group.
    pub fn address_groups(&self) -> Vec<AddressGroup> {
        let range = |word: &String| {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            let parse = |text: &str| {
                text.parse::<Ipv4Network>()
                    .ok()
                    .filter(|_| text.contains('.'))
            };
            Some(parse(first)?.network().to_bits()..=parse(last)?.broadcast().to_bits())
        };
        let is_listed = |rule: &Vec<String>| {
            rule.iter().filter_map(range).count() == 1 && rule.iter().all(|word| word != "!")
        };
        let is_alike = |one: &Vec<String>, other: &Vec<String>| {
            let is_rest = |word: &&String| range(word).is_none();
            is_listed(one)
                && is_listed(other)
                && one.iter().filter(is_rest).eq(other.iter().filter(is_rest))
        };
        let mut groups = Vec::new();
        for run in self
            .chains
            .values()
            .flat_map(|rules| rules.chunk_by(is_alike))
        {
            match run {
                [rule] => groups.extend(rule.iter().filter_map(range).map(|range| vec![range])),
                _ => groups.push(run.iter().flatten().filter_map(range).collect()),
            }
        }
        groups
    }

    fn target(&self, name: &str) -> Vec<Action> {
        if self.name == "nat" {
            return vec![match name {
                "DOCKER" | "DOCKER-INGRESS" => Action::Accept,
                "ACCEPT" | "RETURN" | "REDIRECT" => Action::Drop,
                _ => Action::Continue,
            }];
        }
        match name {
            "ACCEPT" => vec![Action::Accept],
            "DROP" | "REJECT" | "TARPIT" => vec![Action::Drop],
            "RETURN" => vec![Action::Return],
            "NFQUEUE" | "QUEUE" | "SYNPROXY" => vec![Action::Accept, Action::Drop],
            _ if self.chains.contains_key(name) => vec![Action::Jump(name.to_owned())],
            // LOG, MARK and the like.
            _ => vec![Action::Continue],
        }
    }
}

impl Chains for LegacyTable {
    type Rule = Vec<String>;

    fn rules(&mut self, chain: &str) -> io::Result<Rc<[Vec<String>]>> {
        Ok(self.chains.get(chain).cloned().unwrap_or_default())
    }

    fn text(rule: &Vec<String>) -> Option<String> {
        Some(rule.join(" "))
    }

    fn actions(&mut self, rule: &Vec<String>, packet: &Packet) -> Vec<Action> {
        let (mut is_certain, mut is_inverted) = (true, false);
        let mut words = rule.iter().map(String::as_str).peekable();
        while let Some(option) = words.next() {
            if option == "!" {
                is_inverted = true;
                continue;
            }
            // Some options have no value, and some have two.
            let is_value = |word: &&str| *word != "!" && !word.starts_with('-');
            let value = &*Vec::from_iter(std::iter::from_fn(|| words.next_if(is_value))).join(" ");
            let mut actions = match option {
                "-j" => self.target(value),
                "-g" => vec![Action::Goto(value.to_owned())],
                _ => {
                    let inverts = std::mem::take(&mut is_inverted);
                    match matches(option, value, packet) {
                        Some(matches) if matches == inverts => break,
                        Some(_) => {}
                        None => is_certain = false,
                    }
                    continue;
                }
            };
            actions.extend((!is_certain).then_some(Action::Continue));
            return actions;
        }
        vec![Action::Continue]
    }
}

/// Splits a line at spaces outside quotes. A word keeps its quotes, so that the text of a comment
/// never passes for an option.
fn words(line: &str) -> Vec<String> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let words = line.split(|char| {
        is_quoted ^= char == '"' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        char == ' ' && !is_quoted
    });
    words
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::{Interface, Status};

    /// What an INPUT chain with the policy DROP does with a new connection from 192.0.2.7 to UDP
    /// port 7946 on eth0.
    fn outcome(rules: &str) -> String {
        let packet = Packet {
            family: Family::Ipv4,
            protocol: 17,
            input: Some(Interface {
                name: "eth0".to_owned(),
                index: 2,
            }),
            output: None,
            source: Some([192, 0, 2, 7].into()),
            destination: None,
            port: Some(7946),
            status: Status::New,
            published: None,
        };
        let saved = format!("*filter\n:INPUT DROP [0:0]\n:site - [0:0]\n{rules}\nCOMMIT\n");
        match LegacyTable::parse(Family::Ipv4, "filter", &saved).predict(Hook::Input, &packet) {
            None => "passes".to_owned(),
            Some(it) if it.is_certain => it.dropped_in,
            Some(_) => "unknown".to_owned(),
        }
    }

    #[test]
    fn matches_apply_or_do_not_or_are_unknown() {
        for (condition, expected) in [
            ("-i eth+", "passes"),
            ("-i eth", "INPUT"),
            ("! -i lo -p udp", "passes"),
            ("! -p udp", "INPUT"),
            ("-s 192.0.2.4/30", "passes"),
            ("-s 192.0.2.8/30", "INPUT"),
            ("-m iprange --src-range 192.0.2.1-192.0.2.10", "passes"),
            ("-d 192.0.2.1/32", "unknown"),
            ("-p udp -m udp --dport 7000:8000", "passes"),
            ("-p udp -m udp ! --dport 7946", "INPUT"),
            (
                "-p tcp -m tcp --dport 7946 --tcp-flags SYN,ACK SYN",
                "INPUT",
            ),
            ("-p udp -m multiport --dports 53,7946", "passes"),
            ("-p udp -m multiport --dports 53,100:200", "INPUT"),
            ("-m conntrack --ctstate RELATED,ESTABLISHED", "INPUT"),
            ("-m state --state NEW", "passes"),
            ("-m set --match-set peers src", "unknown"),
            ("-m socket", "unknown"),
            ("-m recent ! --rcheck -m udp --dport 7946", "unknown"),
            ("-m recent ! --rcheck -m udp --dport 22", "INPUT"),
            (r#"-m comment --comment "a \" -j DROP \\""#, "passes"),
        ] {
            let found = outcome(&format!("-A INPUT {condition} -j ACCEPT"));
            assert_eq!(found, expected, "{condition}");
        }
    }

    #[test]
    fn packets_follow_jumps() {
        for (rules, expected) in [
            ("-j site\n-A site -j REJECT --reject-with tcp-reset", "site"),
            ("-j site\n-A site -j RETURN\n-A INPUT -j ACCEPT", "passes"),
            ("-g site\n-A site -j RETURN\n-A INPUT -j ACCEPT", "INPUT"),
            ("-j LOG --log-prefix \"in: \"", "INPUT"),
            ("-j NFQUEUE --queue-num 1", "unknown"),
        ] {
            assert_eq!(outcome(&format!("-A INPUT {rules}")), expected, "{rules}");
        }
    }
}
