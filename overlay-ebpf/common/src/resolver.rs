//! How the agent answers a container's DNS queries in place of Docker's resolver, in the
//! container's network namespace.

/// The address of Docker's resolver in every container.
pub const DOCKER: [u8; 4] = [127, 0, 0, 11];
/// The address from which the agent asks Docker's resolver. These queries aren't
/// intercepted.
pub const AGENT: [u8; 4] = [127, 0, 0, 12];

/// The program, which is attached to the container's network namespace.
pub const PROGRAM: &str = "ovl_resolver";
/// `SockMap` with the agent's sockets there.
pub const SOCKETS: &str = "OVL_RESOLVER";
/// The index of the UDP socket.
pub const UDP: u32 = 0;
/// The index of the TCP socket.
pub const TCP: u32 = 1;
/// Added to those indexes, for sockets that only get queries until the [`DEADLINE`]. A container keeps its
/// program for life, and one from before 0.7.0 has neither this offset nor a deadline.
pub const WATCHED: u32 = 2;
/// `Array` that all containers' programs share, with one time of `CLOCK_MONOTONIC` in nanoseconds. The agent keeps
/// extending it, so Docker's resolver takes over if the agent hangs. 0 means no deadline.
pub const DEADLINE: &str = "OVL_DNS_UNTIL";
