//! Finds out from the kernel's notifications what another program may have changed.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};

use overlay_host::name_of;
use overlay_netfilter::firewall::FILTER;
use overlay_netfilter::monitor::{Change, Monitor};

use super::sysctl;
use crate::host_firewall::firewalld;
use crate::ifnames::ROUTER_PREFIX;

/// The parts of the host that have to be checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Our nftables table.
    pub table: bool,
    /// The sysctls.
    pub forwarding: bool,
    /// The routing rules.
    pub routing: bool,
    /// iptables and firewalld.
    pub firewalls: bool,
    /// Only the sysctls of the routers with these interfaces.
    pub routers: BTreeSet<String>,
}

impl Due {
    /// Everything.
    pub const ALL: Due = Due {
        table: true,
        forwarding: true,
        routing: true,
        firewalls: true,
        routers: BTreeSet::new(),
    };
    /// What can change without a notification: most sysctls, and iptables-legacy.
    pub const SILENT: Due = Due {
        table: false,
        forwarding: true,
        routing: false,
        firewalls: true,
        routers: BTreeSet::new(),
    };
}

/// The subscriptions.
pub struct Events {
    /// There is none for nftables on a kernel without it.
    monitors: Vec<Monitor>,
    table: String,
    /// The netlink port from which we change the table ourselves.
    own_port: Option<u32>,
}

impl Events {
    /// Subscribes.
    ///
    /// # Errors
    /// Returns an error if a socket can't be opened.
    pub fn subscribe(table: String, own_port: Option<u32>) -> io::Result<Events> {
        let mut monitors = vec![Monitor::routing()?];
        if own_port.is_some() {
            monitors.push(Monitor::nftables()?);
        }
        Ok(Events {
            monitors,
            table,
            own_port,
        })
    }

    /// Waits until something is due. Cancel safe.
    pub async fn wait(&mut self, due: &mut Due) {
        poll_fn(|task| {
            self.drain(task, due);
            match *due == Due::default() {
                true => Poll::Pending,
                false => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Reads all notifications, and adds what they concern to `due`.
    fn drain(&mut self, task: &mut Context<'_>, due: &mut Due) {
        for monitor in &mut self.monitors {
            monitor.drain(task, |change| match change {
                Change::Table { sender, .. } if Some(sender) == self.own_port => {}
                Change::Table { name, .. } => {
                    due.table |= name == self.table.as_bytes();
                    due.firewalls |= name == FILTER.as_bytes();
                    due.firewalls |= name == firewalld::TABLE.as_bytes();
                }
                Change::Forwarding(None) => due.forwarding = true,
                Change::Forwarding(Some(index)) => match name_of(index) {
                    Some(name) if name.starts_with(ROUTER_PREFIX) => due.routers.extend([name]),
                    Some(name) => due.forwarding |= !sysctl::is_internal(&name),
                    // The interface is gone, or has moved into a container.
                    None => {}
                },
                Change::RoutingRule => due.routing = true,
                Change::Overrun => *due = Due::ALL,
            });
        }
    }
}
