//! Writes and reads tables.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_netfilter::nftables::{
    self as nft, ChainAttribute, ChainMessage, ExpressionAttribute, Expressions, ListAttribute,
    NfTablesMessage, RuleAttribute, RuleMessage, SetAttribute, SetMessage, TableAttribute,
    TableFlags, TableMessage,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily as Family,
    NetfilterSubsystem,
};

use super::rule::NF_ACCEPT;
use super::set::{Element, elements_in, elements_of};
use super::table::{ChainKind, Command, rules_of};
use super::{BaseChain, Chain, Rule, Set, Table, Value};
use crate::socket::{Message, Socket, attribute, if_found, invalid, message, parse};

const NFTA_CHAIN_TABLE: u16 = 1;

/// A connection to nftables. Tables are of the `inet` family unless one is given.
pub struct Nftables(pub(crate) Socket, Family);

impl Nftables {
    /// Opens a connection.
    ///
    /// # Errors
    /// Fails if the kernel has no netfilter.
    pub fn open() -> io::Result<Nftables> {
        Ok(Nftables(Socket::open()?, Family::Inet))
    }

    /// Calls `work` with this connection, for tables of the `bridge` family.
    pub fn for_bridges<T>(&mut self, work: impl FnOnce(&mut Nftables) -> T) -> T {
        let family = std::mem::replace(&mut self.1, Family::Bridge);
        let result = work(self);
        self.1 = family;
        result
    }

    /// The sender that notifications name for this connection's changes.
    pub fn sender(&self) -> u32 {
        self.0.port
    }

    /// Creates a table, or replaces it atomically.
    ///
    /// # Errors
    /// Fails if the kernel refuses. Nothing has changed then.
    pub fn replace(&mut self, name: &str, table: &Table) -> io::Result<()> {
        let mut commands = deletion(name);
        commands.push((NLM_F_CREATE, NfTablesMessage::NewTable(named(name))));
        commands.extend(table.commands(&Table::default(), name));
        self.commit(commands)
    }

    /// Changes atomically what differs between two states of a table. Leaves alone what neither has.
    ///
    /// # Errors
    /// Fails if the kernel refuses, for example because `before` is not what it has. Nothing has
    /// changed then.
    pub fn update(&mut self, name: &str, before: &Table, after: &Table) -> io::Result<()> {
        self.commit(after.commands(before, name))
    }

    /// Removes a table, if it exists.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn remove(&mut self, name: &str) -> io::Result<()> {
        // The deletion would load the family's module, which the kernel may lack.
        let request = NfTablesMessage::GetTable(named(name));
        match self.0.request(self.1, request, |_| Ok(())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            _ => self.commit(deletion(name)),
        }
    }

    /// Reads a table. Returns `None` if it does not exist, or is dormant.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn read(&mut self, name: &str) -> io::Result<Option<Table>> {
        if !self.is_active(self.1, name)? {
            return Ok(None);
        }
        let mut table = Table {
            chains: self.chains(name)?,
            ..Table::default()
        };
        let attributes = vec![RuleAttribute::Table(name.to_owned())];
        for (chain, rule) in self.list_rules(RuleMessage { attributes })? {
            table.chains.entry(chain).or_default().rules.push(rule);
        }
        table.sets = self.sets(name)?;
        for (set_name, set) in table
            .sets
            .iter_mut()
            .filter(|(_, it)| it.dynamic_size.is_none())
        {
            let elements = self.elements(name, set_name)?;
            set.elements.extend(elements);
        }
        Ok(Some(table))
    }

    /// Empties a [dynamic](Set::dynamic) set, and returns its elements. A missing set has none.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn drain(&mut self, table: &str, name: &str) -> io::Result<Vec<Value>> {
        let (empty, mut full) = (Set::new(&[], []), Set::new(&[], []));
        full.elements.extend(self.elements(table, name)?);
        self.commit(empty.commands(Some(&full), (table, name), 0))?;
        Ok(full.elements.into_keys().map(Value::from).collect())
    }

    /// Whether a table exists, and is not dormant.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn has_table(&mut self, name: &str) -> io::Result<bool> {
        self.is_active(self.1, name)
    }

    /// The packets that the rules of a chain have [counted](Rule::count).
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn packets(&mut self, table: &str, chain: &str) -> io::Result<u64> {
        let rules = self.list_rules(rules_of(table, chain))?;
        Ok(rules.iter().filter_map(|(_, rule)| rule.packets()).sum())
    }

    /// The same as [`Nftables::has_table`], for any family.
    pub(crate) fn is_active(&mut self, family: Family, table: &str) -> io::Result<bool> {
        let mut active = false;
        let request = NfTablesMessage::GetTable(named(table));
        if_found(self.0.request(family, request, |reply| {
            if let Some(NfTablesMessage::NewTable(table)) = contents(reply)? {
                active = !table.attributes.iter().any(|attribute| {
                    matches!(attribute, TableAttribute::Flags(flags) if flags.contains(TableFlags::Dormant))
                });
            }
            Ok(())
        }))?;
        Ok(active)
    }

    /// Deletes the rule with a handle from a chain in a table of the family `ip` or `ip6`.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn delete_rule(
        &mut self,
        family: super::Family,
        (table, chain): (&str, &str),
        handle: u64,
    ) -> io::Result<()> {
        let mut rule = rules_of(table, chain);
        rule.attributes.push(RuleAttribute::Handle(handle));
        self.commit_in(
            (family as u8).into(),
            vec![(0, NfTablesMessage::DeleteRule(rule))],
        )
    }

    /// Whether a rule of a table contains these bytes, such as the name of an interface. Returns
    /// `None` if the table has no rules.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn mentions(&mut self, table: &str, bytes: &[u8]) -> io::Result<Option<bool>> {
        let attributes = vec![RuleAttribute::Table(table.to_owned())];
        let request = NfTablesMessage::GetRule(RuleMessage { attributes });
        let mut found = None;
        self.0.dump(self.1, request, |rule| {
            let mut windows = rule.payload().windows(bytes.len());
            found = found.max(Some(windows.any(|window| window == bytes)));
            Ok(())
        })?;
        Ok(found)
    }

    /// All elements of a set.
    fn elements(&mut self, table: &str, set: &str) -> io::Result<Vec<Element>> {
        let mut all = Vec::new();
        let request = NfTablesMessage::GetSetElement(elements_of(table, set));
        let add = |list: &Message<'_>| elements_in(list, &mut all);
        if_found(self.0.dump(self.1, request, add))?;
        Ok(all)
    }

    fn commit(&mut self, commands: Vec<Command>) -> io::Result<()> {
        self.commit_in(self.1, commands)
    }

    /// Applies commands atomically to tables of a family.
    fn commit_in(&mut self, family: Family, commands: Vec<Command>) -> io::Result<()> {
        if commands.is_empty() {
            return Ok(());
        }
        let subsystem = u8::from(NetfilterSubsystem::NfTables).into();
        let header = NetfilterHeader::new(Family::Unspec, 0, subsystem);
        let control = |what| (0, NetfilterMessage::new(header.clone(), what));
        let mut batch = vec![control(ControlMessage::BatchBegin)];
        let last = commands.len() - 1;
        for (index, (flags, command)) in commands.into_iter().enumerate() {
            let ack = if index == last { NLM_F_ACK } else { 0 };
            batch.push((flags | ack, message(family, command)));
        }
        batch.push(control(ControlMessage::BatchEnd));
        self.0.exchange(batch, |_| Ok(()))
    }

    /// The chains of a table, without their rules. Others are not parsed: kube-proxy may have tens of thousands.
    fn chains(&mut self, table: &str) -> io::Result<BTreeMap<String, Chain>> {
        let mut all = BTreeMap::new();
        let attributes = Vec::new();
        let request = NfTablesMessage::GetChain(ChainMessage { attributes });
        self.0.dump(self.1, request, |reply| {
            let owner = attribute(reply, NFTA_CHAIN_TABLE).and_then(|name| name.strip_suffix(&[0]));
            if owner == Some(table.as_bytes())
                && let Some(NfTablesMessage::NewChain(chain)) = contents(reply)?
            {
                all.extend([listed_chain(chain)]);
            }
            Ok(())
        })?;
        Ok(all)
    }

    fn list_rules(&mut self, of: RuleMessage) -> io::Result<Vec<(String, Rule)>> {
        let mut all = Vec::new();
        self.0.dump(self.1, NfTablesMessage::GetRule(of), |reply| {
            if let Some(NfTablesMessage::NewRule(rule)) = contents(reply)? {
                all.push(listed_rule(rule));
            }
            Ok(())
        })?;
        Ok(all)
    }

    /// The sets of a table, without their elements.
    fn sets(&mut self, table: &str) -> io::Result<BTreeMap<String, Set>> {
        let mut all = BTreeMap::new();
        let attributes = vec![SetAttribute::Table(table.to_owned())];
        let request = NfTablesMessage::GetSet(SetMessage { attributes });
        if_found(self.0.dump(self.1, request, |reply| {
            let Some(NfTablesMessage::NewSet(set)) = contents(reply)? else {
                return Err(invalid("the kernel's reply describes no set"));
            };
            all.extend([Set::listed(set)]);
            Ok(())
        }))?;
        Ok(all)
    }
}

fn named(table: &str) -> TableMessage {
    let attributes = vec![TableAttribute::Name(table.to_owned())];
    TableMessage { attributes }
}

/// Deleting a table that does not exist fails, so it is created first.
fn deletion(table: &str) -> Vec<Command> {
    vec![
        (NLM_F_CREATE, NfTablesMessage::NewTable(named(table))),
        (0, NfTablesMessage::DeleteTable(named(table))),
    ]
}

fn contents(reply: &Message<'_>) -> io::Result<Option<NfTablesMessage>> {
    Ok(match parse(reply)?.inner {
        NetfilterMessageInner::NfTables(contents) => Some(contents),
        _ => None,
    })
}

/// A chain with its name, and without its rules.
fn listed_chain(message: ChainMessage) -> (String, Chain) {
    let (mut name, mut is_base) = (String::new(), false);
    let mut base = BaseChain {
        kind: ChainKind::Filter,
        hook: 0,
        priority: 0,
        policy: NF_ACCEPT,
    };
    for attribute in message.attributes {
        match attribute {
            ChainAttribute::Name(text) => name = text,
            ChainAttribute::Type(kind) => base.kind = ChainKind::named(&kind),
            ChainAttribute::Policy(policy) => base.policy = policy,
            ChainAttribute::Hook(parts) => {
                is_base = true;
                for part in parts {
                    match part {
                        nft::Hook::Number(number) => base.hook = number.into(),
                        nft::Hook::Priority(priority) => base.priority = priority.cast_signed(),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    let (base, rules) = (is_base.then_some(base), Vec::new());
    (name, Chain { base, rules })
}

/// A rule with the name of its chain.
fn listed_rule(message: RuleMessage) -> (String, Rule) {
    let (mut chain, mut rule) = (String::new(), Rule::new());
    for attribute in message.attributes {
        match attribute {
            RuleAttribute::Chain(name) => chain = name,
            RuleAttribute::Expressions(list) => rule.0.extend(list.into_iter().map(expression)),
            _ => {}
        }
    }
    (chain, rule)
}

fn expression(element: ListAttribute<ExpressionAttribute>) -> Expressions {
    let mut expression_type = String::new();
    if let ListAttribute::Element(parts) = element {
        for part in parts {
            match part {
                ExpressionAttribute::Data(expression) => return expression,
                ExpressionAttribute::Name(name) => expression_type = name,
                _ => {}
            }
        }
    }
    Expressions::Other {
        expression_type,
        attributes: Vec::new(),
    }
}
