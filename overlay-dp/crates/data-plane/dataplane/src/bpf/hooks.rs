//! Attaches programs to interfaces. Only its pin keeps a link alive, not the agent. So programs
//! stay attached when the agent dies, and a new agent replaces the program behind the pin without a
//! gap.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use aya::programs::links::{FdLink, LinkError, PinnedLink};
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttach, TcHandle};
use aya::programs::{Program, ProgramError, SchedClassifier, TcAttachType, Xdp};
use nix::net::if_::if_nameindex;
use overlay_common::layout::names;
use overlay_core::datapath::{Hook, HookKind};

use super::Bpf;
use super::features::has_tcx;
use super::layouts::{Late, other_pins};
use super::programs::Linked;

/// Priority and handle of the agent's filters on kernels without tcx (before 6.6).
const TC_PRIORITY: u16 = 1;
const TC_HANDLE: TcHandle = TcHandle::new(0, 0x4f56);
/// How long the kernel may take to release a link on a busy host.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Value of [`Hook::attached`] for XDP.
const XDP: &str = "xdp native";
/// Values of [`Hook::attached`] for tcx.
const TCX: [&str; 2] = ["tcx ingress", "tcx egress"];
/// The same on kernels without tcx.
const CLSACT: [&str; 2] = ["clsact ingress", "clsact egress"];

/// A place where a program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Site {
    /// The host's end of a container's veth pair.
    Port,
    /// The interface that reaches the other hosts.
    Uplink,
    /// The near end of the punt link: receives frames that the agent sends.
    PuntNear,
    /// The far end of the punt link: receives frames for the agent.
    PuntFar,
    /// The near end of the crypt link: receives frames that a crypt worker has encrypted or
    /// decrypted.
    CryptNear,
    /// The far end of the crypt link: sees the frames that the crypt workers send there.
    CryptFar,
    /// The vxlan device that clears GSO types.
    Unwrapper,
}

/// How a hook's program is attached. Returns `None` for clsact filters, which have no link, and if
/// nothing is attached.
pub(super) fn kind_of(hook: &Hook) -> Option<HookKind> {
    match hook.attached.as_str() {
        XDP => Some(HookKind::Xdp),
        tcx if TCX.contains(&tcx) => Some(HookKind::Tcx),
        _ => None,
    }
}

impl Site {
    const ALL: [Site; 7] = [
        Site::Port,
        Site::Uplink,
        Site::PuntNear,
        Site::PuntFar,
        Site::CryptNear,
        Site::CryptFar,
        Site::Unwrapper,
    ];

    pub(super) fn named(name: &str) -> Option<Site> {
        Site::ALL.into_iter().find(|site| site.name() == name)
    }

    /// The ifindex in the name of a link's pin, if the link is one of this site.
    pub(super) fn ifindex_of(self, pin: &Path) -> Option<u32> {
        let rest = pin.file_name()?.to_str()?.strip_prefix(self.name())?;
        rest.strip_prefix('-')?.split_once('-')?.0.parse().ok()
    }

    /// The name of the program for this site.
    pub fn program(self, kind: HookKind) -> &'static str {
        match (self, kind) {
            (Site::Port, HookKind::Xdp) => names::PORT_XDP,
            (Site::Port, HookKind::Tcx) => names::PORT_TC,
            (Site::Uplink, HookKind::Xdp) => names::UPLINK_XDP,
            (Site::Uplink, HookKind::Tcx) => names::UPLINK_TC,
            (Site::PuntNear | Site::CryptNear, _) => names::AGENT_TC,
            (Site::PuntFar, _) => names::PUNT_XDP,
            (Site::CryptFar, _) => names::CRYPT_TC,
            (Site::Unwrapper, _) => names::UNWRAP_TC,
        }
    }

    /// The direction in which tcx and clsact see the site's frames.
    pub(super) fn direction(self) -> TcAttachType {
        match self {
            Site::CryptFar => TcAttachType::Egress,
            _ => TcAttachType::Ingress,
        }
    }

    /// Picks from the names for ingress and egress.
    fn one_of(self, names: [&'static str; 2]) -> &'static str {
        names[usize::from(self == Site::CryptFar)]
    }

    /// The site's name in the output of `status`.
    pub fn name(self) -> &'static str {
        match self {
            Site::Port => "port",
            Site::Uplink => "uplink",
            Site::PuntNear => "punt-near",
            Site::PuntFar => "punt-far",
            Site::CryptNear => "crypt-near",
            Site::CryptFar => "crypt-far",
            Site::Unwrapper => "unwrapper",
        }
    }
}

impl Bpf {
    /// Attaches the program for `site` to an interface, or replaces the one of an earlier agent.
    /// Then removes a program of the other kind from the same site. If the site has a program of
    /// another map layout, that one remains until [`Bpf::swap`].
    ///
    /// # Errors
    /// Fails if the kernel refuses. For XDP, the usual reason is that the driver doesn't support
    /// native XDP, or that another program is attached.
    pub fn attach(
        &mut self,
        site: Site,
        kind: HookKind,
        interface: &str,
        ifindex: u32,
        why: &str,
    ) -> Result<Hook> {
        let program = site.program(kind);
        let pin = self.pin_path(site, kind, ifindex);
        let is_old = matches!(site, Site::Port | Site::Uplink)
            && !pin.exists()
            && other_pins(&self.others, &pin).next().is_some();
        let attached = if is_old {
            let interface = interface.to_owned();
            self.late.push(Late {
                site,
                kind,
                interface,
                ifindex,
            });
            match kind {
                HookKind::Xdp => XDP,
                HookKind::Tcx => site.one_of(TCX),
            }
        } else {
            self.attach_now(site, kind, interface, ifindex)?
        };
        Ok(Hook {
            interface: interface.to_owned(),
            ifindex,
            site: site.name().to_owned(),
            program: program.to_owned(),
            attached: attached.to_owned(),
            why: why.to_owned(),
        })
    }

    /// Attaches the program now, and returns the value for [`Hook::attached`].
    pub(super) fn attach_now(
        &mut self,
        site: Site,
        kind: HookKind,
        interface: &str,
        ifindex: u32,
    ) -> Result<&'static str> {
        self.prepare(&[(site, kind)])?;
        let program = site.program(kind);
        let pin = self.pin_path(site, kind, ifindex);
        let to = (interface, ifindex, site.direction());
        let (attached, other) = match kind {
            HookKind::Xdp => {
                self.attach_program::<Xdp>(program, &pin, to)?;
                (XDP, HookKind::Tcx)
            }
            HookKind::Tcx if has_tcx() => {
                self.attach_program::<SchedClassifier>(program, &pin, to)?;
                (site.one_of(TCX), HookKind::Xdp)
            }
            HookKind::Tcx => {
                let program = self.program::<SchedClassifier>(program)?;
                attach_clsact(program, interface, site.direction(), TC_PRIORITY, TC_HANDLE)?;
                (site.one_of(CLSACT), HookKind::Xdp)
            }
        };
        self.detach_kind(site, other, interface, ifindex)?;
        Ok(attached)
    }

    /// Detaches the agent's program from an interface. The interface may be gone already.
    ///
    /// # Errors
    /// Fails if a pin can't be removed.
    pub fn detach(&mut self, site: Site, interface: &str, ifindex: u32) -> Result<()> {
        self.detach_kind(site, HookKind::Xdp, interface, ifindex)?;
        self.detach_kind(site, HookKind::Tcx, interface, ifindex)
    }

    /// Attaches the program of a hook again, and replaces any stale link.
    ///
    /// # Errors
    /// Same as [`Bpf::attach`].
    pub fn attach_again(&mut self, hook: &Hook) -> Result<()> {
        let Some((site, kind)) = Site::named(&hook.site).zip(kind_of(hook)) else {
            return Ok(());
        };
        self.attach(site, kind, &hook.interface, hook.ifindex, &hook.why)
            .map(drop)
    }

    /// Detaches the uplink program from all interfaces but these, also where an earlier agent has
    /// attached it.
    ///
    /// # Errors
    /// Fails if a pin can't be removed.
    pub fn detach_other_uplinks(&mut self, kept: &BTreeSet<u32>) -> Result<()> {
        self.late
            .retain(|late| late.site != Site::Uplink || kept.contains(&late.ifindex));
        self.unpin_links(Site::Uplink, |ifindex| kept.contains(&ifindex))?;
        detach_uplink_filters(kept)
    }

    /// Removes a site's links, except those on the interfaces that `is_kept` selects by ifindex.
    pub(super) fn unpin_links(&self, site: Site, is_kept: impl Fn(u32) -> bool) -> Result<()> {
        for entry in std::fs::read_dir(&self.links)? {
            let pin = entry?.path();
            if site
                .ifindex_of(&pin)
                .is_some_and(|ifindex| !is_kept(ifindex))
            {
                std::fs::remove_file(pin)?;
            }
        }
        Ok(())
    }

    fn detach_kind(
        &mut self,
        site: Site,
        kind: HookKind,
        interface: &str,
        ifindex: u32,
    ) -> Result<()> {
        let pin = self.pin_path(site, kind, ifindex);
        self.late
            .retain(|late| (late.site, late.kind, late.ifindex) != (site, kind, ifindex));
        for pin in other_pins(&self.others, &pin).chain([pin]) {
            match std::fs::remove_file(&pin) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error)
                        .with_context(|| format!("can't remove the pin {}", pin.display()));
                }
                _ => {}
            }
        }
        if kind == HookKind::Tcx && !has_tcx() {
            detach_filter(site, interface);
        }
        Ok(())
    }

    fn pin_path(&self, site: Site, kind: HookKind, ifindex: u32) -> PathBuf {
        self.links.join(format!("{}-{ifindex}-{kind}", site.name()))
    }

    fn attach_program<P: Linked>(
        &mut self,
        name: &str,
        pin: &Path,
        to: (&str, u32, TcAttachType),
    ) -> Result<()>
    where
        for<'a> &'a mut P: TryFrom<&'a mut Program, Error = ProgramError>,
    {
        self.adopt(pin)?;
        let program = self.program::<P>(name)?;
        if let Some(old) = pinned(pin)? {
            match program.replace(old) {
                Ok(()) => return Ok(()),
                Err(error) => {
                    tracing::debug!(interface = to.0, %error, "the pinned link is stale, attaching anew");
                    std::fs::remove_file(pin)?;
                }
            }
        }
        let link = once_released(|| program.attach_new(to))?;
        link.pin(pin)
            .with_context(|| format!("can't pin {}", pin.display()))?;
        Ok(())
    }
}

/// Attaches a clsact filter, or replaces the one with the same priority and handle. It has no link,
/// so it stays until it is removed by name.
pub(super) fn attach_clsact(
    program: &mut SchedClassifier,
    interface: &str,
    way: TcAttachType,
    priority: u16,
    handle: TcHandle,
) -> Result<()> {
    let (name, parent) = (CString::new(interface)?, way.into());
    // This fails if the qdisc already exists.
    let _ = tc::qdisc_add_clsact(&name);
    let options = NlOptions {
        priority,
        handle,
        ..NlOptions::default()
    };
    let id = match program.attach(&name, TcAttach::Netlink { parent, options }) {
        Ok(id) => id,
        Err(_) => {
            let old = SchedClassifierLink::attached(&name, parent, priority, handle, None)?;
            program
                .attach_to_link(old)
                .with_context(|| format!("can't attach a tc filter to {interface}"))?
        }
    };
    // Dropping the link would detach the filter, which must outlive the agent.
    std::mem::forget(program.take_link(id)?);
    Ok(())
}

/// Repeats `attach` while the hook is occupied, for [`RELEASE_TIMEOUT`] at most. The kernel detaches
/// an unpinned link only after an RCU grace period, so one of ours may still be there.
fn once_released<T>(mut attach: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let is_occupied = |error: &anyhow::Error| {
        let cause = error.root_cause().downcast_ref::<io::Error>();
        let kind = cause.map(io::Error::kind);
        matches!(
            kind,
            Some(ErrorKind::AlreadyExists | ErrorKind::ResourceBusy)
        )
    };
    loop {
        match attach() {
            Err(error) if is_occupied(&error) && Instant::now() < deadline => {
                thread::sleep(RELEASE_TIMEOUT / 200);
            }
            result => return result,
        }
    }
}

/// Removes the uplink program's clsact filters from all interfaces but these. They have no pins.
///
/// # Errors
/// Fails if the interfaces can't be listed.
pub fn detach_uplink_filters(kept: &BTreeSet<u32>) -> Result<()> {
    if has_tcx() {
        return Ok(());
    }
    for interface in &if_nameindex().context("can't list the interfaces")? {
        if !kept.contains(&interface.index()) {
            detach_filter(Site::Uplink, &interface.name().to_string_lossy());
        }
    }
    Ok(())
}

/// Removes the agent's clsact filter, if there is one.
fn detach_filter(site: Site, interface: &str) {
    let program = site.program(HookKind::Tcx);
    let name = CString::new(interface).unwrap_or_default();
    if let Err(error) = tc::qdisc_detach_program(&name, site.direction().into(), program) {
        tracing::debug!(interface, %error, "no filter of ours to remove");
    }
}

pub(super) fn pinned(pin: &Path) -> Result<Option<FdLink>> {
    match PinnedLink::from_pin(pin) {
        Ok(link) => Ok(Some(link.into())),
        Err(LinkError::SyscallError(e)) if e.io_error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("can't open the pin {}", pin.display())),
    }
}

#[cfg(test)]
mod tests {
    use aya::sys::SyscallError;

    use super::*;

    #[test]
    fn only_an_occupied_hook_is_tried_again() {
        let attempts = |kinds: &[ErrorKind]| {
            let mut left = kinds.iter();
            let attached = once_released(|| {
                let Some(kind) = left.next() else {
                    return Ok(());
                };
                let (call, io_error) = ("bpf_link_create", io::Error::from(*kind));
                Err(ProgramError::from(SyscallError { call, io_error })).context("can't attach")
            });
            (attached.is_ok(), left.len())
        };
        let [exists, busy] = [ErrorKind::AlreadyExists, ErrorKind::ResourceBusy];
        assert_eq!(attempts(&[exists, busy]), (true, 0));
        assert_eq!(attempts(&[ErrorKind::NotFound, busy]), (false, 1));
    }
}
