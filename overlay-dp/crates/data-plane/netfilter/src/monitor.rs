//! The kernel's notifications of changes that affect forwarding.

use std::io;
use std::task::{Context, Poll};

use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{AsyncSocket as _, TokioSocket};

use crate::socket::{BUFFER, Message, attribute, messages_in};

/// The attribute that names the table, in messages about tables and anything in them.
const NFTA_TABLE: u16 = 1;
const NETCONFA_IFINDEX: u16 = 1;

/// A change on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// Something in an nftables table has changed.
    Table {
        /// The table's name.
        name: &'a [u8],
        /// The netlink port of the socket that changed it.
        sender: u32,
    },
    /// An interface has appeared, or its forwarding has changed. `None` stands for the settings
    /// `all` and `default`.
    Forwarding(Option<u32>),
    /// A routing rule was added or deleted.
    RoutingRule,
    /// Notifications were lost, so anything may have changed.
    Overrun,
}

/// A subscription. It needs a tokio runtime.
pub struct Monitor {
    socket: TokioSocket,
    buffer: Vec<u8>,
    decode: for<'a> fn(&Message<'a>) -> Option<Change<'a>>,
}

impl Monitor {
    /// Subscribes to changes of nftables, which include those of iptables-nft.
    ///
    /// # Errors
    /// Fails without CAP_NET_ADMIN, or if the kernel has no netfilter.
    pub fn nftables() -> io::Result<Monitor> {
        let group = libc::NFNLGRP_NFTABLES.unsigned_abs();
        Monitor::open(NETLINK_NETFILTER, &[group], |message| {
            if i32::from(message.message_type() & 0xff) == libc::NFT_MSG_NEWGEN {
                return None;
            }
            Some(Change::Table {
                name: attribute(message, NFTA_TABLE)?.strip_suffix(&[0])?,
                sender: message.port_number(),
            })
        })
    }

    /// Subscribes to changes of the forwarding sysctls and of routing rules.
    ///
    /// # Errors
    /// Fails if the socket can't be opened.
    pub fn routing() -> io::Result<Monitor> {
        let groups = [
            libc::RTNLGRP_IPV4_NETCONF,
            libc::RTNLGRP_IPV6_NETCONF,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
        ];
        Monitor::open(NETLINK_ROUTE, &groups, |message| {
            match message.message_type() {
                libc::RTM_NEWRULE | libc::RTM_DELRULE => Some(Change::RoutingRule),
                // Its header is as long as netfilter's.
                libc::RTM_NEWNETCONF => {
                    let index = attribute(message, NETCONFA_IFINDEX)?.first_chunk()?;
                    let index = u32::try_from(i32::from_ne_bytes(*index));
                    Some(Change::Forwarding(index.ok()))
                }
                _ => None,
            }
        })
    }

    fn open(
        protocol: i32,
        groups: &[u32],
        decode: for<'a> fn(&Message<'a>) -> Option<Change<'a>>,
    ) -> io::Result<Monitor> {
        let socket = TokioSocket::new(protocol)?;
        socket.socket_ref().bind_auto()?;
        for group in groups {
            socket.socket_ref().add_membership(*group)?;
        }
        Ok(Monitor {
            socket,
            buffer: vec![0; BUFFER],
            decode,
        })
    }

    /// Calls `each` for all changes that are queued. The task is woken when there are more.
    pub fn drain(&mut self, task: &mut Context<'_>, mut each: impl FnMut(Change<'_>)) {
        loop {
            match self.socket.poll_recv(task, &mut self.buffer) {
                Poll::Pending => return,
                Poll::Ready(Ok(len)) => messages_in(&self.buffer[..len])
                    .filter_map(|message| (self.decode)(&message))
                    .for_each(&mut each),
                Poll::Ready(Err(error)) => {
                    each(Change::Overrun);
                    if error.raw_os_error() != Some(libc::ENOBUFS) {
                        return;
                    }
                }
            }
        }
    }
}
