//! nftables: describes a table of the `inet` family, and loads and compares it.

mod client;
mod field;
mod rule;
pub(crate) mod set;
pub(crate) mod table;

pub use client::Nftables;
pub use field::{Family, Field, Value};
pub use rule::{DnatPort, Rule, Status};
pub use set::{Key, Set};
pub use table::{BaseChain, Chain, Hook, Table};
