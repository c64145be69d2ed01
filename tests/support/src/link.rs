//! Interfaces in a namespace.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::ns::Ns;

impl Ns {
    /// Creates a veth pair with one end here and the other in `peer_ns`. Both ends are down.
    ///
    /// # Errors
    /// Returns an error if a name is taken.
    pub fn add_veth(&self, name: &str, peer_ns: &Ns, peer_name: &str) -> Result<()> {
        self.add_veth_with_mtu(name, peer_ns, peer_name, 1500)
    }

    /// Same as [`Ns::add_veth`], with this MTU at both ends.
    ///
    /// # Errors
    /// Returns an error if a name is taken.
    pub fn add_veth_with_mtu(
        &self,
        name: &str,
        peer_ns: &Ns,
        peer_name: &str,
        mtu: u32,
    ) -> Result<()> {
        self.run(&format!(
            "ip link add {name} mtu {mtu} type veth peer name {peer_name} mtu {mtu} netns {}",
            peer_ns.name()
        ))
        .map(drop)
    }

    /// The MAC address of an interface.
    ///
    /// # Errors
    /// Returns an error if there is no such Ethernet interface.
    pub fn mac(&self, name: &str) -> Result<[u8; 6]> {
        let links: Value =
            serde_json::from_str(&self.run(&format!("ip -j link show dev {name}"))?)?;
        let address = links[0]["address"].as_str();
        parse_mac(address.with_context(|| format!("{name} has no address"))?)
    }
}

/// Parses a MAC address such as `02:42:0a:00:00:02`.
///
/// # Errors
/// Returns an error if `text` is anything else.
pub fn parse_mac(text: &str) -> Result<[u8; 6]> {
    let bytes = text
        .split(':')
        .map(|pair| u8::from_str_radix(pair, 16).ok());
    let mac = bytes.collect::<Option<Vec<u8>>>();
    mac.and_then(|bytes| bytes.try_into().ok())
        .with_context(|| format!("not a MAC address: {text}"))
}
