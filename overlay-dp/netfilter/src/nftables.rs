//! nftables: describes a table of the `inet` family, loads and compares it, and predicts what other
//! programs' tables do with a packet, including those of iptables-legacy.

mod classes;
mod client;
mod evaluate;
mod field;
mod legacy;
mod machine;
mod matches;
mod outline;
mod rule;
mod set;
mod table;

pub use classes::{AddressGroup, address_classes};
pub use client::Nftables;
pub use evaluate::{ChainName, Prediction, RuleName};
pub use field::{Family, Field, Value};
pub use legacy::LegacyTable;
pub use machine::{Interface, Packet, Published};
pub use outline::RuleOutline;
pub use rule::{DnatPort, Rule, Status};
pub use set::{Key, Set};
pub use table::{BaseChain, Chain, Hook, Table};
