//! One table of nftables or iptables. Only the chains and sets that packets reach are read.

mod testing;

use std::collections::HashMap;
use std::io;
use std::rc::Rc;

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::NfTablesMessage;

use super::expressions;
use super::listing::{self, Listing};
use super::sets::{self, Set};
use crate::attributes::Attributes;
use crate::firewall::rule::{Rule, Statement, Verdict};
use crate::nftables::table::rules_of;
use crate::socket::Socket;

/// Runs a program with arguments, and returns its output. Fails if the program is missing or fails.
pub type Runner = fn(&str, &[&str]) -> io::Result<String>;

/// The rules of a chain, in order.
pub type Rules = Rc<[Rc<Rule>]>;

#[derive(Default)]
pub struct Table {
    name: String,
    /// The table's family and a socket, if it is read from nftables.
    kernel: Option<(NetfilterProtoFamily, Socket)>,
    /// The program that lists it, if it is a table of iptables-nft.
    program: Option<(&'static str, Runner)>,
    listing: Option<Listing>,
    /// The chains that have been read.
    pub chains: HashMap<String, Rules>,
    sets: HashMap<String, Rc<Set>>,
}

impl Table {
    /// A table of nftables. `run` is set if iptables-nft has made it.
    pub fn in_kernel(
        family: NetfilterProtoFamily,
        name: &str,
        run: Option<Runner>,
    ) -> io::Result<Table> {
        let program = if family == NetfilterProtoFamily::IPv6 {
            "ip6tables-nft"
        } else {
            "iptables-nft"
        };
        Ok(Table {
            name: name.to_owned(),
            kernel: Some((family, Socket::open()?)),
            program: run.map(|run| (program, run)),
            ..Table::default()
        })
    }

    pub fn listed(listing: Listing) -> Table {
        Table {
            listing: Some(listing),
            ..Table::default()
        }
    }

    /// The rules of a chain. A chain that the kernel lacks has none.
    pub fn rules(&mut self, chain: &str) -> io::Result<Rules> {
        if let Some(rules) = self.chains.get(chain) {
            return Ok(Rc::clone(rules));
        }
        let mut rules = self.read_chain(chain)?;
        let texts = self.texts(chain, rules.len()).unwrap_or_default();
        for (rule, text) in rules.iter_mut().zip(texts) {
            add_text(rule, text);
        }
        let rules = Rules::from_iter(rules.into_iter().map(Rc::new));
        self.chains.insert(chain.to_owned(), Rc::clone(&rules));
        Ok(rules)
    }

    /// Whether a chain has no rules. This doesn't run iptables, which is slow for a large table.
    pub fn is_empty(&mut self, chain: &str) -> io::Result<bool> {
        if !self.chains.contains_key(chain) && !self.read_chain(chain)?.is_empty() {
            return Ok(false);
        }
        Ok(self.chains.entry(chain.to_owned()).or_default().is_empty())
    }

    pub fn set(&mut self, name: &str) -> io::Result<Rc<Set>> {
        if !self.sets.contains_key(name) {
            let (family, socket) = self.kernel.as_mut().ok_or(io::ErrorKind::NotFound)?;
            let set = sets::read(socket, *family, &self.name, name)?;
            self.sets.insert(name.to_owned(), set.into());
        }
        Ok(Rc::clone(&self.sets[name]))
    }

    /// Inserts a rule into this copy of a chain.
    pub fn insert(&mut self, chain: &str, index: usize, rule: Rule) -> io::Result<()> {
        let mut rules = self.rules(chain)?.to_vec();
        rules.insert(index.min(rules.len()), rule.into());
        self.chains.insert(chain.to_owned(), rules.into());
        Ok(())
    }

    fn read_chain(&mut self, chain: &str) -> io::Result<Vec<Rule>> {
        let Some((family, socket)) = &mut self.kernel else {
            let listing = self.listing.as_ref().ok_or(io::ErrorKind::NotFound)?;
            return Ok(listing.rules(chain));
        };
        let request = NfTablesMessage::GetRule(rules_of(&self.name, chain));
        let mut rules = Vec::new();
        socket.dump(*family, request, |reply| {
            append(&mut rules, chain, Attributes::of(reply));
            Ok(())
        })?;
        Ok(rules)
    }

    /// How iptables-nft lists a chain with `count` rules. If it can't, their extensions stay unknown.
    fn texts(&mut self, chain: &str, count: usize) -> Option<Vec<String>> {
        let (program, run) = self.program.filter(|_| count > 0)?;
        let list = |program: &str, rest: &[&str]| {
            Listing::parse(&run(program, &[&["-t", &self.name], rest].concat()).unwrap_or_default())
        };
        let take = |listing: &mut Listing| {
            listing
                .chains
                .remove(chain)
                .filter(|texts| texts.len() == count)
        };
        let whole = self
            .listing
            .get_or_insert_with(|| list(&format!("{program}-save"), &[]));
        // One native rule keeps iptables from listing the table, but not from listing its other chains.
        take(whole).or_else(|| take(&mut list(program, &["-S", chain])))
    }
}

fn append(rules: &mut Vec<Rule>, chain: &str, message: Attributes<'_>) {
    let mut rule = expressions::translate(message);
    (rule.name.chain, rule.name.number) = (chain.to_owned(), rules.len() + 1);
    rules.push(rule);
}

/// Only a rule with an extension is translated from its text. Any other may be a native one, of which
/// iptables omits what it doesn't understand.
fn add_text(rule: &mut Rule, text: String) {
    if rule.has_extension {
        let is_jump = matches!(
            rule.statements.last(),
            Some(Statement::Verdict(Verdict::Jump(_)))
        );
        rule.statements = listing::translate("", 0, &text, |_| is_jump).statements;
    }
    rule.name.text = Some(text);
}
