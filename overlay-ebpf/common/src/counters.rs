//! Drop reasons and event counters: flat enums that index per-CPU arrays.

/// Declares an enum whose discriminants index a counter array, with a name for each.
macro_rules! counters {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident => $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u32)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// All of them, in the order of their indices.
            pub const ALL: &'static [$name] = &[$($name::$variant,)*];

            /// The number of them, and so the size of the array that they index.
            pub const COUNT: usize = Self::ALL.len();

            /// The name that `status` prints.
            pub const fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }
        }
    };
}

counters! {
    /// Why a frame was dropped.
    DropReason {
        /// The frame ends inside a header that it must have.
        Truncated => "truncated",
        /// A container sent with a source MAC that is not its own.
        SpoofedMac => "spoofed-mac",
        /// A container sent from an IP address that is not its own.
        SpoofedIp => "spoofed-ip",
        /// A container announced, by ARP or neighbour advertisement, an address not its own.
        SpoofedNeighbour => "spoofed-neighbour",
        /// The inner frame has an 802.1Q or 802.1ad tag (RFC 7348 section 6.1).
        InnerVlan => "inner-vlan",
        /// The inner IP header contradicts itself, or its extension headers hide what follows
        /// them.
        InnerHeader => "inner-header",
        /// The inner source MAC is a group address or zero.
        InnerSource => "inner-source",
        /// The destination is behind the port that the frame came from.
        Hairpin => "hairpin",
        /// The frame came in on a port that the agent has not set up.
        UnknownPort => "unknown-port",
        /// The outer lengths contradict each other or the frame.
        OuterLength => "outer-length",
        /// The outer IPv4 header checksum is wrong.
        OuterChecksum => "outer-checksum",
        /// The VXLAN header has no valid VNI.
        VxlanFlags => "vxlan-flags",
        /// The outer source address isn't a VTEP of the cluster.
        UnknownVtep => "unknown-vtep",
        /// A frame on VNI 0 that is neither an echo request that can be answered, nor an answer.
        MalformedEcho => "malformed-echo",
        /// This host has no endpoint in a network with that VNI.
        UnknownVni => "unknown-vni",
        /// The inner source MAC belongs to another VTEP, or to a local port.
        WrongVtep => "wrong-vtep",
        /// The inner source MAC belongs to no endpoint of the network.
        UnknownSource => "unknown-source",
        /// The inner destination MAC belongs to no endpoint of the network.
        UnknownDestination => "unknown-destination",
        /// A frame from one VTEP to an endpoint behind another one.
        NotLocal => "not-local",
        /// Congestion was experienced outside, but the inner packet doesn't support ECN (RFC
        /// 6040).
        EcnIllegal => "ecn-illegal",
        /// The next hop to the VTEP isn't known (yet).
        Unresolved => "unresolved-next-hop",
        /// The frame is larger than the punt link carries.
        PuntTooBig => "punt-too-big",
        /// A kernel helper refused to change or redirect the frame.
        Helper => "helper-failed",
        /// A frame on the punt link or the crypt link that neither the agent nor our programs have
        /// sent.
        NotPunted => "not-punted",
        /// A frame for the agent while no agent runs.
        NoAgent => "no-agent",
        /// The agent had no free frame to send with.
        PuntQueueFull => "punt-queue-full",
        /// An unencrypted frame for an encrypted network.
        ClearForEncrypted => "clear-for-encrypted",
        /// An encrypted frame for a network that isn't encrypted.
        SealedForClear => "sealed-for-clear",
        /// A frame to be encrypted for a VTEP with which no key has been negotiated (yet).
        NoKey => "no-key",
        /// An ESP packet with an SPI that this host has not given to its sender.
        UnknownSpi => "unknown-spi",
        /// An ESP packet that wasn't encrypted with its SPI's key, or was changed on the way.
        BadIcv => "bad-icv",
        /// An ESP packet that has come before, or so late that this is unknown.
        Replay => "replay",
        /// An ESP packet that is truncated, or doesn't contain VXLAN for this host.
        MalformedEsp => "malformed-esp",
        /// Multicast to a group that nobody else has joined.
        NoMember => "no-member",
        /// Broadcast or multicast on a network that carries none.
        MulticastOff => "multicast-off",
        /// More broadcast or multicast than one container may send.
        FloodLimit => "flood-limit",
        /// An IGMP or MLD message that is malformed, not a container's to send, or not its own.
        BadMembership => "bad-membership",
        /// A container joined more groups than there is room for.
        TooManyGroups => "too-many-groups",
        /// The policies of its sender or of its destination don't admit the frame.
        Policy => "policy",
        /// A container sent or was sent more than its rate allows.
        RateLimit => "rate-limit",
        /// A new connection, while the conntrack table is full of established ones.
        ConntrackFull => "conntrack-full",
        /// A new connection of a container that has its quota of established ones.
        ConntrackQuota => "conntrack-quota",
        /// A packet that the host has forwarded into a network without our nftables table admitting
        /// it, or one from a network to the host's loopback addresses.
        NotAdmitted => "not-admitted",
        /// A tunnel packet on an interface by which this host doesn't reach its sender.
        WrongInterface => "wrong-interface",
        /// A frame for a crypt worker that doesn't keep up: its flow's backlog is too long, or the
        /// worker's queue is full.
        CryptOverload => "crypt-overload",
        /// An echo message from an address that isn't a VTEP of the cluster. Hosts learn of a new
        /// one at different times, so this is normal at a join, and `status` doesn't list it as a
        /// drop.
        UnknownProbe => "unknown-probe",
        /// Policies in audit mode would have dropped the frame. It has passed, so `status` doesn't list
        /// it as a drop.
        PolicyAudit => "policy-audit",
        /// The programs have reached a state that their own logic rules out: a bug in them, in the
        /// compiler or in the kernel's verifier.
        Internal => "internal-error",
        /// A task has refused a SYN that another one has accepted or may yet accept, or a SYN has crossed its answer or is held.
        LateAnswer => "late-answer",
    }
}

counters! {
    /// What the data path has done.
    Stat {
        /// Frames taken from ports.
        PortFrames => "port-frames",
        /// Frames encapsulated and sent to a VTEP by the fast path.
        Encapsulated => "encapsulated",
        /// VXLAN frames taken from the uplink.
        UplinkFrames => "uplink-frames",
        /// Frames decapsulated and given to a port by the fast path.
        Decapsulated => "decapsulated",
        /// Frames given from one local port to another.
        Switched => "switched",
        /// ARP requests answered by the fast path.
        ArpReplies => "arp-replies",
        /// Neighbour solicitations answered by the fast path.
        NdReplies => "nd-replies",
        /// Frames handed to the agent.
        Punted => "punted",
        /// Frames the agent sent to ports.
        AgentToPort => "agent-to-port",
        /// Frames the agent sent to VTEPs.
        AgentToVtep => "agent-to-vtep",
        /// Echo requests of other VTEPs answered by the fast path.
        EchoReplies => "echo-replies",
        /// Frames to a VIP that were given to one of its service's backends.
        Balanced => "balanced",
        /// Frames given to the host itself: on their way out of a network, or for the host.
        Routed => "routed",
        /// Frames of encrypted networks given to the crypt workers to be encrypted, on their way
        /// to a VTEP.
        ToSeal => "to-seal",
        /// ESP packets given to the crypt workers to be decrypted.
        ToOpen => "to-open",
        /// Frames that the crypt workers have decrypted.
        Opened => "opened",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indices_are_dense() {
        for (index, reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(*reason as usize, index);
        }
        for (index, stat) in Stat::ALL.iter().enumerate() {
            assert_eq!(*stat as usize, index);
        }
    }
}
