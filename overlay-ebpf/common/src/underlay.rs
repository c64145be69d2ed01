//! What the programs know about the interfaces between hosts, besides each VTEP's next hop.

use crate::layout::pod;
use crate::wire::{Ip16, words};

/// The state of the underlay, in [`names::UNDERLAY`](crate::layout::names::UNDERLAY).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Underlay {
    /// Until when the agent vouches for the next hops in the map of VTEPs, in nanoseconds of
    /// `CLOCK_MONOTONIC`. After that, the programs ask the kernel for each packet.
    pub lease_ns: u64,
    /// Not 0 if the uplink program runs on several interfaces. It then only accepts what arrives on
    /// a [path](PathKey) to the sender.
    pub checks_paths: u32,
    /// The ifindex of the vxlan device for VTEPs with [`PathKey::IPSEC`], or [`Underlay::NO_DEVICE`].
    /// 0 if the host has no IPsec policy for tunnels, which saves the programs a lookup.
    pub ipsec_device: u32,
}
pod!(Underlay, 16);

impl Underlay {
    /// In place of an ifindex: the device isn't ready, so VTEPs that need it are cut off.
    pub const NO_DEVICE: u32 = u32::MAX;
}

/// An interface over which tunnels to and from a VTEP may run.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathKey {
    /// The interface.
    pub ifindex: u32,
    /// The VTEP's address.
    pub vtep: [u32; 4],
}
pod!(PathKey, 20);

impl PathKey {
    /// In place of an ifindex: nothing goes to this VTEP once the [lease](Underlay::lease_ns) has ended,
    /// because only the agent would notice that another machine has its address.
    pub const NEEDS_LEASE: u32 = 0;
    /// In place of an ifindex: an IPsec policy of the host may cover this VTEP, so its VXLAN packets
    /// pass through the kernel's stack in both directions.
    pub const IPSEC: u32 = u32::MAX;

    /// The key of the path to `vtep` over the interface with this ifindex.
    #[inline(always)]
    pub const fn new(ifindex: u32, vtep: &Ip16) -> PathKey {
        let vtep = words(vtep);
        PathKey { ifindex, vtep }
    }

    /// The VTEP's address.
    pub fn ip(&self) -> Ip16 {
        let words = self.vtep.map(u32::to_ne_bytes);
        core::array::from_fn(|at| words[at / 4][at % 4])
    }
}
