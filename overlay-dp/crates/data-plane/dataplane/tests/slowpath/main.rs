//! The slow path: a frame goes in; frames, map updates and drops come out.

mod allocations;
mod announce;
mod floating;
mod flood;
mod gateway;
mod hostile;
mod multicast;
mod neighbour;
mod over_ipv6;
mod packets;
mod query;
mod rig;
mod routers;
mod too_big;
mod unicast;
mod uplink;
mod waiting;
