//! Header lengths, offsets and numbers of the protocols on the wire, and functions to read fields.

/// Ethernet header: destination 6, source 6, EtherType 2.
pub const ETH_LEN: usize = 14;
/// IPv4 header without options.
pub const IPV4_LEN: usize = 20;
/// IPv6 fixed header.
pub const IPV6_LEN: usize = 40;
/// UDP header.
pub const UDP_LEN: usize = 8;
/// VXLAN header (RFC 7348 section 5): flags 1, reserved 3, VNI 3, reserved 1.
pub const VXLAN_LEN: usize = 8;
/// Length of everything that encapsulation over IPv4 puts in front of an inner Ethernet frame.
pub const OUTER_V4_LEN: usize = ETH_LEN + IPV4_LEN + UDP_LEN + VXLAN_LEN;
/// By how much encapsulation over IPv4 reduces the uplink's MTU: the outer headers without the
/// outer Ethernet header, plus the inner Ethernet header.
pub const OVERHEAD_V4: u32 = (IPV4_LEN + UDP_LEN + VXLAN_LEN + ETH_LEN) as u32;
/// Length of everything that encapsulation over IPv6 puts in front of an inner Ethernet frame.
pub const OUTER_V6_LEN: usize = ETH_LEN + IPV6_LEN + UDP_LEN + VXLAN_LEN;
/// By how much encapsulation over IPv6 reduces the uplink's MTU.
pub const OVERHEAD_V6: u32 = (IPV6_LEN + UDP_LEN + VXLAN_LEN + ETH_LEN) as u32;

/// EtherType of IPv4.
pub const ETH_P_IP: u16 = 0x0800;
/// EtherType of ARP.
pub const ETH_P_ARP: u16 = 0x0806;
/// EtherType of IPv6.
pub const ETH_P_IPV6: u16 = 0x86dd;
/// EtherType of an 802.1Q tag.
pub const ETH_P_8021Q: u16 = 0x8100;
/// EtherType of an 802.1ad tag.
pub const ETH_P_8021AD: u16 = 0x88a8;
/// The bits of a VLAN tag that have its ID. A tag with ID 0 only gives a priority (IEEE 802.1Q).
pub const VLAN_ID_MASK: u16 = 0x0fff;

/// IP protocol number of ICMP.
pub const PROTO_ICMP: u8 = 1;
/// IP protocol number of TCP.
pub const PROTO_TCP: u8 = 6;
/// IP protocol number of UDP.
pub const PROTO_UDP: u8 = 17;
/// IP protocol number of SCTP.
pub const PROTO_SCTP: u8 = 132;
/// Next-header number of ICMPv6.
pub const PROTO_ICMPV6: u8 = 58;

/// The address family of the underlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Family {
    /// An IPv4 underlay.
    V4,
    /// An IPv6 underlay.
    V6,
}

/// The first half of path addresses: 100::/64, which no host has on an interface (RFC 6666).
pub const PATH_PREFIX: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];

/// Whether a VTEP's address only stands for a host that the agent reaches through a NAT. Frames for
/// it go to the crypt workers, and only decrypted ones are accepted from it, on any network.
#[inline(always)]
pub const fn is_path_addr(vtep: &Ip16) -> bool {
    // The rest of 100::/32 is unassigned, so one word decides.
    let [a, b, c, d, ..] = PATH_PREFIX;
    words(vtep)[0] == u32::from_ne_bytes([a, b, c, d])
}

impl Family {
    /// The family of a VTEP's address. A host's IPv6 address never starts with 32 zero bits:
    /// `::/32` only contains the unspecified address, the loopback address, and IPv4 addresses in
    /// IPv6 form (RFC 4291 section 2.5).
    #[inline(always)]
    pub const fn of(vtep: &Ip16) -> Family {
        if words(vtep)[0] == 0 {
            Family::V4
        } else {
            Family::V6
        }
    }

    /// Length of the outer headers, in bytes.
    #[inline(always)]
    pub const fn outer_len(self) -> usize {
        match self {
            Family::V4 => OUTER_V4_LEN,
            Family::V6 => OUTER_V6_LEN,
        }
    }

    /// By how much encapsulation reduces the uplink's MTU.
    pub const fn overhead(self) -> u32 {
        match self {
            Family::V4 => OVERHEAD_V4,
            Family::V6 => OVERHEAD_V6,
        }
    }
}

/// The VXLAN "I" flag: the VNI field is valid.
pub const VXLAN_FLAG_VNI: u8 = 0x08;
/// VXLAN's registered UDP port.
pub const VXLAN_PORT: u16 = 4789;

/// ARP for IPv4 over Ethernet (RFC 826): htype 2, ptype 2, hlen 1, plen 1, op 2, sender MAC 6,
/// sender IP 4, target MAC 6, target IP 4.
pub const ARP_LEN: usize = 28;
/// ARP operation: request.
pub const ARP_REQUEST: u16 = 1;
/// ARP operation: reply.
pub const ARP_REPLY: u16 = 2;

/// ICMPv6 type of a neighbour solicitation (RFC 4861 section 4.3): type 1, code 1, checksum 2,
/// reserved 4, target 16, options.
pub const ICMPV6_NS: u8 = 135;
/// ICMPv6 type of a neighbour advertisement (RFC 4861 section 4.4): type 1, code 1, checksum 2,
/// flags 4, target 16, options.
pub const ICMPV6_NA: u8 = 136;
/// A solicitation or advertisement with one link-layer address option: 24 + 8 bytes.
pub const ND_LEN: usize = 32;

/// An IPv6 address, or an IPv4 one in its IPv4-mapped form (RFC 4291 section 2.5.5.2).
pub type Ip16 = [u8; 16];
/// An Ethernet address in wire order.
pub type Mac = [u8; 6];

/// The unspecified address, `::`.
pub const UNSPECIFIED: Ip16 = [0; 16];

/// [`UNSPECIFIED`], as words whose value the compiler doesn't know. If it knew that they are zero,
/// it would call a function to write them, and the stack has no room for that function's frame.
#[inline(always)]
pub(crate) fn zero_ip() -> Ip16 {
    let [a, b, c, d] = core::hint::black_box(0_u32).to_ne_bytes();
    [a, b, c, d, a, b, c, d, a, b, c, d, a, b, c, d]
}

/// The IPv4-mapped form of `ip`. It is computed as one number, because BPF would fill an array's
/// zeros in a loop.
#[inline(always)]
pub const fn map_v4(ip: [u8; 4]) -> Ip16 {
    (0xffff_0000_0000 | u32::from_be_bytes(ip) as u128).to_be_bytes()
}

/// An address in the form that the maps use.
pub const fn ip16(ip: core::net::IpAddr) -> Ip16 {
    match ip {
        core::net::IpAddr::V4(ip) => map_v4(ip.octets()),
        core::net::IpAddr::V6(ip) => ip.octets(),
    }
}

/// The last four bytes: the IPv4 address of an IPv4-mapped one.
#[inline(always)]
pub const fn unmap_v4(ip: &Ip16) -> [u8; 4] {
    [ip[12], ip[13], ip[14], ip[15]]
}

/// Reads a 16-bit big-endian number.
#[inline(always)]
pub const fn be16(hi: u8, lo: u8) -> u16 {
    u16::from_be_bytes([hi, lo])
}

/// Whether this is a group address: multicast or broadcast.
#[inline(always)]
pub const fn is_group(mac: &Mac) -> bool {
    mac[0] & 1 != 0
}

/// The four bytes at `at`, which must exist, as a word in memory order. The compiler reads them at
/// once if it knows that they are aligned. If they are assembled from single bytes, as in
/// `[a[0], a[1], …]`, it often doesn't.
#[inline(always)]
pub const fn word<const N: usize>(bytes: &[u8; N], at: usize) -> u32 {
    match bytes.split_at(at).1.first_chunk() {
        Some(word) => u32::from_ne_bytes(*word),
        None => 0,
    }
}

/// The same for two bytes: see [`word`].
#[inline(always)]
pub const fn half<const N: usize>(bytes: &[u8; N], at: usize) -> u16 {
    match bytes.split_at(at).1.first_chunk() {
        Some(half) => u16::from_ne_bytes(*half),
        None => 0,
    }
}

/// Writes a [`word`].
#[inline(always)]
pub const fn put_word<const N: usize>(bytes: &mut [u8; N], at: usize, word: u32) {
    if let Some(place) = bytes.split_at_mut(at).1.first_chunk_mut() {
        *place = word.to_ne_bytes();
    }
}

/// Writes a [`half`].
#[inline(always)]
pub const fn put_half<const N: usize>(bytes: &mut [u8; N], at: usize, half: u16) {
    if let Some(place) = bytes.split_at_mut(at).1.first_chunk_mut() {
        *place = half.to_ne_bytes();
    }
}

/// Copies an address in words. For an assignment from memory to memory, the compiler calls a
/// function that copies single bytes, and whose frame takes room on the BPF stack.
#[inline(always)]
pub const fn copy_ip(to: &mut Ip16, from: &Ip16) {
    put_word(to, 0, word(from, 0));
    put_word(to, 4, word(from, 4));
    put_word(to, 8, word(from, 8));
    put_word(to, 12, word(from, 12));
}

/// Copies a MAC: see [`copy_ip`].
#[inline(always)]
pub const fn copy_mac(to: &mut Mac, from: &Mac) {
    put_half(to, 0, half(from, 0));
    put_half(to, 2, half(from, 2));
    put_half(to, 4, half(from, 4));
}

/// A [`Mac`] as three pairs of bytes. Programs compare and look up MACs in this form, because they
/// would move the bytes of a [`Mac`] one by one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct MacHalves([u16; 3]);

impl MacHalves {
    /// Converts a MAC.
    #[inline(always)]
    pub const fn of(mac: &Mac) -> MacHalves {
        MacHalves::at(mac, 0)
    }

    /// Reads the MAC at `at`.
    #[inline(always)]
    pub const fn at<const N: usize>(bytes: &[u8; N], at: usize) -> MacHalves {
        MacHalves([half(bytes, at), half(bytes, at + 2), half(bytes, at + 4)])
    }

    /// The MAC, in wire order.
    #[inline(always)]
    pub const fn mac(&self) -> Mac {
        let [x, y, z] = self.0;
        let ([a, b], [c, d], [e, f]) = (x.to_ne_bytes(), y.to_ne_bytes(), z.to_ne_bytes());
        [a, b, c, d, e, f]
    }

    /// The MAC as two words.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 2] {
        let [x, y, z] = self.0;
        [x as u32 | (y as u32) << 16, z as u32]
    }

    /// Whether this is a group address: multicast or broadcast.
    #[inline(always)]
    pub const fn is_group(&self) -> bool {
        u16::from_be(self.0[0]) & 0x100 != 0
    }

    /// Whether both are the same MAC. Written out for the same reason as [`mac_eq`].
    #[inline(always)]
    pub const fn is(&self, mac: &Mac) -> bool {
        let other = MacHalves::of(mac).0;
        self.0[0] == other[0] && self.0[1] == other[1] && self.0[2] == other[2]
    }
}

/// Whether both addresses are the same. Written out so that it takes a few instructions in BPF,
/// where `==` on arrays becomes a function call.
#[inline(always)]
pub const fn mac_eq(a: &Mac, b: &Mac) -> bool {
    MacHalves::of(a).is(b)
}

/// Whether both addresses are the same: see [`mac_eq`].
#[inline(always)]
pub const fn ip_eq(a: &Ip16, b: &Ip16) -> bool {
    let (x, y) = (words(a), words(b));
    x[0] == y[0] && x[1] == y[1] && x[2] == y[2] && x[3] == y[3]
}

/// An address as four words in memory order.
#[inline(always)]
pub const fn words(ip: &Ip16) -> [u32; 4] {
    [word(ip, 0), word(ip, 4), word(ip, 8), word(ip, 12)]
}
