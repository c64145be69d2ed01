//! Says which chains drop a connection's packets.

use std::io;

use super::connection::{Connection, Nat, Outside, Stage};
use super::logic::{ALWAYS, Block, Cond, Logic, NEVER};
use super::read::Firewall;
use super::rule::{ChainName, RuleName};
use super::walk::state::{Barrier, Cause, Outcome};
use crate::nftables::{Family, Hook};

/// A base chain that keeps a packet from its receiver, or may do so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prediction {
    /// The base chain.
    pub base: ChainName,
    /// Its hook.
    pub hook: Hook,
    /// The packet.
    pub stage: Stage,
    /// Whether it is dropped whatever the unknown parts of the connection and of the rules are.
    pub is_certain: bool,
    /// The rule that drops it, unless the chain's policy does.
    pub rule: Option<RuleName>,
    /// The chains that lead from the base chain to that rule.
    path: Vec<String>,
}

impl Prediction {
    /// The chain whose rule or policy drops the packet.
    pub fn dropped_in(&self) -> &str {
        self.path.last().unwrap_or(&self.base.chain)
    }

    /// Whether the packet has jumped to this chain, and is dropped before it returns.
    pub fn passes_through(&self, chain: &str) -> bool {
        self.path.iter().any(|name| name == chain)
    }
}

impl Firewall {
    /// The base chains that drop a packet of a connection or may do so, in the order of its packets.
    /// Without any, the connection certainly passes.
    ///
    /// # Errors
    /// Fails if the rules can't be read, or are too complex.
    pub fn predict(&mut self, connection: &Connection) -> io::Result<Vec<Prediction>> {
        let outcome = self.walk(&mut Logic::default(), connection, ALWAYS, None)?;
        // The last cause is the most general one, such as the policy.
        let describe = |barrier: &Barrier| Some(outcome.describe(barrier, barrier.causes.last()?));
        Ok(outcome.barriers.iter().filter_map(describe).collect())
    }

    /// Whether another program's rule may replace the client's address of a connection.
    ///
    /// # Errors
    /// Fails like [`Firewall::predict`].
    pub fn may_masquerade(&mut self, connection: &Connection) -> io::Result<bool> {
        let connection = Connection {
            nat: Nat::ByRules,
            ..connection.clone()
        };
        Ok(self.legacy_error.is_some()
            || self
                .walk(&mut Logic::default(), &connection, ALWAYS, None)?
                .masqueraded
                != NEVER)
    }

    /// The chain that drops the replies of a published port, if some clients from outside reach its
    /// server, and none gets a reply. The connection is tried at each entrance.
    ///
    /// # Errors
    /// Fails like [`Firewall::predict`].
    pub fn dropped_replies(
        &mut self,
        outside: &Outside,
        mut connection: Connection,
    ) -> io::Result<Option<Prediction>> {
        let (logic, mut found) = (&mut Logic::default(), None);
        let clients = outside.clients(logic, connection.family());
        for entrance in outside.entrances_of(connection.family()) {
            connection.input = Some(entrance.input.clone());
            if let Nat::Published { address, .. } = &mut connection.nat {
                *address = Some(entrance.address);
            }
            let outcome = self.walk(logic, &connection, clients, None)?;
            if outcome.passes(logic, Stage::FirstReply) != NEVER {
                return Ok(None);
            }
            let arrives = outcome.passes(logic, Stage::First);
            found = found.or_else(|| outcome.culprit(logic, arrives));
        }
        Ok(found)
    }
}

impl Outcome {
    /// The first chain that drops a packet while a condition holds, with the cause.
    pub fn cause(&self, logic: &mut Logic, condition: Cond) -> Option<(&Barrier, &Cause)> {
        self.barriers.iter().find_map(|barrier| {
            let dropped = logic.and(condition, barrier.drops);
            let cause = barrier
                .causes
                .iter()
                .find(|cause| logic.and(dropped, cause.when) != NEVER)?;
            Some((barrier, cause))
        })
    }

    /// Describes the result of [`Outcome::cause`].
    pub fn culprit(&self, logic: &mut Logic, condition: Cond) -> Option<Prediction> {
        self.cause(logic, condition)
            .map(|(barrier, cause)| self.describe(barrier, cause))
    }

    fn describe(&self, barrier: &Barrier, cause: &Cause) -> Prediction {
        Prediction {
            base: barrier.base.name.clone(),
            hook: barrier.base.hook,
            stage: barrier.stage,
            is_certain: barrier.drops == self.domain,
            rule: cause.rule.as_ref().map(|rule| rule.name.clone()),
            path: cause.path.to_vec(),
        }
    }
}

impl Outside {
    /// The condition that the client has a unicast address which is not excluded.
    pub(super) fn clients(&self, logic: &mut Logic, family: Family) -> Cond {
        let unicast = logic.is_unicast(Block::Client, family);
        let excluded = self.excluded.iter().copied();
        let excluded = excluded.filter(|subnet| Family::of(subnet.ip()) == family);
        logic.except_subnets(unicast, Block::Client, excluded)
    }
}
