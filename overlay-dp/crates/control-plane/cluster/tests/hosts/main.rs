//! Clusters of hosts in one process, on loopback addresses.

mod backups;
mod basics;
mod ca_rotation;
mod common;
mod copies;
mod crash;
mod large;
mod managers;
mod moves;
mod peers;
mod recovery;
mod refusals;
mod releases;
