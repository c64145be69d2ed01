//! Watches the uplink while the agent runs. It may go down, lose or change its address, or be
//! deleted and created again. Its address may move to another interface.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use overlay_core::model::{Vni, is_path_addr};
use overlay_dataplane::Datapath;
use overlay_host::uplink::family_of;
use overlay_host::{HostEvent, Uplink, UplinkSpec};

use super::Underlay;
use super::data_port::{DataPort, echo_socket};
use super::uplink_record::UplinkRecorder;
use crate::options::Options;

/// How long the uplink may lack our address before another one is used. The address may only have
/// been flushed to be set again.
const GRACE: Duration = Duration::from_secs(2);
/// How many other hosts' routes decide the uplink of an address on `lo` or a dummy.
pub(super) const PEERS: usize = 8;
/// The MTU of most other hosts' uplinks.
const ETHERNET_MTU: u32 = 1500;

/// The uplink's problems.
pub struct UplinkWatch {
    /// What is currently wrong with it.
    pub problem: Option<String>,
    /// The networks of which the log has said that they cross the internet unencrypted.
    pub cleartext: HashSet<Vni>,
    /// Whether its interface was deleted, and its hook with it.
    lost: bool,
    /// Since when it has had another address instead of ours.
    address_gone: Option<Instant>,
    recorder: UplinkRecorder,
}

impl UplinkWatch {
    /// Starts with an uplink that works, and records it.
    pub fn start(options: &Options, uplink: &Uplink) -> Result<UplinkWatch> {
        Ok(UplinkWatch {
            problem: None,
            cleartext: HashSet::new(),
            lost: false,
            address_gone: None,
            recorder: UplinkRecorder::start(options, uplink)?,
        })
    }
}

impl Underlay {
    /// Schedules a check of the uplink if the event may concern it.
    pub(super) fn watch_uplink(&mut self, event: &HostEvent) {
        let ours = match event {
            HostEvent::LinkGone { ifindex, .. } => {
                // Note this, because a new interface may get the same index, but without the hooks.
                self.watch.lost |= *ifindex == self.uplink.ifindex;
                *ifindex == self.uplink.ifindex
            }
            HostEvent::LinkChanged {
                ifindex, name, up, ..
            } => {
                *ifindex == self.uplink.ifindex
                    // A restored device is idle, and IPsec may need it.
                    || *up && self.data_port_ifname().as_ref() == Some(name)
                    || [&self.uplink.name, &self.uplink.holder].contains(&name)
                    // Any interface that comes up may end the problem.
                    || self.watch.problem.is_some()
            }
            // This includes interfaces that may become the uplink.
            HostEvent::Address { .. } | HostEvent::Overrun => true,
            HostEvent::Route(to) => to.prefix() == 0 && self.watch.problem.is_some(),
            HostEvent::Neighbour { .. } | HostEvent::Configured { .. } | HostEvent::Shaper => false,
        };
        if ours {
            self.next_hops.look_soon();
        }
    }

    /// Brings up the interface that holds the data port, or creates it again. Returns whether it was
    /// down or gone.
    ///
    /// # Errors
    /// Returns an error if another program has taken the port.
    pub async fn restore_data_port(&mut self) -> Result<bool> {
        let Some(name) = self.data_port_ifname() else {
            return Ok(false);
        };
        let was_up = self.host.link(&name).await?.is_some_and(|link| link.up);
        if !was_up {
            self.data_port = DataPort::hold(&self.host, &self.options, self.uplink.addr).await?;
        }
        Ok(!was_up)
    }

    /// The interface that holds the data port, unless a socket does.
    pub fn data_port_ifname(&self) -> Option<String> {
        let is_device = matches!(self.data_port, DataPort::Device);
        is_device.then(|| overlay_host::outer_gro::name(self.options.data_port))
    }

    /// Checks whether the uplink has changed, and adapts to it.
    pub(super) async fn check_uplink(&mut self, datapath: &mut Datapath) {
        let found = self.find_uplink(datapath).await;
        let problem = found.err().map(|error| format!("{error:#}"));
        if problem == self.watch.problem {
            return;
        }
        match &problem {
            Some(problem) => tracing::error!("the uplink: {problem}"),
            None => tracing::info!(interface = %self.uplink.name, "the uplink works again"),
        }
        let works_again = problem.is_none();
        self.watch.problem = problem;
        if works_again {
            self.next_hops.mark_all();
        }
        self.peers
            .update_with_swim(|table, swim, now| table.set_uplink_usable(works_again, swim, now));
    }

    async fn find_uplink(&mut self, datapath: &mut Datapath) -> Result<()> {
        let found = Uplink::find(&self.host, &self.uplink_spec()).await;
        let has_other = matches!(&found, Ok(Some(found)) if found.addr != self.uplink.addr);
        self.watch.address_gone = self.watch.address_gone.filter(|_| has_other);
        let found = found?.context("its interface is gone")?;
        if has_other {
            let gone = *self.watch.address_gone.get_or_insert_with(Instant::now);
            if let Some(left) = GRACE.checked_sub(gone.elapsed()) {
                self.next_hops.look_in(left);
                bail!(
                    "{} has {} in place of {}",
                    found.holder,
                    found.addr,
                    self.uplink.addr
                );
            }
            self.take_address(&found, datapath).await?;
            self.watch.address_gone = None;
        }
        if self.watch.lost || found.ifindex != self.uplink.ifindex {
            self.take_interface(&found, datapath)?;
        }
        self.watch.recorder.record(&found);
        let name = found.name.clone();
        let (mtu, up) = (found.mtu, found.up);
        self.uplink = Uplink {
            mtu: self.uplink.mtu,
            ..found
        };
        self.uplink_mtu(mtu, datapath);
        anyhow::ensure!(
            up,
            "interface {name} has no carrier: check its cable or its other end"
        );
        Ok(())
    }

    /// Asks for the present address, wherever it is now, or else another one of its interface.
    fn uplink_spec(&self) -> UplinkSpec {
        let uplink = &self.uplink;
        let peers = self.peers.read(|table| {
            let routed = table.host_vteps().filter(|vtep| !is_path_addr(*vtep));
            routed.take(PEERS).collect()
        });
        UplinkSpec {
            iface: self.options.iface.clone().or(Some(uplink.holder.clone())),
            advertise: self.options.advertise,
            family: Some(family_of(uplink.addr)),
            previous: Some(uplink.as_previous()),
            previous_name: Some(uplink.name.clone()),
            peers,
            roams: self.options.chooses_uplink() && self.cluster.me().is_behind_nat(),
        }
    }

    /// Moves the hook to another interface, or to a new one of the same name.
    fn take_interface(&mut self, found: &Uplink, datapath: &mut Datapath) -> Result<()> {
        datapath.choose_uplink_hook(found)?;
        self.watch.lost = false;
        self.next_hops.mark_all();
        self.next_hops.look_soon();
        if found.name == self.uplink.name {
            tracing::info!(
                interface = %found.name, ifindex = found.ifindex,
                "the uplink was recreated: programs attached again"
            );
            return Ok(());
        }
        tracing::warn!(
            old = %self.uplink.name, new = %found.name,
            "another interface is the uplink now"
        );
        Ok(())
    }

    /// Takes over a new MTU. Containers keep theirs, and get an ICMP error for packets that are now
    /// too big.
    fn uplink_mtu(&mut self, mtu: u32, datapath: &Datapath) {
        let has_changed = std::mem::replace(&mut self.uplink.mtu, mtu) != mtu;
        let containers = self.fit_inner_mtu(datapath);
        if has_changed {
            tracing::warn!(mtu, containers, "the uplink's MTU has changed");
        }
    }

    /// Sets and returns the MTU of new containers. Behind NAT, a narrow uplink doesn't lower it: paths
    /// fragment, and the containers must accept what those of other hosts send.
    pub(super) fn fit_inner_mtu(&self, datapath: &Datapath) -> u32 {
        let mut most = self.uplink.container_mtu();
        if self.cluster.me().is_behind_nat() {
            most += ETHERNET_MTU.saturating_sub(self.uplink.mtu);
        }
        let mtu = self.options.mtu.map_or(most, |wanted| wanted.min(most));
        if mtu != self.tables.read().local().mtu {
            datapath.set_inner_mtu(mtu);
        }
        mtu
    }

    /// Changes this host's VTEP address.
    async fn take_address(&mut self, found: &Uplink, datapath: &mut Datapath) -> Result<()> {
        let addr = found.addr;
        let socket = echo_socket(addr)?;
        self.data_port = DataPort::hold(&self.host, &self.options, addr).await?;
        datapath.set_vtep(addr)?;
        self.prober.set_socket(socket)?;
        tracing::warn!(
            old = %self.uplink.addr, new = %addr,
            "the uplink's address has changed, and the VTEP with it"
        );
        (self.uplink.addr, self.uplink.public) = (addr, found.public);
        self.reconcile_covered_vteps(datapath);
        self.next_hops.mark_all();
        self.announce_vtep();
        Ok(())
    }

    /// Announces the new VTEP address, in a task of its own.
    fn announce_vtep(&self) {
        let cluster = self.cluster.clone();
        let (addr, local) = (self.uplink.advertised(), self.uplink.addr);
        tokio::spawn(async move {
            if let Err(error) = cluster.set_vtep(addr, local).await {
                tracing::error!(
                    %addr, %error,
                    "can't announce the new address to the other hosts \
                                                yet"
                );
            }
        });
    }
}
