//! Answers DNS questions about the overlay's endpoints, and forwards all others to the host's
//! resolvers.
//!
//! - [`Names`] knows the names of each network's endpoints, and [`answer`] makes DNS messages of
//!   them. Neither uses sockets, clocks or random number generators: randomness is an argument.
//! - [`path::decide`] chooses who answers a query.
//! - [`Forwarder`] asks the host's resolvers about names that aren't ours.
//! - [`serve_stream`] speaks DNS over TCP, and a [`Quota`] limits the sockets held for a client.
//!
//! What a container can ask, with `uber-net` as the network that it asks through:
//!
//! | question | answer |
//! |---|---|
//! | A, AAAA of `<name>`, `<alias>`, `<service>`, `tasks.<service>` | the addresses of all of these, in random order |
//! | SRV of `_<service>._tcp`, `_x._tcp.<service>` (or `_udp`) | each task's `0 1 <port> <name>.uber-net` and addresses |
//! | the same with `.uber-net` at the end | the same |
//! | A, AAAA of `gateway.uber-net` | the gateway's addresses, unless an endpoint is called `gateway` |
//! | PTR of an endpoint's address | `<name>.uber-net` |
//! | PTR of a gateway's address | `gateway.uber-net`, with the same exception |
//! | PTR of any other address in an overlay network | no such name |
//! | anything else, even in a domain called `uber-net` | what the host's resolvers say |
//!
//! The port in an SRV record is one that the service publishes for its tasks, or 0 if there is
//! none: nothing else says where they listen. A container only sees the names of the networks that
//! it is on. Names are case-insensitive, and a container's own name takes precedence over
//! others' aliases. These answers have a TTL of 0.
#![forbid(unsafe_code)]

pub mod aardvark;
mod addresses;
mod answer;
mod confirmed;
mod encode;
mod find;
mod forward;
#[doc(hidden)]
pub mod fuzzing;
mod names;
mod outside;
pub mod path;
mod question;
mod quota;
mod resolv;
mod silence;
mod stream;
pub mod stub;
mod swarm;
mod upstream;
mod wire;

pub use addresses::{addresses_in, completed_name, is_answer};
pub use answer::{Outcome, answer, answer_link, confirms_absence, is_private_domain};
pub use confirmed::{Confirmed, ConfirmedAnswers};
pub use forward::{ForwardOptions, ForwardResult, Forwarder};
pub use names::Names;
pub use outside::{Moment, OutsideAnswers};
pub use question::{Question, Transport};
pub use quota::{Pool, Quota, Slot};
pub use resolv::{name_servers, search_domains};
pub use stream::{IDLE_TIMEOUT, exchange_tcp, serve_stream};
pub use swarm::{AGENT_MARK, ServiceName, without_forwarding};
pub use upstream::receive_udp;
