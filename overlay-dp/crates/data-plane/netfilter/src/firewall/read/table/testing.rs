//! Lets tests evaluate a table of ours without loading it into the kernel.

use std::collections::HashMap;
use std::io;
use std::rc::Rc;

use netlink_packet_core::Emitable;
use netlink_packet_netfilter::nftables::NfTablesMessage;

use super::{Table, append};
use crate::attributes::Attributes;
use crate::firewall::read::sets::SetBuilder;
use crate::firewall::read::{Base, Firewall};
use crate::firewall::rule::ChainName;
use crate::nftables::{self, Hook};

impl Firewall {
    /// A firewall whose forward hook has only one chain of this table, which need not be loaded.
    ///
    /// # Errors
    /// Fails if a set of the table is invalid.
    pub fn of_chain(table: &nftables::Table, chain: &str) -> io::Result<Firewall> {
        let name = ChainName {
            family: "inet",
            table: String::new(),
            chain: chain.to_owned(),
        };
        let mut firewall = Firewall::default();
        firewall.add(
            Table::unloaded(table)?,
            vec![Base::new(name, Hook::Forward)],
        );
        Ok(firewall)
    }
}

impl Table {
    /// Reads a table from the messages that would load it.
    fn unloaded(table: &nftables::Table) -> io::Result<Table> {
        let mut chains = HashMap::<_, Vec<_>>::new();
        let mut sets = HashMap::<_, SetBuilder>::new();
        for (_, command) in table.commands(&nftables::Table::default(), "") {
            let mut bytes = vec![0; command.buffer_len()];
            command.emit(&mut bytes);
            let message = Attributes(&bytes);
            // NFTA_RULE_CHAIN, NFTA_SET_NAME or NFTA_SET_ELEM_LIST_SET
            let name = message.text(2).unwrap_or_default();
            match command {
                NfTablesMessage::NewRule(_) => {
                    append(chains.entry(name.clone()).or_default(), &name, message)
                }
                NfTablesMessage::NewSet(_) => sets.entry(name).or_default().describe(message)?,
                NfTablesMessage::NewSetElement(_) => sets.entry(name).or_default().add(message)?,
                _ => {}
            }
        }
        let rules = |name: &String| {
            (
                name.clone(),
                chains
                    .remove(name)
                    .into_iter()
                    .flatten()
                    .map(Rc::new)
                    .collect(),
            )
        };
        Ok(Table {
            chains: table.chains.keys().map(rules).collect(),
            sets: sets
                .into_iter()
                .map(|(name, set)| (name, set.finish().into()))
                .collect(),
            ..Table::default()
        })
    }
}
