//! Keys and values of the BPF maps. They have no padding, so every byte is defined. Only the agent
//! writes these maps, except for conntrack, rates and counters, which the programs write.

use crate::esp;
use crate::wire::{Ip16, Mac, MacHalves, UNSPECIFIED, ip_eq, is_path_addr, words};

/// Declares that a type consists of plain bytes, so that the agent may put it into a BPF map, and
/// proves its size.
macro_rules! pod {
    ($type:ty, $size:literal) => {
        const _: () = assert!(size_of::<$type>() == $size);

        // SAFETY: `#[repr(C)]`, Copy, 'static, and made of integers and byte arrays only; the
        // assertion above counts the fields' bytes, so there is no padding.
        #[cfg(feature = "user")]
        unsafe impl aya::Pod for $type {}
    };
}
pub(crate) use pod;

/// The names of maps and programs in the BPF object. The conntrack maps, which programs write, are
/// shared by name with programs of other releases. So if their layout changes, their name must
/// change, too.
pub mod names {
    /// `Array<u64>` with one entry: a counter that the agent increments after it has written to
    /// `PORTS`, `NETWORKS`, `FDB`, `VTEPS`, `FILTERS` or `RULES`. Programs may cache what these maps say until
    /// it changes. While it is 0, they don't.
    pub const GENERATION: &str = "OVL_GENERATION";
    /// `Array<Config>` with one entry.
    pub const CONFIG: &str = "OVL_CONFIG";
    /// `HashMap<u32 ifindex, PortEntry>`.
    pub const PORTS: &str = "OVL_PORTS";
    /// `HashMap<u32 VNI, NetworkEntry>`.
    pub const NETWORKS: &str = "OVL_NETWORKS";
    /// `HashMap<FdbKey, FdbEntry>`.
    pub const FDB: &str = "OVL_FDB";
    /// `HashMap<NeighbourKey, NeighbourEntry>`.
    pub const NEIGHBOURS: &str = "OVL_NEIGHBOURS";
    /// `HashMap<FloatingKey, u32>`: the floating addresses that ports may use. The value has no
    /// meaning.
    pub const FLOATING: &str = "OVL_FLOATING";
    /// `LpmTrie<PrefixKey, u32>`: see [`crate::prefix`]. The value has no meaning.
    pub const PREFIXES: &str = "OVL_PREFIXES";
    /// `HashMap<PathKey, u32>`: see [`crate::underlay`]. The value has no meaning.
    pub const PATHS: &str = "OVL_PATHS";
    /// `Array<Underlay>` with one entry: see [`crate::underlay`].
    pub const UNDERLAY: &str = "OVL_UNDERLAY";
    /// `HashMap<Ip16, VtepEntry>`.
    pub const VTEPS: &str = "OVL_VTEPS";
    /// `HashMap<u32 SPI as on the wire, u32>`: the SPIs with which other hosts encrypt for this
    /// one. The value has no meaning.
    pub const SPIS: &str = "OVL_SPIS";
    /// `Array<Entry>`: see [`crate::fair_queue`].
    pub const CRYPT_FLOWS: &str = "OVL_CRYPT_FLOWS";
    /// `PerCpuArray<u64>` indexed by [`crate::counters::DropReason`].
    pub const DROPS: &str = "OVL_DROPS";
    /// `Array<u32>` with one entry: the [line](crate::source_line::SourceLine) of the last internal error.
    pub const LAST_ERROR: &str = "OVL_LAST_ERROR";
    /// `PerCpuArray<u64>` indexed by [`crate::counters::Stat`].
    pub const STATS: &str = "OVL_STATS";
    /// `Array<Control>` with one entry: see [`crate::capture`].
    pub const CAPTURE: &str = "OVL_CAPTURE";
    /// `PerfEventArray` with the captured frames.
    pub const CAPTURED: &str = "OVL_CAPTURED";
    /// `XskMap`: the slow path's AF_XDP socket at 0.
    pub const XSKS: &str = "OVL_XSKS";
    /// Is 1 while the agent reads punted frames from a packet socket, because it has no AF_XDP.
    pub const PUNT_PASSES: &str = "OVL_PUNT_PASSES";
    /// `HashMap<SlotKey, Peer>`: see [`crate::service`].
    pub const SLOTS: &str = "OVL_SLOTS";
    /// `LruHashMap<Key, Handshake>`: see [`crate::redispatch`].
    pub const HANDSHAKES: &str = "OVL_HANDSHAKES";
    /// `LruHashMap<u32 identity, [i64; 6]>`: each service's [events](crate::redispatch::Event).
    pub const OUTCOMES: &str = "OVL_OUTCOMES";
    /// `LruHashMap<RefusalKey, u32>`: when a task has last refused a connection, in seconds of the
    /// monotonic clock, unless it has accepted one since.
    pub const REFUSALS: &str = "OVL_REFUSALS";
    /// `LruHashMap<u64, u32>`: see [`Handshakes::outage`](crate::redispatch::Handshakes::outage).
    pub const OUTAGES: &str = "OVL_OUTAGES";
    /// `HashMap<u32 ifindex, Filter>`: see [`crate::policy`].
    pub const FILTERS: &str = "OVL_FILTERS";
    /// `LpmTrie<RuleKey, u64>`: the rule sets of those filters.
    pub const RULES: &str = "OVL_RULES";
    /// `Array<u64>` with one entry: until when to report drops, in nanoseconds of the monotonic
    /// clock. See [`crate::monitor`].
    pub const MONITOR: &str = "OVL_MONITOR";
    /// `RingBuf` with these reports.
    pub const DROPPED: &str = "OVL_DROPPED";
    /// `HashMap<AuditKey, u8>`: the connections that the programs have seen in
    /// [audit mode](crate::policy::audit). The agent removes what it has read.
    pub const AUDITED: &str = "OVL_AUDITED";
    /// `Queue<HeldFrame>`: see [`crate::held`].
    pub const HELD: &str = "OVL_HELD";

    /// `HashMap<Key, Entry>`: established TCP connections. See [`crate::conntrack`].
    pub const CT_TCP: &str = "OVL_CT_TCP";
    /// `LruHashMap<Key, Entry>`: answered flows of other protocols.
    pub const CT_ANSWERED: &str = "OVL_CT_ANSWERED";
    /// `LruHashMap<Key, Entry>`: unanswered flows and closed connections.
    pub const CT_TRANSIENT: &str = "OVL_CT_TRANSIENT";
    /// `Queue`: the keys of [`CT_TCP`], in the order in which they are checked for expiry.
    pub const CT_SWEEP: &str = "OVL_CT_SWEEP";
    /// `Queue<Ticket>`, written by the agent: connections whose sockets are gone.
    pub const CT_ORPHANS: &str = "OVL_CT_ORPHANS";
    /// `Array<u64>` with one entry: the number of connections in [`CT_TCP`].
    pub const CT_COUNT: &str = "OVL_CT_COUNT";
    /// `LruHashMap<u32 ifindex, [i64; 3]>`: the same number for each quota of a port.
    pub const CT_QUOTAS: &str = "OVL_CT_QUOTAS";
    /// `Array<u32>`, by ifindex modulo its size: the highest ifindex of a port whose direct
    /// connections may have entries.
    pub const CT_DIRECT: &str = "OVL_CT_DIRECT";
    /// `HashMap<u32 ifindex, i32>`: the id of the network namespace behind a port, -1 for the host's.
    pub const NAMESPACES: &str = "OVL_NAMESPACES";
    /// `LruHashMap<FragmentKey, [u8; 4]>`: the ports of fragmented datagrams.
    pub const CT_FRAGMENTS: &str = "OVL_CT_FRAGMENTS";

    /// `DevMap` with the interfaces that [clear GSO types](crate::unwrap). The kernel removes an entry with its
    /// interface, so the programs notice that the agent's namespace is gone.
    pub const UNWRAPPER: &str = "OVL_UNWRAPPER";
    /// `DevMapHash` with the router interfaces, by the ifindexes of their ports. Only for the [`UNWRAPPER`].
    pub const ROUTERS: &str = "OVL_ROUTERS";

    /// XDP on ports.
    pub const PORT_XDP: &str = "ovl_port_xdp";
    /// XDP on the uplink.
    pub const UPLINK_XDP: &str = "ovl_uplink_xdp";
    /// tcx ingress on ports.
    pub const PORT_TC: &str = "ovl_port_tc";
    /// tcx ingress on the uplink.
    pub const UPLINK_TC: &str = "ovl_uplink_tc";
    /// tcx ingress on the near ends of the punt link and the crypt link: frames from the agent and
    /// the crypt workers.
    pub const AGENT_TC: &str = "ovl_agent_tc";
    /// XDP on the far end of the punt link: passes frames to the agent's socket.
    pub const PUNT_XDP: &str = "ovl_punt_xdp";
    /// tcx egress on the far end of the crypt link: frames from the crypt workers.
    pub const CRYPT_TC: &str = "ovl_crypt_tc";
    /// tcx ingress on the vxlan device that [clears GSO types](crate::unwrap).
    pub const UNWRAP_TC: &str = "ovl_unwrap_tc";

    /// A constant of the programs. Not 0 if the kernel's packet sockets don't support UDP
    /// super-packets.
    pub const SINGLE_UDP: &str = "OVL_SINGLE_UDP";
    /// A constant of the programs, a `u32`: the ifindex of the crypt link's far end.
    pub const CRYPT_FAR: &str = "OVL_CRYPT_FAR";
    /// A constant of the programs, a `u32`: how many connections [`CT_TCP`] has room for.
    pub const CT_CAPACITY: &str = "OVL_CT_CAPACITY";
    /// A constant of the programs. 0 if they can clear the tunnel's GSO type themselves.
    pub const KEEPS_TUNNEL_GSO: &str = "OVL_KEEPS_TUNNEL_GSO";
    /// A constant of the programs. 0 switches [redispatch](crate::redispatch) off.
    pub const REDISPATCH: &str = "OVL_REDISPATCH";
}

/// What the programs must know about this host.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// This host's VTEP address.
    pub vtep: Ip16,
    /// The ifindex of the punt link's near end.
    pub punt_ifindex: u32,
    /// The ifindex of the crypt link's near end.
    pub crypt_ifindex: u32,
    /// The UDP port of VXLAN, in host order.
    pub data_port: u16,
    /// The UDP port of ESP, in host order.
    pub esp_port: u16,
}
pod!(Config, 28);

// Other programs set and compare the whole packet mark. So ours are whole values too, and only exist
// between a router's program and the nearest chain of our nftables table. The previous release's programs
// and table meet ours during an upgrade, so the values must not change.

/// The mark with which the table admits a packet into a network. So networks stay closed while the
/// table is gone.
pub const MARK_ADMITTED: u32 = 0x4f56_1000;
/// The mark of packets that leave a network before their pod's egress rules have been applied. They
/// also get the broadcast MAC, so that the host forwards none of them unless the table undoes that.
pub const MARK_UNFILTERED: u32 = 0x4f56_0400;
/// Replaces [`MARK_ADMITTED`] on what the host itself sends into a network.
pub const MARK_FROM_HOST: u32 = 0x4f56_1800;
/// The first of the marks that replace both on packets to the published ports of services: see
/// [`Mark`](crate::redispatch::Mark).
pub const MARK_BALANCED: u32 = 0x4f58_0000;

/// A port's flag: the host itself is behind it, so frames from it may have any source IP, if they
/// have [`MARK_ADMITTED`].
pub const PORT_ROUTER: u32 = 1;
/// A port's flag: its endpoint may be asked by way of another address. See [`FDB_BACKEND`].
pub const PORT_BACKEND: u32 = 4;
/// A port's flag: its network is encrypted, so nothing that it sends leaves the host unencrypted.
pub const PORT_ENCRYPTED: u32 = 8;
/// A port's flag: it has a [`Filter`](crate::policy::Filter). See [`FDB_POLICED`].
pub const PORT_POLICED: u32 = 16;
/// A flag of the host's router port: the host may redirect its containers' connections to other
/// containers. See [`crate::service::note_redirected`].
pub const PORT_REDIRECTS: u32 = 32;

/// A port: the host end of a container's veth.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortEntry {
    /// The VNI of its network, in host order.
    pub vni: u32,
    /// The largest inner packet, without its Ethernet header, in bytes.
    pub mtu: u32,
    /// The only source MAC that it may use.
    pub mac: Mac,
    /// Zero.
    pub _zero: [u8; 2],
    /// The only IPv4 source address that it may use, besides floating ones ([`FloatingKey`]).
    pub ip4: [u8; 4],
    /// The IPv6 source addresses that it may use, besides floating ones. Unused places are
    /// [`UNSPECIFIED`].
    pub ip6: [Ip16; 2],
    /// [`PORT_ROUTER`], [`PORT_BACKEND`], [`PORT_ENCRYPTED`],
    /// [`PORT_POLICED`], [`PORT_REDIRECTS`].
    pub flags: u32,
    /// How many bytes per second it may send. 0 means that there is no limit. See [`crate::rate`].
    pub rate: u64,
    /// The burst that it may send, as the time in nanoseconds that this takes at `rate`.
    pub burst_ns: u64,
}
pod!(PortEntry, 72);

impl PortEntry {
    /// Whether it has [`PORT_ENCRYPTED`].
    #[inline(always)]
    pub const fn is_encrypted(&self) -> bool {
        self.flags & PORT_ENCRYPTED != 0
    }

    /// Whether it has [`PORT_POLICED`].
    #[inline(always)]
    pub const fn is_policed(&self) -> bool {
        self.flags & PORT_POLICED != 0
    }

    /// Whether what it sends to a VTEP is encrypted.
    #[inline(always)]
    pub const fn seals_to(&self, vtep: &VtepEntry) -> bool {
        self.is_encrypted() | is_path_addr(&vtep.src_ip)
    }

    /// The largest inner packet that it can send to a VTEP, in bytes.
    #[inline(always)]
    pub const fn mtu_to(&self, vtep: &VtepEntry) -> u32 {
        if self.seals_to(vtep) {
            esp::inner_mtu(vtep.mtu)
        } else {
            vtep.mtu
        }
    }
}

/// A network with an endpoint on this host.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkEntry {
    /// The largest inner packet, without its Ethernet header, in bytes.
    pub mtu: u32,
    /// The MAC of this host's router port on the network. If there is none, this is zero, as are
    /// the addresses below.
    pub router: Mac,
    /// 1 if the network is encrypted. Frames from other hosts are only accepted if they were
    /// encrypted.
    pub encrypted: u8,
    /// 1 while the network is being switched to encryption, and accepts frames of both kinds.
    pub mixed: u8,
    /// The network's IPv4 subnet.
    pub net4: [u8; 4],
    /// The netmask of `net4`.
    pub mask4: [u8; 4],
    /// The network's IPv6 subnet.
    pub net6: Ip16,
    /// The netmask of `net6`.
    pub mask6: Ip16,
}
pod!(NetworkEntry, 52);

impl NetworkEntry {
    /// A network that has no router port on this host.
    pub const fn closed(mtu: u32) -> NetworkEntry {
        NetworkEntry {
            mtu,
            router: [0; 6],
            encrypted: 0,
            mixed: 0,
            net4: [0; 4],
            mask4: [0; 4],
            net6: UNSPECIFIED,
            mask6: UNSPECIFIED,
        }
    }

    /// Whether the network is encrypted.
    #[inline(always)]
    pub const fn is_encrypted(&self) -> bool {
        self.encrypted != 0
    }
}

/// A MAC on a network. The key has twelve bytes instead of nine, because the kernel hashes whole
/// words faster.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FdbKey {
    vni: u32,
    mac: MacHalves,
    _zero: u16,
}
pod!(FdbKey, 12);

impl FdbKey {
    /// The key of `mac` on the network `vni` (host order).
    #[inline(always)]
    pub const fn new(vni: u32, mac: Mac) -> FdbKey {
        FdbKey::of(vni, MacHalves::of(&mac))
    }

    /// The same, for a MAC as read from a frame.
    #[inline(always)]
    pub const fn of(vni: u32, mac: MacHalves) -> FdbKey {
        FdbKey { vni, mac, _zero: 0 }
    }

    /// The whole key, as words.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 3] {
        let [a, b] = self.mac.words();
        [self.vni, a, b]
    }

    /// The VNI, in host order.
    pub const fn vni(&self) -> u32 {
        self.vni
    }

    /// The MAC.
    pub const fn mac(&self) -> Mac {
        self.mac.mac()
    }
}

/// Where a MAC is: behind a VTEP or behind a local port. A service's MAC is behind neither.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FdbEntry {
    vtep: Ip16,
    ifindex: u32,
    flags: u32,
    identity: u32,
}
pod!(FdbEntry, 28);

/// A MAC's flag: its endpoint belongs to a service. So a frame from it may be the reply to one that
/// was sent to the service's VIP. Where the host [redirects](PORT_REDIRECTS) connections, all
/// endpoints have this flag.
pub const FDB_BACKEND: u32 = 1;
/// A MAC's flag: it belongs to a service's VIP, and to no endpoint. Frames to it are readdressed to
/// a backend.
pub const FDB_SERVICE: u32 = 2;
/// A MAC's flag: a host's router port on the network. Frames from it may have any source address.
pub const FDB_ROUTER: u32 = 4;
/// A MAC's flag: the gateway's. For traffic that leaves the network, it is behind this host's
/// router port.
pub const FDB_GATEWAY: u32 = 8;
/// A MAC's flag: its network is encrypted.
pub const FDB_ENCRYPTED: u32 = 16;
/// A MAC's flag: an endpoint on this host to which policies apply. See [`crate::policy`].
pub const FDB_POLICED: u32 = 32;
/// A MAC's flag: its host is unreachable, and the entry only stays so that TCP connections survive
/// the outage.
pub const FDB_UNREACHABLE: u32 = 64;
/// A MAC's flag: see [`NetworkEntry::mixed`].
pub const FDB_MIXED: u32 = 128;

impl FdbEntry {
    /// A MAC behind the VTEP with this address.
    #[inline(always)]
    pub const fn remote(vtep: Ip16) -> FdbEntry {
        FdbEntry {
            vtep,
            ifindex: 0,
            flags: 0,
            identity: 0,
        }
    }

    /// The gateway's MAC. Traffic that leaves the network goes to the router port with this
    /// ifindex, and everything else to the agent.
    pub const fn gateway(router: u32) -> FdbEntry {
        FdbEntry::local(router).with(FDB_GATEWAY)
    }

    /// Whether it has [`FDB_GATEWAY`].
    #[inline(always)]
    pub const fn is_gateway(&self) -> bool {
        self.flags & FDB_GATEWAY != 0
    }

    /// A MAC behind the local port with this ifindex.
    #[inline(always)]
    pub const fn local(ifindex: u32) -> FdbEntry {
        FdbEntry {
            vtep: UNSPECIFIED,
            ifindex,
            flags: 0,
            identity: 0,
        }
    }

    /// The MAC of a service's VIP.
    pub const fn service() -> FdbEntry {
        FdbEntry::remote(UNSPECIFIED).with(FDB_SERVICE)
    }

    /// Adds these flags to the entry's flags.
    pub const fn with(self, flags: u32) -> FdbEntry {
        FdbEntry {
            flags: self.flags | flags,
            ..self
        }
    }

    /// Whether it has [`FDB_BACKEND`].
    #[inline(always)]
    pub const fn is_backend(&self) -> bool {
        self.flags & FDB_BACKEND != 0
    }

    /// Whether it has [`FDB_SERVICE`].
    #[inline(always)]
    pub const fn is_service(&self) -> bool {
        self.flags & FDB_SERVICE != 0
    }

    /// Whether it has [`FDB_ROUTER`].
    #[inline(always)]
    pub const fn is_router(&self) -> bool {
        self.flags & FDB_ROUTER != 0
    }

    /// Whether it has [`FDB_ENCRYPTED`].
    #[inline(always)]
    pub const fn is_encrypted(&self) -> bool {
        self.flags & FDB_ENCRYPTED != 0
    }

    /// Whether it has [`FDB_MIXED`].
    #[inline(always)]
    pub const fn is_mixed(&self) -> bool {
        self.flags & FDB_MIXED != 0
    }

    /// Whether it has [`FDB_POLICED`].
    #[inline(always)]
    pub const fn is_policed(&self) -> bool {
        self.flags & FDB_POLICED != 0
    }

    /// Whether it has [`FDB_UNREACHABLE`].
    #[inline(always)]
    pub const fn is_unreachable(&self) -> bool {
        self.flags & FDB_UNREACHABLE != 0
    }

    /// The number of the service that the endpoint or VIP belongs to, or 0 if there is none.
    #[inline(always)]
    pub const fn identity(&self) -> u32 {
        self.identity
    }

    /// Sets the number of the endpoint's service.
    pub const fn identified(self, identity: u32) -> FdbEntry {
        FdbEntry { identity, ..self }
    }

    /// Sets or clears [`FDB_ENCRYPTED`].
    pub const fn encrypted(self, encrypted: bool) -> FdbEntry {
        self.set(FDB_ENCRYPTED, encrypted)
    }

    /// Sets or clears [`FDB_MIXED`].
    pub const fn mixed(self, mixed: bool) -> FdbEntry {
        self.set(FDB_MIXED, mixed)
    }

    /// Sets or clears [`FDB_POLICED`].
    pub const fn policed(self, policed: bool) -> FdbEntry {
        self.set(FDB_POLICED, policed)
    }

    const fn set(self, flag: u32, on: bool) -> FdbEntry {
        let others = self.flags & !flag;
        FdbEntry {
            flags: if on { others | flag } else { others },
            ..self
        }
    }

    /// The ifindex of the local port, if the MAC is behind one.
    #[inline(always)]
    pub const fn port(&self) -> Option<u32> {
        if self.ifindex != 0 {
            Some(self.ifindex)
        } else {
            None
        }
    }

    /// The VTEP. [`UNSPECIFIED`] if the MAC is behind a local port, or belongs to a service.
    #[inline(always)]
    pub const fn vtep(&self) -> &Ip16 {
        &self.vtep
    }

    /// Whether the MAC is behind exactly this VTEP.
    #[inline(always)]
    pub const fn is_behind(&self, vtep: &Ip16) -> bool {
        // A service's MAC is behind no VTEP, even if a frame claims to come from the unspecified
        // address.
        self.ifindex | (self.flags & FDB_SERVICE) == 0 && ip_eq(&self.vtep, vtep)
    }
}

/// An IP address on a network.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NeighbourKey {
    vni: u32,
    ip: Ip16,
}
pod!(NeighbourKey, 20);

impl NeighbourKey {
    /// The key of `ip` on the network `vni` (host order).
    #[inline(always)]
    pub const fn new(vni: u32, ip: Ip16) -> NeighbourKey {
        NeighbourKey { vni, ip }
    }

    /// The VNI, in host order.
    pub const fn vni(&self) -> u32 {
        self.vni
    }

    /// The address.
    pub const fn ip(&self) -> Ip16 {
        self.ip
    }
}

/// The MAC of a neighbour.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighbourEntry {
    /// The MAC.
    pub mac: Mac,
    /// Zero.
    pub _zero: [u8; 2],
}
pod!(NeighbourEntry, 8);

/// A port, and a floating address that it may use besides its own addresses.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FloatingKey {
    ifindex: u32,
    /// The address's words, as they are in memory.
    ip: [u32; 4],
}
pod!(FloatingKey, 20);

impl FloatingKey {
    /// The key of `ip` at the port with this ifindex.
    pub const fn new(ifindex: u32, ip: &Ip16) -> FloatingKey {
        FloatingKey::of(ifindex, words(ip))
    }

    /// The same, from an address's [`words`].
    #[inline(always)]
    pub const fn of(ifindex: u32, ip: [u32; 4]) -> FloatingKey {
        FloatingKey { ifindex, ip }
    }
}

/// How to reach a VTEP. The agent keeps this up to date with the kernel's routes and neighbours.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VtepEntry {
    /// The outer source address: this host's VTEP address, or the other one's if that is a
    /// [path address](is_path_addr).
    pub src_ip: Ip16,
    /// The interface to send on, or 0 while the next hop isn't resolved.
    pub ifindex: u32,
    /// The largest inner packet, without its Ethernet header, that fits on the path if it isn't
    /// encrypted. In bytes.
    pub mtu: u32,
    /// Outer source MAC.
    pub src_mac: Mac,
    /// Outer destination MAC, which is the next hop's. Both are zero on a layer-3 interface.
    pub dst_mac: Mac,
}
pod!(VtepEntry, 36);
