//! Both sides of the control port, which only managers have open. Any request may go to any
//! manager; if only the leader can handle it, the others answer with the leader's address.

pub mod admit;
pub mod client;
pub mod join;
pub mod placement;
pub mod server;

pub use client::{Origin, ask, ask_as, exchange, leader, nonsense, voters};
pub use join::{find_manager, join, rejoin};
pub use server::{accepted, answer};
