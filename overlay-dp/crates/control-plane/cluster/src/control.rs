//! Both sides of the control port, which only managers have open. Any request may go to any
//! manager; if only the leader can handle it, the others answer with the leader's address.

pub mod client;
mod member_requests;
pub mod server;

pub use client::{Origin, unexpected_response};
