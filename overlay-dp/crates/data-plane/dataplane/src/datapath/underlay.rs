//! What the programs need to exchange tunnel packets on any interface, also without the agent.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use overlay_common::underlay::Underlay;
use overlay_core::datapath::{Hook, HookKind};
use overlay_host::name_of;

use super::Datapath;
use super::setup::PUNT_NEAR;
use crate::bpf::Site;

/// How often to call [`Datapath::renew`].
pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long the programs use the agent's next hops once it has died or stalled.
const LEASE: Duration = Duration::from_secs(2);

impl Datapath {
    /// Tells the programs that the agent still follows the kernel's routes and neighbours. Also restores the
    /// device that clears GSO types.
    pub fn renew(&mut self) {
        self.poll_unwrapper();
        if let Err(error) = self.bpf.lease_next_hops(LEASE) {
            tracing::error!("can't renew the lease of the next hops: {error:#}");
        }
    }

    /// Makes the programs look for VTEPs that IPsec covers. Until there is a device, those are cut off.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn expect_ipsec(&mut self) -> Result<()> {
        self.bpf.change_ipsec_device(|device| match device {
            0 => Underlay::NO_DEVICE,
            ifindex => ifindex,
        })
    }

    /// Sets the device for those VTEPs. Without policies, the programs stop looking for them.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn set_ipsec_device(&mut self, ifindex: Option<u32>, has_policies: bool) -> Result<()> {
        let none = if has_policies { Underlay::NO_DEVICE } else { 0 };
        self.bpf.change_ipsec_device(|_| ifindex.unwrap_or(none))
    }

    /// Makes the uplink program run on these interfaces, which routes to VTEPs use, and on the
    /// uplink, and nowhere else.
    ///
    /// # Errors
    /// Returns the first error. The other interfaces are still handled.
    pub fn hook_interfaces(&mut self, mut wanted: BTreeSet<u32>) -> Result<()> {
        wanted.insert(self.uplink);
        if self.hooked.as_ref() == Some(&wanted) {
            return Ok(());
        }
        self.flush();
        // Routes may have changed while no agent ran.
        self.bpf.sweep_paths(&self.tables.read())?;
        // The check of paths is on for as long as there is more than one hook.
        self.bpf.check_paths(true)?;
        // An earlier uplink that is still in use gets tcx, because the watchdog no longer tests it.
        let xdp = Site::Uplink.program(HookKind::Xdp);
        let is_surplus = |hook: &mut Hook| {
            is_uplink(hook) && !wanted.contains(&hook.ifindex)
                || hook.program == xdp && hook.ifindex != self.uplink
        };
        self.hooks.retain_mut(|hook| !is_surplus(hook));
        let mut result = self.bpf.detach_other_uplinks(&wanted);
        for ifindex in wanted.iter().copied() {
            let is_hooked = |hook: &Hook| is_uplink(hook) && hook.ifindex == ifindex;
            if let Some(name) = name_of(ifindex).filter(|_| !self.hooks.iter().any(is_hooked)) {
                let why = "tunnels from other hosts arrive there";
                let hook = self
                    .bpf
                    .attach(Site::Uplink, HookKind::Tcx, &name, ifindex, why);
                result = result.and(hook.map(|hook| self.hooks.push(hook)));
            }
        }
        result?;
        self.bpf.check_paths(wanted.len() > 1)?;
        self.hooked = Some(wanted);
        Ok(())
    }

    /// Forgets the hook of a deleted interface, because a new one may get its ifindex.
    pub(super) fn on_link_gone(&mut self, ifindex: u32) {
        let was_hooked = self.hooked.as_ref().is_some_and(|it| it.contains(&ifindex));
        if was_hooked && ifindex != self.uplink {
            self.hooks.retain(|hook| hook.ifindex != ifindex);
            self.hooked = None;
        }
    }
}

/// Whether a hook has the uplink program.
pub(super) fn is_uplink(hook: &Hook) -> bool {
    hook.site == Site::Uplink.name()
}

/// Lets the programs look up IPv4 routes, which the kernel only does for an interface that
/// forwards. Nothing that arrives on the punt link reaches the host's stack.
pub(super) fn allow_route_lookups() {
    let path = format!("/proc/sys/net/ipv4/conf/{PUNT_NEAR}/forwarding");
    if std::fs::read(&path).is_ok_and(|value| value.starts_with(b"0"))
        && let Err(error) = std::fs::write(&path, "1")
    {
        tracing::debug!(%path, %error, "without the agent, tunnels will stay on their interface");
    }
}
