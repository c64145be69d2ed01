//! A client for Docker's API, with typed objects.
//!
//! Docker has no partial updates: a client reads an object, changes it, and sends all of it back. So each type that
//! can be serialized keeps the fields that it doesn't know, in its field `unknown`. The other types are read-only
//! views of the fields that we need.
//!
//! Each request fails if Docker doesn't respond in time or refuses it. Only managers know Swarm's objects.

#![forbid(unsafe_code)]

mod client;
mod configs;
#[expect(missing_docs, reason = "the fields are those of 'docker inspect'")]
mod containers;
mod daemon;
mod events;
mod images;
mod networks;
mod nodes;
mod object;
mod run;
mod service_spec;
mod services;
mod shutdown;
mod stopwatch;
mod swarm;
mod tasks;
pub mod worker;

pub use client::{Client, Filters, Kind, escape, request};
pub use configs::{Blob, BlobSpec};
pub use containers::{Config, Container, HostConfig, Listed, NetworkSettings, State};
pub use daemon::{Daemon, parse_config};
pub use events::{Event, Events, take_events};
pub use images::Image;
pub use networks::{Attached, InNetwork, Ipam, IpamPool, Network, RequestedAddresses};
pub use nodes::{Node, UNMANAGED};
pub use object::{Labels, Named, Version, parse_time};
pub use run::{LogConfig, NewContainer, NewHostConfig, Output};
pub use service_spec::*;
pub use services::{SwarmService, TaskCounts, UpdateStatus};
pub use stopwatch::Stopwatch;
pub use swarm::{Info, NodeState, SwarmInfo};
pub use tasks::{ServiceTask, TaskState};

/// The name of our driver for Swarm. As `overlay-dp:latest`, it would hide the drivers for plain containers.
pub const SWARM_DRIVER: &str = "overlay-dp:swarm";
/// The label in which a task's container has its service's name.
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";
