//! The host's own addresses.

use std::net::IpAddr;

use rtnetlink::packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};

use crate::dump::dump;
use crate::{Error, Netlink, Result};

/// Flags of IPv6 addresses that must not be advertised.
const UNUSABLE: AddressHeaderFlags = AddressHeaderFlags::Tentative
    .union(AddressHeaderFlags::DadFailed)
    .union(AddressHeaderFlags::Deprecated);
/// `IFA_F_TEMPORARY`, which has another meaning for IPv4.
const TEMPORARY: AddressHeaderFlags = AddressHeaderFlags::Secondary;

/// An address of global scope. Private and unique local addresses have that scope too.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Address {
    pub ip: IpAddr,
    /// The interface that has it.
    pub ifindex: u32,
    /// Neither tentative nor a duplicate nor deprecated (RFC 4862).
    pub usable: bool,
    pub lifetime: Lifetime,
}

/// How long an address can be expected to stay, the longest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lifetime {
    /// Configured by hand. All IPv4 addresses count as that, so that the primary one comes first.
    Static,
    /// From SLAAC or DHCPv6.
    Dynamic,
    /// A privacy address (RFC 8981), which is replaced daily and at each boot.
    Temporary,
}

impl Netlink {
    /// The addresses of global scope, in the kernel's order: primary ones first.
    pub(crate) async fn global_addresses(&self) -> Result<Vec<Address>> {
        let messages = self.address_messages().await?;
        Ok(messages.iter().filter_map(global).collect())
    }

    /// All addresses of all interfaces.
    pub(crate) async fn address_messages(&self) -> Result<Vec<AddressMessage>> {
        let messages = dump(|| self.handle.address().dump().execute()).await;
        messages.map_err(|e| Error::netlink("list the addresses", e))
    }
}

fn global(message: &AddressMessage) -> Option<Address> {
    let (ip, flags) = (address(message)?, message.header.flags);
    let lifetime = if ip.is_ipv6() && flags.contains(TEMPORARY) {
        Lifetime::Temporary
    } else if ip.is_ipv6() && !flags.contains(AddressHeaderFlags::Permanent) {
        Lifetime::Dynamic
    } else {
        Lifetime::Static
    };
    (message.header.scope == AddressScope::Universe).then_some(Address {
        ip,
        ifindex: message.header.index,
        usable: !flags.intersects(UNUSABLE),
        lifetime,
    })
}

/// The interface's own address. On a point-to-point link, `Address` is the peer's and `Local` is ours.
pub(crate) fn address(message: &AddressMessage) -> Option<IpAddr> {
    let local = find_attribute!(message.attributes, AddressAttribute::Local(ip) => *ip);
    local.or_else(|| find_attribute!(message.attributes, AddressAttribute::Address(ip) => *ip))
}
