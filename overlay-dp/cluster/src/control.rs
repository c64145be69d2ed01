//! Both sides of the control port, which only managers have open. Any request may go to any
//! manager; if only the leader can handle it, the others answer with the leader's address.

mod admit;
pub mod audit;
mod client;
pub mod guard;
mod join;
mod placement;
mod resolve;
mod server;

pub use client::{
    Origin, ask, ask_as, connect, exchange, exchange_on, leader, nonsense, reach, voters,
};
pub use join::{find_manager, join, rejoin};
pub use resolve::{literal, resolve, resolve_for};
pub use server::{RequestError, accepted, answer};
