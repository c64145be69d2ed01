//! The source prefixes of containers that are routers.
//!
//! A port may send from an address that one of its own prefixes covers, unless a
//! [reserved](RESERVED) one does, too.

use crate::layout::pod;
use crate::wire::{Ip16, words};

/// The owner of the prefixes that no port's prefix stands for, such as the cluster's networks.
pub const RESERVED: u32 = 0;

/// A key of the LPM trie [`names::PREFIXES`](crate::layout::names::PREFIXES).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PrefixKey {
    /// How many of the following bits count.
    bits: u32,
    /// The owner, followed by a bit for the family, so that `::/0` covers no IPv4-mapped address.
    owner: u32,
    ip: [u32; 4],
}
pod!(PrefixKey, 24);

impl PrefixKey {
    /// The first `len` bits of `ip` in its 16-byte form. `owner` is a port's ifindex, or
    /// [`RESERVED`].
    pub const fn new(owner: u32, ip: &Ip16, len: u8) -> PrefixKey {
        PrefixKey {
            bits: u32::BITS + len as u32,
            ..PrefixKey::address(owner, words(ip))
        }
    }

    /// The key to look up for an address with these [`words`].
    #[inline(always)]
    pub const fn address(owner: u32, ip: [u32; 4]) -> PrefixKey {
        let is_v4 = ip[0] | ip[1] == 0 && ip[2] == 0xffff_u32.to_be();
        PrefixKey {
            bits: u32::BITS + u128::BITS,
            owner: owner << 1 | is_v4 as u32,
            ip,
        }
    }

    /// Whether its owner is [`RESERVED`].
    pub const fn is_reserved(&self) -> bool {
        self.owner >> 1 == RESERVED
    }

    fn covers(&self, address: &PrefixKey) -> bool {
        let number = |key: &PrefixKey| {
            let append = |all: u128, word: &u32| all << 32 | u128::from(u32::from_be(*word));
            key.ip.iter().fold(0, append)
        };
        let common = (number(self) ^ number(address)).leading_zeros();
        self.owner == address.owner && u32::BITS + common >= self.bits
    }
}

/// Whether a port may send from `ip`, as the programs decide it with these keys in their map.
pub fn admits<'k>(keys: impl Iterator<Item = &'k PrefixKey> + Clone, port: u32, ip: &Ip16) -> bool {
    let has = |owner| {
        let address = PrefixKey::address(owner, words(ip));
        keys.clone().any(|key| key.covers(&address))
    };
    has(port) && !has(RESERVED)
}
