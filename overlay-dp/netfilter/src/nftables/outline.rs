//! Summarizes the chains of iptables-nft over netlink. iptables refuses to list a table in which
//! another program has added a rule that it can't express.

use std::io;

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::{
    DataAttribute, Expressions, Meta, MetaKey, NfTablesMessage, RuleAttribute,
};

use super::client::{contents, listed_rule};
use super::machine::{Action, Sets, actions};
use super::rule::NF_DROP;
use super::table::rules_of;
use super::{Family, Nftables, Packet, Rule, Status};

/// A summary of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleOutline {
    /// Identifies the rule in its table.
    pub handle: u64,
    /// The rule's target as iptables names it, if the rule matches all new connections. A rejection
    /// counts as `DROP`.
    pub target: Option<String>,
    /// Whether the rule has the comment that the caller asked for.
    pub has_comment: bool,
    /// Whether the rule matches on the name of the input interface.
    pub matches_input: bool,
}

impl Nftables {
    /// Whether a base chain in a table of the family `ip` or `ip6` has the policy to drop.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn drops_by_policy(
        &mut self,
        family: Family,
        table: &str,
        chain: &str,
    ) -> io::Result<bool> {
        let all = self.base_chains(table_family(family))?;
        let found = all
            .iter()
            .find(|listed| listed.table == table && listed.name == chain);
        Ok(found.is_some_and(|found| {
            found
                .base
                .as_ref()
                .is_some_and(|base| base.policy == NF_DROP)
        }))
    }

    /// Summarizes the rules of a chain in such a table, in order. A missing chain has none.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn outline(
        &mut self,
        family: Family,
        (table, chain): (&str, &str),
        comment: &str,
    ) -> io::Result<Vec<RuleOutline>> {
        // Depending on its version, iptables stores a comment as an extension or as user data.
        // Both end with a NUL.
        let comment = [comment.as_bytes(), &[0]].concat();
        let request = NfTablesMessage::GetRule(rules_of(table, chain));
        let mut all = Vec::new();
        self.0.dump(table_family(family), request, |reply| {
            let Some(NfTablesMessage::NewRule(message)) = contents(reply)? else {
                return Ok(());
            };
            let handle = message.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Handle(handle) => Some(*handle),
                _ => None,
            });
            let (_, rule) = listed_rule(message);
            all.push(RuleOutline {
                handle: handle.ok_or(io::ErrorKind::InvalidData)?,
                target: target_of_all(&rule, family),
                has_comment: reply.payload().windows(comment.len()).any(|bytes| bytes == comment),
                matches_input: rule.0.iter().any(|expression| {
                    matches!(expression, Expressions::Meta(all) if all.contains(&Meta::Key(MetaKey::Iifname)))
                }),
            });
            Ok(())
        })?;
        Ok(all)
    }

    /// Deletes the rule with a [handle](RuleOutline::handle) from such a chain.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn delete_rule(
        &mut self,
        family: Family,
        (table, chain): (&str, &str),
        handle: u64,
    ) -> io::Result<()> {
        let mut rule = rules_of(table, chain);
        rule.attributes.push(RuleAttribute::Handle(handle));
        self.commit_in(
            table_family(family),
            vec![(0, NfTablesMessage::DeleteRule(rule))],
        )
    }
}

fn table_family(family: Family) -> NetfilterProtoFamily {
    match family {
        Family::Ipv4 => NetfilterProtoFamily::IPv4,
        Family::Ipv6 => NetfilterProtoFamily::IPv6,
    }
}

/// See [`RuleOutline::target`].
fn target_of_all(rule: &Rule, family: Family) -> Option<String> {
    let [tcp, udp] = [libc::IPPROTO_TCP, libc::IPPROTO_UDP].map(|protocol| {
        let packet = Packet {
            family,
            protocol: protocol as u8,
            input: None,
            output: None,
            source: None,
            destination: None,
            port: None,
            status: Status::New,
            published: None,
        };
        actions(rule, &packet, &mut UnknownSets)
    });
    match tcp.as_slice() {
        _ if tcp != udp => None,
        [Action::Accept] => Some("ACCEPT".to_owned()),
        [Action::Drop] => Some("DROP".to_owned()),
        [Action::Return] => Some("RETURN".to_owned()),
        [Action::Jump(chain) | Action::Goto(chain)] => Some(chain.clone()),
        _ => None,
    }
}

/// Makes every rule with a lookup conditional.
struct UnknownSets;

impl Sets for UnknownSets {
    fn key_len(&mut self, _: &str) -> Option<usize> {
        None
    }

    fn get(&mut self, _: &str, _: Vec<u8>) -> Option<Option<Option<DataAttribute>>> {
        None
    }

    fn values(&mut self, _: &str) -> Option<Vec<DataAttribute>> {
        None
    }
}
