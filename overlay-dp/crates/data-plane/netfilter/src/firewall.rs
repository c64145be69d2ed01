//! Predicts what other programs' firewall rules do with a connection, without sending a packet.
//!
//! ```text
//!   compare                 a published port behind Docker's ingress and behind ours
//!   remedy                  rules that keep its verdicts, made by `port_rule`, `scope` and `place`
//!   predict | switch        the verdicts for one connection | the connections to compare
//!   origin                  the groups of clients: other machines, containers, the host itself
//!   walk                    the interpreter: follows a connection through all hooks and chains
//!   accepts | mappings      the rules that Docker and the agent add | those of Docker 29.8 and later
//!   read                    translates nftables, iptables and ipsets
//!   rule | connection       the form that all rules are translated to | the input of a walk
//!   logic                   conditions on unknown values
//! ```
//!
//! The walk is symbolic. Whatever is unknown, such as the client's address or the state of a rate
//! limit, is a variable, and a verdict is a condition on the variables. So one walk covers all
//! clients, and two paths have the same verdicts if their conditions are equal.
//!
//! The caller says how a connection is routed. Tables of the `bridge` family and egress hooks are
//! not read. `tests/firewall` compares the predictions with the kernel.

mod accepts;
mod compare;
mod connection;
mod describe;
mod logic;
mod mappings;
mod origin;
mod place;
mod port_rule;
mod predict;
mod read;
mod remedy;
mod rule;
mod scope;
mod switch;
#[cfg(test)]
mod tests;
mod walk;

pub use accepts::{FILTER, FORWARD, FilterTable, OwnRule, USERS};
pub use compare::{Change, Comparison, Doubt};
pub use connection::{
    Connection, Endpoint, Entrance, Interface, Nat, Outside, Publisher, Route, Stage, priority,
};
pub use mappings::DockerRelease;
pub use origin::{Bridge, Origin, OriginKind};
pub use predict::Prediction;
pub use read::{Firewall, Runner, is_legacy_loaded};
pub use rule::{ChainName, RuleName, legacy_program};
pub use switch::{Ports, Switch};
