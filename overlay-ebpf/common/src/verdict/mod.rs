//! What should happen to a frame: the fast path's decisions. This code uses neither packet pointers
//! nor maps directly. The programs provide a [`Frame`] and [`Tables`], and carry out the
//! [`Verdict`]. Tests and the agent provide slices and hash maps.
//!
//! A miss is not an error: frames that the tables can't decide about are punted to the agent.
//!
//! Each decision comes in two forms. One returns the [`Verdict`], and the other passes it to a
//! function, at each place where a verdict is made. The programs need the second form. If branches
//! join to return an enum, the fields of its other variants are in registers that some branches
//! have never written. The verifier refuses a program that copies these, even if the copy isn't
//! used. The control flow here is simple for the same reason: where branches join, the result is a
//! number, or nothing.

mod agent;
pub mod neighbour;
mod port;
mod resend;
mod router;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod uplink;

pub use agent::{from_agent, from_agent_then};
pub use port::{from_port, from_port_then};
pub use resend::resend_then;
pub use router::{Leaving, entrance, leave, leave_then};
pub(crate) use router::{is_outside4, is_outside6};
pub use uplink::{Way, from_uplink, from_uplink_then};

use crate::conntrack::{self, Conntrack, Scratch, Untracked};
use crate::counters::DropReason;
use crate::ingress::Entrance;
use crate::layout::{
    Config, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use crate::outer::{Meta, mix};
use crate::policy::{self, Direction, Filter, Passage, Rules};
use crate::punt::Reason;
use crate::wire::{
    ETH_LEN, ETH_P_8021AD, ETH_P_8021Q, ETH_P_IP, Family, IPV4_LEN, Ip16, Mac, MacHalves,
    PROTO_SCTP, PROTO_TCP, PROTO_UDP, be16, half,
};

/// The bytes of a frame, with bounds checks.
pub trait Frame {
    /// Passes `N` bytes at `offset` to `take`, and returns its result, or `None` if the frame ends
    /// before. This is for bytes that are read as words or pairs: if they are moved in an `Option`,
    /// they aren't aligned.
    fn read<const N: usize, R>(&self, offset: usize, take: impl FnOnce(&[u8; N]) -> R)
    -> Option<R>;

    /// Copies `N` bytes at `offset`. Returns `None` if the frame ends before.
    #[inline(always)]
    fn load<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.read(offset, |bytes| *bytes)
    }

    /// Fills `to` with the bytes at `offset`. Returns false if the frame ends before. Unlike
    /// with [`Frame::read`], `offset` needn't be a constant in the programs, but less than 256.
    fn read_into(&self, offset: usize, to: &mut [u8]) -> bool {
        let read = |(at, byte): (usize, &mut u8)| self.read(at, |[it]| *byte = *it).is_some();
        (offset..).zip(to).all(read)
    }

    /// The whole frame's length in bytes, Ethernet header included.
    fn total_len(&self) -> u32;

    /// The payload bytes of each segment if the frame is a GSO super-packet, else 0.
    fn gso_size(&self) -> u32;

    /// Whether the kernel has removed an 802.1Q tag from the frame, and keeps it in the metadata.
    fn has_vlan_aside(&self) -> bool {
        false
    }

    /// Whether that tag names a VLAN, and not only a priority.
    fn is_of_vlan(&self) -> bool {
        self.has_vlan_aside()
    }

    /// Whether the kernel may know that a checksum in the frame is yet to be computed, and won't
    /// lose this information from here on. Then a wrong checksum is no fault.
    fn may_have_sum_aside(&self) -> bool {
        false
    }

    /// Whether the packet has [`MARK_ADMITTED`](crate::layout::MARK_ADMITTED). Only tc programs see
    /// marks, so router ports never use XDP.
    fn is_admitted(&self) -> bool {
        true
    }

    /// Whether the packet has [`MARK_FROM_HOST`](crate::layout::MARK_FROM_HOST).
    fn is_from_host(&self) -> bool {
        false
    }

    // The programs make each of the following a function of its own.

    /// Calls [`conntrack::parse`] for this frame.
    fn parse<T: Tables>(&self, tables: &T, scratch: &mut Scratch, at: usize, vni: u32)
    where
        Self: Sized,
    {
        conntrack::parse(self, tables.conntrack(), scratch, at, vni);
    }

    /// Calls [`policy::filter`] for this frame, which comes from `port`.
    ///
    /// # Errors
    /// As for that function.
    fn filter_egress<T: Tables>(&self, tables: &T, vni: u32, port: u32) -> Result<(), DropReason>
    where
        Self: Sized,
    {
        policy::filter(self, 0, tables, (vni, port), Direction::Egress).map(drop)
    }

    /// Counts and records a frame that has [audited](policy::audit) rules. Only the programs do so.
    fn audit(&self, _: &mut Scratch, _at: usize, _: Direction) {}

    /// Calls [`note_redirected`](crate::service::note_redirected) for this frame. Only the programs
    /// do so.
    ///
    /// # Errors
    /// As for that function.
    fn note_redirected(&self, _: u32) -> Result<(), DropReason> {
        Ok(())
    }

    /// Calls [`entrance`] for this frame, which comes from `port`.
    fn entrance<T: Tables>(&self, tables: &T, vni: u32, port: u32) -> Option<Entrance>
    where
        Self: Sized,
    {
        entrance(self, tables, vni, port)
    }
}

/// The forwarding tables, for reading.
pub trait Tables: Rules {
    /// This host's configuration. `None` until the agent has written it.
    fn config(&self) -> Option<&Config>;
    /// The port with this ifindex.
    fn port(&self, ifindex: u32) -> Option<&PortEntry>;
    /// The network with this VNI, if this host has an endpoint in it.
    fn network(&self, vni: u32) -> Option<&NetworkEntry>;

    /// The same for lookups on every packet. In the programs it is faster, but takes more of the stack.
    fn cached_network(&self, vni: u32) -> Option<&NetworkEntry> {
        self.network(vni)
    }
    /// Where a MAC is.
    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry>;
    /// The same, for a frame's sender. A result of one of these functions must not be used any more
    /// after the same function is called again, because the programs may have replaced it.
    fn sender(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.fdb(key)
    }
    /// The MAC of an IP address.
    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry>;
    /// How to reach a VTEP.
    fn vtep(&self, ip: &Ip16) -> Option<&VtepEntry>;

    /// Whether a port may use an address that isn't its own, but a floating one.
    fn may_use(&self, port: u32, ip: &Ip16) -> bool;

    /// Whether a port may send from an address as a router: see [`crate::prefix`].
    fn may_route(&self, port: u32, ip: &Ip16) -> bool;

    /// Whether other hosts use this SPI (as on the wire) to encrypt for this one.
    fn has_spi(&self, spi: u32) -> bool;

    /// The tracked connections. Only the programs have any.
    fn conntrack(&self) -> &impl Conntrack {
        &Untracked
    }

    /// The filter of a port.
    fn filter(&self, port: u32) -> Option<&Filter>;

    /// What [`Tables::remember`] has cached for the parsed frame's flow. Only the programs have
    /// such a cache.
    fn recall(&self, _: &Scratch, _: Direction) -> Option<Passage> {
        None
    }

    /// Caches that a filter has admitted the parsed frame.
    fn remember(&self, _: &Scratch, _: Direction, _: Passage) {}

    /// Gives `then` memory to work in. In the programs, this isn't on the stack, and calls must not
    /// be nested.
    fn with_scratch<R>(&self, then: impl FnOnce(&mut Scratch) -> R) -> Option<R> {
        Some(then(&mut Scratch::default()))
    }

    /// Charges a token bucket with this rate and burst for a frame's length. Returns false if they
    /// don't allow that: see [`crate::rate`]. Only the programs do so, because they have a clock.
    fn charge(&self, _bucket: u32, _limit: (u64, u64), _len: u32) -> bool {
        true
    }
}

/// What should happen to a frame.
///
/// The tag is a whole word. The verifier keeps track of the values of whole words on the stack, so
/// it knows which variant is read back.
#[derive(Clone, Copy, Debug)]
#[repr(C, u64)]
pub enum Verdict<'t> {
    /// It isn't for us. Give it to the host's network stack.
    Pass,
    /// Drop and count it.
    Drop(DropReason),
    /// Hand it to the agent.
    Punt {
        /// Why.
        reason: Reason,
        /// The VNI of its network.
        vni: u32,
    },
    /// Add outer headers, and send it to a VTEP.
    Encap {
        /// How to get there.
        vtep: &'t VtepEntry,
        /// The VTEP's address.
        dst: &'t Ip16,
        /// What the outer headers take from the inner packet.
        meta: Meta,
        /// The VNI of its network.
        vni: u32,
        /// Whether it is to be encrypted. Then a crypt worker gets the frame, and sends it on.
        seal: bool,
        /// The VNI if the destination has [`FDB_BACKEND`](crate::layout::FDB_BACKEND), else 0.
        task: u32,
    },
    /// Give it unchanged to another local port.
    Switch {
        /// The port.
        ifindex: u32,
        /// As with [`Verdict::Encap`].
        task: u32,
        /// The VNI if the frame may be a reply to one that was sent to a VIP, or that the host has
        /// redirected, else 0.
        answer: u32,
        /// The VNI if policies apply to the port's endpoint, else 0: see [`Verdict::policed`].
        policed: u32,
    },
    /// It is addressed to a VIP, or from the router port to the gateway. Readdress it to a backend, and
    /// decide again.
    Balance {
        /// The VNI of its network.
        vni: u32,
    },
    /// It is addressed to the gateway's MAC: see [`leave`].
    Leave(Leaving),
    /// It goes from the host's router port to another local port. Call
    /// [`ingress::track`](crate::ingress::track), and then give it to that port.
    Enter {
        /// The port.
        ifindex: u32,
        /// As with [`Verdict::Encap`].
        task: u32,
        /// The VNI of its network.
        vni: u32,
        /// As with [`Verdict::Switch`].
        policed: u32,
    },
    /// Give it the MAC of the host's router port as its destination, and send it there.
    Route {
        /// The port.
        ifindex: u32,
        /// The MAC of the router port.
        mac: Mac,
        /// The VNI if the frame may be a reply to one that was sent to a VIP, or that the host has
        /// redirected, else 0.
        answer: u32,
        /// Whether it is a reply to an [alias](crate::ingress), which must be replaced.
        aliased: bool,
    },
    /// Give it the MAC of another host's router as its destination, add outer headers, and send it
    /// there.
    Return {
        /// How to get there.
        vtep: &'t VtepEntry,
        /// The VTEP's address.
        dst: &'t Ip16,
        /// What the outer headers take from the inner packet.
        meta: Meta,
        /// The VNI of its network.
        vni: u32,
        /// The MAC of the router.
        mac: Mac,
        /// As with [`Verdict::Encap`].
        seal: bool,
        /// As with [`Verdict::Route`].
        aliased: bool,
    },
    /// It is the ACK with which a socket in [TIME-WAIT](crate::ingress#time-wait) refuses a SYN. Reset
    /// that socket, and repeat the SYN.
    Reopen {
        /// The container's port.
        ifindex: u32,
    },
    /// It is part of a [handshake](crate::redispatch), after the punt link's headers. Turn a task's refusal into
    /// the client's SYN, a SYN-ACK into a reset, a SYN from the port into its refusal, and one for it into its denial.
    Redispatch {
        /// The port that it was for.
        ifindex: u32,
    },
    /// It is a SYN, after the punt link's headers, for a task that has no listener in its namespace. Give
    /// it to the task, which may have a virtual machine or NAT. If its link is gone, refuse in its place.
    Offer {
        /// The task's port.
        ifindex: u32,
    },
    /// Turn the ARP request into its reply ([`neighbour::arp_reply`]) and send it back.
    ArpReply {
        /// The MAC of the requested address.
        mac: Mac,
    },
    /// Turn the neighbour solicitation into its advertisement ([`neighbour::nd_reply`]), and send
    /// it back.
    NdReply {
        /// The MAC of the requested address.
        mac: Mac,
    },
    /// Remove the outer headers, and give the inner frame to a port.
    Decap {
        /// The port.
        ifindex: u32,
        /// The IP version of the outer headers.
        family: Family,
        /// The change that ECN requires in the inner IP header, if any.
        ecn: Option<EcnRewrite>,
        /// The VNI if the frame may be a reply to one that was sent to a VIP, or that the host has
        /// redirected, else 0.
        answer: u32,
        /// Whether the host itself is behind the port, and not a container.
        router: bool,
        /// The VNI if another host's router has sent the frame to a container, else 0: see
        /// [`ingress::track`](crate::ingress::track).
        entered: u32,
        /// As with [`Verdict::Encap`].
        task: u32,
        /// As with [`Verdict::Switch`].
        policed: u32,
    },
    /// Turn the echo request into its answer ([`echo`](crate::echo)), and send it back.
    EchoReply {
        /// The IP version of the outer headers.
        family: Family,
        /// Whether it is a checksum probe with a wrong checksum, which the answer must report.
        unsound: bool,
    },
    /// It already has its outer headers. Address it to the next hop, and send it.
    Forward {
        /// The interface to send on. These are copies, because a pointer where other verdicts have
        /// numbers makes the verifier check the whole program several times.
        ifindex: u32,
        /// Outer destination MAC.
        dst_mac: Mac,
        /// Outer source MAC.
        src_mac: Mac,
    },
    /// It already has its outer headers, but its network is encrypted. Give it to a crypt worker.
    Seal,
    /// It is an ESP packet. Give it to a crypt worker.
    Open,
}

impl Verdict<'_> {
    /// What policies need to know: where the Ethernet header is, the VNI, and the port of the
    /// endpoint that the frame is for. The VNI is 0 if no policies apply to that endpoint.
    #[inline(always)]
    pub const fn policed(&self) -> (usize, u32, u32) {
        match *self {
            Verdict::Switch {
                ifindex, policed, ..
            }
            | Verdict::Enter {
                ifindex, policed, ..
            } => (0, policed, ifindex),
            Verdict::Decap {
                ifindex,
                policed,
                family,
                ..
            } => (family.outer_len(), policed, ifindex),
            _ => (0, 0, 0),
        }
    }

    /// The network if this verdict is for a port's frame that may go to a task, else 0.
    #[inline(always)]
    pub const fn task_network(&self) -> u32 {
        match *self {
            Verdict::Encap { task, .. }
            | Verdict::Switch { task, .. }
            | Verdict::Enter { task, .. } => task,
            Verdict::Punt {
                reason: Reason::Unresolved | Reason::TooBig,
                vni,
            } => vni,
            _ => 0,
        }
    }
}

/// Applies policies to a decision.
fn admitted<'t, F: Frame, T: Tables>(
    frame: &F,
    tables: &T,
    decided: Result<Verdict<'t>, DropReason>,
) -> Verdict<'t> {
    let admitted = decided.and_then(|verdict| match verdict.policed() {
        (_, 0, _) => Ok(verdict),
        (at, vni, port) => {
            policy::filter(frame, at, tables, (vni, port), Direction::Ingress).map(|_| verdict)
        }
    });
    admitted.unwrap_or_else(Verdict::Drop)
}

/// A change to an inner IP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EcnRewrite {
    /// The header's second byte: the TOS byte in IPv4. In IPv6, the lower half of the traffic
    /// class, and the first bits of the flow label.
    pub byte1: u8,
    /// The new IPv4 header checksum; `None` for IPv6.
    pub checksum: Option<[u8; 2]>,
}

/// An Ethernet header.
struct Eth {
    dst: MacHalves,
    src: MacHalves,
    ethertype: u16,
}

impl Eth {
    #[inline(always)]
    fn new(h: &[u8; ETH_LEN]) -> Eth {
        Eth {
            dst: MacHalves::at(h, 0),
            src: MacHalves::at(h, 6),
            ethertype: u16::from_be(half(h, 12)),
        }
    }

    /// Whether the frame has a VLAN tag. Tagged inner frames are refused (RFC 7348 section 6.1).
    #[inline(always)]
    fn is_tagged(&self) -> bool {
        self.ethertype == ETH_P_8021Q || self.ethertype == ETH_P_8021AD
    }
}

/// Refuses IPv4 for the loopback addresses, in the frame for a router port whose Ethernet header is
/// at `at`. The host would accept it, because that interface has `route_localnet`.
#[inline(always)]
fn refuse_loopback<F: Frame>(frame: &F, at: usize) -> Result<(), DropReason> {
    let Some([t0, t1]) = frame.load(at + ETH_LEN - 2) else {
        return Ok(());
    };
    if be16(t0, t1) != ETH_P_IP {
        return Ok(());
    }
    let Some(first) = frame.read(at + ETH_LEN + 16, |dst: &[u8; 2]| dst[0] as u32) else {
        return Ok(());
    };
    // Without this, the compiler tests the byte before it tests whether there is one.
    match core::hint::black_box(first) {
        127 => Err(DropReason::NotAdmitted),
        _ => Ok(()),
    }
}

/// The flow hash of an inner packet. `l4` is where its TCP, UDP or SCTP ports would be, or `None`
/// if the packet is a fragment. Fragments are hashed by their addresses alone, so that all
/// fragments of a datagram take the same path.
#[inline(always)]
fn flow_hash<F: Frame>(frame: &F, addresses: u32, protocol: u8, l4: Option<usize>) -> u32 {
    let hash = mix(addresses, protocol as u32);
    match l4 {
        Some(l4) if protocol == PROTO_TCP || protocol == PROTO_UDP || protocol == PROTO_SCTP => {
            match frame.load::<4>(l4) {
                Some(ports) => mix(hash, u32::from_ne_bytes(ports)),
                None => hash,
            }
        }
        _ => hash,
    }
}

/// The length of the largest layer-3 packet that the frame puts on the wire: its own length, or
/// that of a GSO segment. `l3_len` is the length of the IP header.
#[inline(always)]
fn wire_len<F: Frame>(frame: &F, l3_len: usize, protocol: u8) -> u32 {
    let gso_size = frame.gso_size();
    if gso_size == 0 {
        return frame.total_len().saturating_sub(ETH_LEN as u32);
    }
    let l4_len = if protocol == PROTO_TCP {
        match frame.load::<1>(ETH_LEN + l3_len + 12) {
            Some([offset]) => ((offset >> 4) as u32) * 4,
            None => IPV4_LEN as u32,
        }
    } else {
        8
    };
    l3_len as u32 + l4_len + gso_size
}
