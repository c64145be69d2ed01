//! nftables: describes a table of the `inet` family, loads and compares it, and predicts what other
//! programs' tables do with a packet, including those of iptables-legacy.

mod client;
mod evaluate;
mod field;
mod legacy;
mod machine;
mod rule;
mod set;
mod table;

pub use client::Nftables;
pub use evaluate::{ChainName, Prediction};
pub use field::{Family, Field, Value};
pub use legacy::LegacyTable;
pub use machine::{Interface, Packet};
pub use rule::{DnatPort, Rule, Status};
pub use set::{Key, Set};
pub use table::{BaseChain, Chain, Hook, Table};
