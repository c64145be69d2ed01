//! What the agent does in Kubernetes: it [finds the other hosts](join_secret) through a Secret, and
//! compiles NetworkPolicy objects ([`network_policy`]).

pub mod join_secret;
pub mod network_policy;
mod object;
mod pod_range;
mod server;
mod services;
mod watch;

use object::{Object, or_default};
pub use pod_range::PodRange;
pub use server::ApiServer;
use server::{NAMES, OBJECT};
pub use services::Service;
use watch::{Resource, WatchEvent, follow};
