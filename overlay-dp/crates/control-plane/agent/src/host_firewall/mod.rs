//! What other programs' firewall rules do with our traffic, for `verify`, `trace`, `doctor` and the check
//! before a switch of the ingress. [`overlay_netfilter::firewall`] makes the predictions. This module
//! gives it the host's interfaces and programs, and words its results. It needs no running agent.

pub mod bridge;
pub mod command;
pub mod container;
pub mod firewalld;
pub mod ingress;
pub mod inspect;
pub mod messages;
pub mod outlook;
