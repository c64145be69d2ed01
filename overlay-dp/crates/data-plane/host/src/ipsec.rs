//! The host's own IPsec policies (ip-xfrm(8)), which say what may only leave and arrive encrypted.

use std::io;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use libc::NETLINK_XFRM;
use overlay_common::wire::PROTO_UDP;
use rtnetlink::packet_core::NLM_F_DUMP;
use rtnetlink::sys::{AsyncSocket as _, SocketAddr, TokioSocket};

use crate::host::wait_for_change;
use crate::raw_netlink::{self, bytes, exchange};
use crate::{Error, Result};

/// These are from linux/xfrm.h.
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRMGRP_POLICY: u32 = 8;
const XFRM_POLICY_IN: u8 = 0;
const XFRM_POLICY_OUT: u8 = 1;
const XFRM_POLICY_BLOCK: u8 = 1;
const XFRMA_TMPL: u16 = 5;
const XFRMA_MARK: u16 = 21;
const XFRMA_IF_ID: u16 = 31;
/// Length of a `struct xfrm_userpolicy_info`. Attributes follow it.
const INFO_LEN: usize = 168;

/// The policies that may apply to a UDP port's tunnel packets.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Policies(Vec<Policy>);

impl Policies {
    /// Reads the policies for packets to `port`, in both directions.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses to list them.
    pub fn read(port: u16) -> Result<Policies> {
        let all = match policies() {
            Err(error) if has_no_ipsec(&error) => Vec::new(),
            policies => policies.map_err(|e| Error::kernel("list the IPsec policies", e))?,
        };
        Ok(Policies::for_port(all, port))
    }

    fn for_port(mut all: Vec<Policy>, port: u16) -> Policies {
        all.retain(|policy| (policy.port.0 ^ port) & policy.port.1 == 0);
        Policies(all)
    }

    /// Whether packets between the two addresses may need IPsec, or be blocked, in either direction.
    /// In doubt they may: the kernel has the last word.
    pub fn may_cover(&self, local: IpAddr, remote: IpAddr) -> bool {
        [XFRM_POLICY_IN, XFRM_POLICY_OUT].iter().any(|direction| {
            let applying = self.0.iter().filter(|policy| {
                policy.direction == *direction
                    && policy.local.contains(local)
                    && policy.remote.contains(remote)
            });
            // The lowest number is the highest priority.
            let first = applying.min_by_key(|policy| (policy.priority, !policy.protects));
            first.is_some_and(|policy| policy.protects)
        })
    }
}

/// The kernel's notifications about policies.
pub struct PolicyChanges(Option<TokioSocket>);

impl PolicyChanges {
    /// Subscribes to those of the calling thread's namespace.
    ///
    /// # Errors
    /// Returns an error if the kernel has IPsec, but refuses.
    pub fn subscribe() -> Result<PolicyChanges> {
        let subscribed = TokioSocket::new(NETLINK_XFRM).and_then(|socket| {
            let group = SocketAddr::new(0, XFRMGRP_POLICY);
            socket.socket_ref().bind(&group).map(|()| socket)
        });
        match subscribed {
            Ok(socket) => Ok(PolicyChanges(Some(socket))),
            Err(error) if has_no_ipsec(&error) => Ok(PolicyChanges(None)),
            Err(error) => Err(Error::kernel(
                "subscribe to changes of IPsec policies",
                error,
            )),
        }
    }

    /// Waits until a policy may have changed. Cancel safe.
    pub async fn wait(&self) {
        match &self.0 {
            Some(socket) => wait_for_change(socket).await,
            None => std::future::pending().await,
        }
    }
}

fn has_no_ipsec(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EPROTONOSUPPORT)
}

/// A policy for UDP that the host itself sends or receives.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Policy {
    local: IpNetwork,
    remote: IpNetwork,
    direction: u8,
    /// The destination port, and its bits that count.
    port: (u16, u16),
    priority: u32,
    /// Whether the packets may only pass encrypted, or not at all.
    protects: bool,
}

impl Policy {
    /// Parses the kernel's description. `None` for policies that can't protect tunnels, and for
    /// exemptions that may only apply to some of their packets.
    fn read(info: &[u8; INFO_LEN], attributes: &[u8]) -> Option<Policy> {
        let [mut has_mark, mut has_template] = [false; 2];
        for attribute in raw_netlink::attributes(attributes) {
            let is_set = attribute.value().iter().take(4).any(|byte| *byte != 0);
            match attribute.kind_bare() {
                XFRMA_TMPL => has_template = true,
                XFRMA_MARK => has_mark = is_set,
                // It only applies to what is routed into an xfrm interface.
                XFRMA_IF_ID if is_set => return None,
                _ => {}
            }
        }
        let half = |at: usize| u16::from_be_bytes([info[at], info[at + 1]]);
        let word = |at: usize| bytes(info, at).map(u32::from_ne_bytes);
        let family = libc::c_int::from(u16::from_ne_bytes([info[40], info[41]]));
        let network = |at: usize, prefix: u8| {
            let ip = match family {
                libc::AF_INET => IpAddr::from(bytes::<4>(info, at)?),
                _ => IpAddr::from(bytes::<16>(info, at)?),
            };
            IpNetwork::new(ip, prefix).ok()
        };
        let (dst, src) = (network(0, info[42])?, network(16, info[43])?);
        let (local, remote) = match info[160] {
            XFRM_POLICY_IN => (dst, src),
            XFRM_POLICY_OUT => (src, dst),
            _ => return None,
        };
        let protects = has_template || info[161] == XFRM_POLICY_BLOCK;
        let (source_port_mask, port_mask, ifindex) = (half(38), half(34), word(48)?);
        let is_partial = has_mark || source_port_mask != 0 || ifindex != 0;
        // A firewall rule may mark tunnel packets, but a policy for everything is that of a VTI.
        let is_vti = has_mark && remote.prefix() == 0 && port_mask == 0;
        let is_udp = [0, PROTO_UDP].contains(&info[44]);
        (is_udp && !is_vti && (protects || !is_partial)).then_some(Policy {
            local,
            remote,
            direction: info[160],
            port: (half(32), port_mask),
            priority: word(152)?,
            protects,
        })
    }
}

fn policies() -> io::Result<Vec<Policy>> {
    let mut policies = Vec::new();
    exchange(NETLINK_XFRM, XFRM_MSG_GETPOLICY, NLM_F_DUMP, &[], |reply| {
        let too_short = || io::Error::other("an IPsec policy that is too short");
        let (info, attributes) = reply.split_first_chunk().ok_or_else(too_short)?;
        policies.extend(Policy::read(info, attributes));
        Ok(())
    })?;
    Ok(policies)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An outbound policy from anywhere to 192.0.2.0/24, as the kernel describes it. It blocks or exempts.
    fn policy(priority: u32, protects: bool, ifindex: u32) -> Option<Policy> {
        let mut info = [0; INFO_LEN];
        info[..4].copy_from_slice(&[192, 0, 2, 0]);
        info[40..42].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
        info[42] = 24;
        info[48..52].copy_from_slice(&ifindex.to_ne_bytes());
        info[152..156].copy_from_slice(&priority.to_ne_bytes());
        (info[160], info[161]) = (XFRM_POLICY_OUT, u8::from(protects));
        Policy::read(&info, &[])
    }

    fn covers(policies: &[Option<Policy>], remote: &str) -> bool {
        let policies = Policies(policies.iter().flatten().cloned().collect());
        policies.may_cover([198, 51, 100, 1].into(), remote.parse().unwrap())
    }

    #[test]
    fn a_policy_only_covers_its_own_addresses() {
        let all = [policy(10, true, 0)];
        assert!(covers(&all, "192.0.2.7"));
        assert!(!covers(&all, "203.0.113.7"));
        assert!(!covers(&all, "2001:db8::1"));
    }

    #[test]
    fn a_policy_for_another_port_covers_nothing() {
        for (port, count) in [((4789, 0xffff), 1), ((53, 0xffff), 0), ((0, 0), 1)] {
            let all = policy(10, true, 0).map(|policy| Policy { port, ..policy });
            let kept = Policies::for_port(Vec::from_iter(all), 4789);
            assert_eq!(kept.0.len(), count, "{port:?}");
        }
    }

    #[test]
    fn an_exemption_only_counts_if_it_comes_first() {
        for (priority, is_covered) in [(5, false), (10, true), (20, true)] {
            let both = [policy(priority, false, 0), policy(10, true, 0)];
            assert_eq!(covers(&both, "192.0.2.7"), is_covered, "{priority}");
        }
    }

    /// Tunnels may take any interface.
    #[test]
    fn a_policy_for_one_interface_protects_but_never_exempts() {
        assert!(covers(&[policy(10, true, 3)], "192.0.2.7"));
        let both = [policy(5, false, 3), policy(10, true, 0)];
        assert!(covers(&both, "192.0.2.7"));
    }
}
