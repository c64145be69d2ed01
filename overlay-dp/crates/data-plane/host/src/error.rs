//! Errors, each with a one-line message that says what to do next.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use overlay_common::wire::Family;
use overlay_core::shell;

/// A result with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error from this crate. A failed call undoes what it had created.
///
/// The message includes the kernel's error, so [`std::error::Error::source`] is always `None`: a
/// report of the whole chain would repeat it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A namespace name without a file in `/run/netns`.
    #[error(
        "no network namespace '{0}': make it with 'ip netns add {word}', or give --pid or a path",
        word = shell::quote(.0)
    )]
    NoNamespace(String),
    /// A process that does not exist, or has ended.
    #[error("no process {0}: give the PID of a process that runs in the container")]
    NoProcess(u32),
    /// Nothing exists at this path.
    #[error(
        "no network namespace at {}: give a path like /run/netns/NAME or /proc/PID/ns/net", .0.display()
    )]
    NoNamespacePath(PathBuf),
    /// The file is not a network namespace.
    #[error(
        "{} is not a network namespace: give a path like /run/netns/NAME or /proc/PID/ns/net", .0.display()
    )]
    NotANamespace(PathBuf),
    /// The name's file exists, but this mount namespace lacks the mount on it.
    #[error(
        "the agent can't see the network namespace '{0}', because it is mounted elsewhere or no longer: give --pid instead"
    )]
    NamespaceNotMounted(String),
    /// The namespace existed when it was opened, but no longer does.
    #[error("the network namespace of {0} is gone: remove the container and add it again")]
    NamespaceGone(String),
    /// The host's own namespace was given as the container's.
    #[error("{0} is in the host's own network namespace: give the container one of its own")]
    HostNamespace(String),
    /// Opening or entering the namespace failed.
    #[error("cannot enter the network namespace of {name}: {cause}; run as root")]
    Enter {
        /// The namespace, as the user referred to it.
        name: String,
        /// The kernel's error.
        cause: io::Error,
    },

    /// Not a valid interface name.
    #[error("'{0}' can't name an interface: use 1 to 15 characters without space, '/', ':' or '%'")]
    InterfaceName(String),
    /// The host already has an interface with this name.
    #[error(
        "the host already has an interface '{0}': delete it with 'ip link del {word}'",
        word = shell::quote(.0)
    )]
    TakenOnHost(String),
    /// An interface with this name exists, but without this agent's mark.
    #[error(
        "interface '{name}' is {}: rename or delete that one if nobody needs it; it was left as it is",
        whose(.alias.as_deref())
    )]
    NotOurs {
        /// The interface.
        name: String,
        /// Its alias, if it has one.
        alias: Option<String>,
    },
    /// The container already has an interface with this name.
    #[error(
        "the container already has an interface '{0}': choose another with --ifname, or remove that one"
    )]
    TakenInContainer(String),
    /// No such interface.
    #[error("no interface '{name}': {}", there_are(.known))]
    NoInterface {
        /// The requested name.
        name: String,
        /// Interfaces that the user may have meant.
        known: Vec<String>,
    },
    /// No route determines the uplink. Holds the interfaces to choose from.
    #[error(
        "no default route tells which interface reaches the other hosts: name it with --iface; {}",
        there_are(.0)
    )]
    NoDefaultUplink(Vec<String>),
    /// Equally good routes lead over these interfaces.
    #[error(
        "{} have equally good routes: name the one that reaches the other hosts with --iface",
        .0.join(" and ")
    )]
    SeveralUplinks(Vec<String>),
    /// The interface is administratively down.
    #[error(
        "interface {0} is down: bring it up with 'ip link set {word} up'",
        word = shell::quote(.0)
    )]
    Down(String),
    /// The interface has no address, and no carrier over which to get one.
    #[error("interface {0} has neither an address nor a carrier: check its cable or its other end")]
    NoCarrier(String),
    /// The interface has no usable address.
    #[error(
        "interface {0} has no address to be reached at: add one with 'ip address add ADDRESS/LEN dev {word}'",
        word = shell::quote(.0)
    )]
    NoAddress(String),
    /// The interface has only addresses of the other family.
    #[error(
        "interface {name} has no {} address, which this cluster's hosts use: add one, or choose \
         another address with --advertise-addr",
        if *.family == Family::V4 { "IPv4" } else { "stable IPv6" }
    )]
    NoAddressOfFamily {
        /// The interface.
        name: String,
        /// The cluster's family.
        family: Family,
    },
    /// The VPN interface that had this host's address is gone, or no longer has it.
    #[error(
        "this host's address was on the VPN {0}, and is not used outside of it: start the VPN, or \
         choose another uplink with --iface"
    )]
    VpnGone(String),
    /// The public address to advertise was on an interface, and no longer is.
    #[error(
        "{0} was an address of this host, and no longer is: add it again, or if a NAT has it now, \
         start once without --advertise-addr"
    )]
    AddressGone(IpAddr),
    /// The address is on `lo`, and no other interface works.
    #[error("this host's address is on {0}, and no interface leads to other hosts: bring one up")]
    NoWayOut(String),
    /// The address to advertise is link-local.
    #[error("{0} is valid on its own link only: advertise a global or unique local address")]
    LinkLocal(IpAddr),
    /// The IPv6 address is tentative, deprecated or a duplicate (RFC 4862).
    #[error(
        "{address} on interface {name} can't be used: it is tentative, deprecated or a duplicate \
         (see 'ip -6 address show dev {}')", shell::quote(.name)
    )]
    UnusableAddress {
        /// The advertised address.
        address: IpAddr,
        /// The uplink.
        name: String,
    },
    /// The advertised address belongs to some other interface, or to none.
    #[error("{address} is not an address of interface {name}: {name} has {}", list(.has))]
    NotAddressOf {
        /// The advertised address.
        address: IpAddr,
        /// The uplink.
        name: String,
        /// Its addresses.
        has: Vec<String>,
    },
    /// The interface has [`Framing::Other`](crate::Framing::Other).
    #[error("interface {0} is neither Ethernet nor plain IP: choose another one")]
    LinkType(String),
    /// The uplink's MTU is too small for QUIC between the hosts.
    #[error(
        "the MTU of {name} is {mtu}, and QUIC between the hosts needs {}: \
         raise it with 'ip link set {} mtu 1500'",
        crate::uplink::MIN_UPLINK_MTU,
        shell::quote(.name)
    )]
    MtuTooSmall {
        /// The uplink.
        name: String,
        /// Its MTU in bytes.
        mtu: u32,
    },
    /// The container's interface has no IPv6: its MTU is too small, or the kernel was booted
    /// without IPv6.
    #[error(
        "interface {name} can't have IPv6 address {address} with an MTU of {mtu}: \
         IPv6 needs an MTU of 1280 and a kernel that has it enabled"
    )]
    NoIpv6 {
        /// The container's interface.
        name: String,
        /// The address asked for.
        address: IpAddr,
        /// The MTU of the container's interface, in bytes.
        mtu: u32,
    },
    /// The gateway is in none of the container's subnets.
    #[error("gateway {0} is not in a subnet of the container's addresses: give one that is")]
    GatewayOffLink(IpAddr),

    /// No route leads to this address.
    #[error("no route to {0}: add one with 'ip route add {0} via GATEWAY', or check the uplink")]
    NoRoute(IpAddr),
    /// The route to a VTEP leads over an interface with [`Framing::Other`](crate::Framing::Other).
    #[error(
        "the route to {vtep} leads over {interface}, which can't carry tunnels: add one over the uplink, as in \
         'ip route add {vtep} via GATEWAY'"
    )]
    NoTunnels {
        /// The VTEP.
        vtep: IpAddr,
        /// The interface.
        interface: String,
    },
    /// This host's VTEP address is on a VPN, but the route to another VTEP is not.
    #[error(
        "the route to {vtep} leads over {interface}, outside the VPN {vpn} that has this host's address: \
         add one with 'ip route add {vtep} dev {}'", shell::quote(.vpn)
    )]
    OutsideVpn {
        /// The VTEP.
        vtep: IpAddr,
        /// The route's interface.
        interface: String,
        /// The uplink.
        vpn: String,
    },
    /// The address is one of this host's own.
    #[error("{0} is an address of this host: a VTEP must be another host's")]
    LocalDestination(IpAddr),
    /// The address is not, or no longer, one of this host's.
    #[error("{0} is not an address of this host: advertise one that is")]
    NotOurAddress(IpAddr),

    /// The driver refuses or ignores an offload setting.
    #[error("interface {name} can't turn {what} {}: its driver does not allow it", on_off(*.on))]
    Offload {
        /// The interface.
        name: String,
        /// The offload's name in `ethtool -k`.
        what: &'static str,
        /// The requested state.
        on: bool,
    },

    /// Missing capabilities.
    #[error("missing {}: run as root, or give the program these capabilities", list(.0))]
    Privileges(Vec<String>),
    /// The process is in a user namespace.
    #[error(
        "this is an unprivileged container, which can't load eBPF programs: use a privileged one, a virtual machine, or the host"
    )]
    Unprivileged,
    /// There is no BPF file system at `path`, and mounting one failed.
    #[error(
        "cannot mount a BPF file system at {}: {cause}; run as root, or \
         'mount -t bpf bpf {}' beforehand", .path.display(), shell::quote(.path.display())
    )]
    Bpffs {
        /// The mount point.
        path: PathBuf,
        /// The kernel's error.
        cause: io::Error,
    },
    /// The BPF file system is mounted read-only.
    #[error(
        "the BPF file system is read-only: run 'mount -o remount,rw /sys/fs/bpf', or mount it \
         writable in the agent's container"
    )]
    BpffsReadOnly,

    /// Any other error from the kernel.
    #[error("cannot {doing}: {cause}{}", advice(.cause))]
    Kernel {
        /// The failed action, such as "set the MTU of eth0".
        doing: String,
        /// The kernel's error.
        cause: io::Error,
    },
}

impl Error {
    pub(crate) fn kernel(doing: impl Into<String>, cause: impl Into<io::Error>) -> Error {
        Error::Kernel {
            doing: doing.into(),
            cause: cause.into(),
        }
    }

    pub(crate) fn netlink(doing: impl Into<String>, cause: rtnetlink::Error) -> Error {
        Error::kernel(doing, io_error(cause))
    }

    /// An [`Error::NoInterface`] that suggests no other interfaces.
    pub(crate) fn no_interface(name: &str) -> Error {
        Error::NoInterface {
            name: name.to_owned(),
            known: Vec::new(),
        }
    }

    /// Whether the error may pass by itself: at boot, interfaces, their addresses and routes come late.
    pub fn may_pass(&self) -> bool {
        matches!(
            self,
            Error::NoInterface { .. }
                | Error::NoDefaultUplink(_)
                | Error::Down(_)
                | Error::NoCarrier(_)
                | Error::NoAddress(_)
                | Error::NoAddressOfFamily { .. }
                | Error::VpnGone(_)
                | Error::AddressGone(_)
                | Error::NoWayOut(_)
                | Error::UnusableAddress { .. }
                | Error::NotAddressOf { .. }
                | Error::NotOurAddress(_)
        )
    }

    /// The kernel's errno, if the error came from the kernel.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Error::Kernel { cause, .. }
            | Error::Bpffs { cause, .. }
            | Error::Enter { cause, .. } => cause.raw_os_error(),
            _ => None,
        }
    }
}

/// The kernel's errno; `None` if the error is the library's own.
pub(crate) fn errno(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(-message.code),
        _ => None,
    }
}

/// Turns the errnos in `expected` into `None`. `doing` names the request in any other error.
pub(crate) fn unless_errnos<T>(
    done: std::result::Result<T, rtnetlink::Error>,
    expected: &[i32],
    doing: impl Into<String>,
) -> Result<Option<T>> {
    match done {
        Err(error) if errno(&error).is_some_and(|code| expected.contains(&code)) => Ok(None),
        done => done.map(Some).map_err(|error| Error::netlink(doing, error)),
    }
}

/// Treats the errnos in `harmless` as success.
pub(crate) fn ignore_errnos(
    done: std::result::Result<(), rtnetlink::Error>,
    harmless: &[i32],
    doing: impl Into<String>,
) -> Result<()> {
    unless_errnos(done, harmless, doing).map(drop)
}

fn io_error(error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other.to_string()),
    }
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "; run as root",
        io::ErrorKind::ReadOnlyFilesystem => "; mount /proc/sys writable",
        _ => "",
    }
}

fn there_are(names: &[String]) -> String {
    match names {
        [] => "there is none; add one first".to_owned(),
        [one] => format!("there is {one}"),
        many => format!("there are {}", list(many)),
    }
}

fn whose(alias: Option<&str>) -> String {
    match alias {
        Some(alias) => format!("'{alias}', another agent's or a user's"),
        None => "not one that this agent made".to_owned(),
    }
}

fn list(items: &[String]) -> String {
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(", ")
    }
}

fn on_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_one_line_and_say_what_to_do() {
        let none = Error::NoInterface {
            name: "eth9".into(),
            known: vec!["eth0".into(), "eth1".into()],
        };
        assert_eq!(
            none.to_string(),
            "no interface 'eth9': there are eth0, eth1"
        );
        let small = Error::MtuTooSmall {
            name: "eth0".into(),
            mtu: 500,
        };
        assert_eq!(
            small.to_string(),
            "the MTU of eth0 is 500, and QUIC between the hosts needs 1280: \
             raise it with 'ip link set eth0 mtu 1500'"
        );
        let denied = Error::kernel("add x", io::Error::from_raw_os_error(libc::EPERM));
        assert!(denied.to_string().ends_with("; run as root"), "{denied}");
        assert_eq!(denied.errno(), Some(libc::EPERM));
    }

    #[test]
    fn the_cause_is_told_once() {
        use std::error::Error as _;
        let cause = || io::Error::from_raw_os_error(libc::EINVAL);
        for error in [
            Error::kernel("add x", cause()),
            Error::Enter {
                name: "c".into(),
                cause: cause(),
            },
            Error::Bpffs {
                path: "/x".into(),
                cause: cause(),
            },
        ] {
            assert!(error.to_string().contains("Invalid argument"), "{error}");
            assert!(error.source().is_none(), "{error}");
        }
    }
}
