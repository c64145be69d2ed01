//! The stages that a frame passes. The entry points in `main.rs` list them in their order.

pub mod balance;
pub mod capture;
pub mod checksum;
pub mod classify;
pub mod decapsulate;
pub mod discard;
pub mod encapsulate;
pub mod encrypt;
pub mod forward;
pub mod policy;
pub mod punt;
pub mod reply;
pub mod unwrap;

/// Where a frame came from.
#[derive(Clone, Copy)]
pub enum Origin {
    /// From a container, or from the host's router interface.
    Port,
    /// From a port, and it has been readdressed to a task.
    Balanced,
    /// From another host.
    Uplink,
    /// From the slow path, or back over the punt link.
    Agent,
    /// From a crypt worker, which has decrypted it.
    Opened,
}
