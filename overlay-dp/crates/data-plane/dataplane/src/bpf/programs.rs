//! Loads programs into the kernel, and attaches them with links.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use aya::Ebpf;
use aya::programs::links::FdLink;
use aya::programs::tc::TcAttach;
use aya::programs::{
    LinkOrder, Program, ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode,
};
use aya_obj::programs::XdpAttachType;
use overlay_core::datapath::HookKind;

use super::hooks::Site;
use super::{Bpf, xdp_refusal};

impl Bpf {
    /// Loads the programs for these sites before any is attached, so that the agent fails early if
    /// the kernel refuses one. Those that an earlier agent has pinned are only opened.
    ///
    /// # Errors
    /// Fails if the kernel refuses a program.
    pub fn prepare(&mut self, sites: &[(Site, HookKind)]) -> Result<()> {
        let wanted = sites
            .iter()
            .map(|(site, kind)| (site.program(*kind), *kind));
        let wanted = wanted.filter(|(name, _)| !self.programs.contains_key(name));
        let wanted: BTreeMap<_, _> = wanted.collect();
        let pins = wanted.keys().map(|it| (*it, self.object.program_pin(it)));
        let missing: BTreeMap<_, _> = pins.filter(|(_, pin)| !pin.exists()).collect();
        if !missing.is_empty() {
            load_all(self.object.parsed()?, &missing)?;
        }
        for (name, kind) in wanted {
            let pin = self.object.program_pin(name);
            let program = match kind {
                HookKind::Xdp => Xdp::from_pin(pin, XdpAttachType::Interface).map(Program::Xdp),
                HookKind::Tcx => SchedClassifier::from_pin(pin).map(Program::SchedClassifier),
            };
            let program = program.with_context(|| format!("can't open the program {name}"))?;
            self.programs.insert(name, program);
        }
        Ok(())
    }

    /// Returns a program that was [prepared](Bpf::prepare).
    pub(super) fn program<'a, P: Linked>(&'a mut self, name: &str) -> Result<&'a mut P>
    where
        &'a mut P: TryFrom<&'a mut Program, Error = ProgramError>,
    {
        let program = self.programs.get_mut(name);
        let program = program.with_context(|| format!("the program {name} is not loaded"))?;
        Ok(program.try_into()?)
    }
}

/// A program that is attached with a link, which can be pinned and updated with another program.
pub(super) trait Linked: Sized {
    /// Replaces the program behind `old` with this one, without a gap.
    fn replace(&mut self, old: FdLink) -> Result<()>;
    /// Attaches it to an interface, given by name and index; tcx has a direction, too.
    fn attach_new(&mut self, to: (&str, u32, TcAttachType)) -> Result<FdLink>;
}

impl Linked for Xdp {
    fn replace(&mut self, old: FdLink) -> Result<()> {
        let id = self.attach_to_link(old.try_into()?)?;
        // The pin keeps the link alive.
        drop(self.take_link(id)?);
        Ok(())
    }

    fn attach_new(&mut self, (interface, ifindex, _): (&str, u32, TcAttachType)) -> Result<FdLink> {
        let id = self.attach(ifindex, XdpMode::Driver).map_err(|error| {
            let reason = xdp_refusal::explain(&error, self, interface, ifindex);
            anyhow::Error::new(error)
                .context(format!("can't attach native XDP to {interface} ({reason})"))
        })?;
        Ok(self.take_link(id)?.try_into()?)
    }
}

impl Linked for SchedClassifier {
    fn replace(&mut self, old: FdLink) -> Result<()> {
        let id = self.attach_to_link(old.try_into()?)?;
        drop(self.take_link(id)?);
        Ok(())
    }

    fn attach_new(
        &mut self,
        (interface, ifindex, attach_type): (&str, u32, TcAttachType),
    ) -> Result<FdLink> {
        let order = LinkOrder::default();
        let id = self
            .attach(ifindex, TcAttach::Tcx { attach_type, order })
            .with_context(|| format!("can't attach a tcx program to {interface}"))?;
        Ok(self.take_link(id)?.try_into()?)
    }
}

/// Loads programs by name, and pins them. They are loaded in parallel, because the kernel takes long
/// to verify each.
fn load_all(ebpf: &mut Ebpf, pins: &BTreeMap<&str, PathBuf>) -> Result<()> {
    std::thread::scope(|scope| {
        let loads = ebpf.programs_mut().filter_map(|(name, program)| {
            let pin = pins.get(name)?;
            Some(scope.spawn(move || {
                load(name, program)?;
                let pinned = program.pin(pin);
                pinned.with_context(|| format!("can't pin {}", pin.display()))
            }))
        });
        let loads: Vec<_> = loads.collect();
        loads.into_iter().try_for_each(|load| match load.join() {
            Ok(loaded) => loaded,
            Err(panic) => std::panic::resume_unwind(panic),
        })
    })
}

/// Loads a program into the kernel, unless it is loaded. Only the debug log gets the verifier's
/// output, because it is long.
fn load(name: &str, program: &mut Program) -> Result<()> {
    if program.fd().is_ok() {
        return Ok(());
    }
    let loaded = match program {
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        _ => bail!("{name} is not a program of overlay-dp"),
    };
    match loaded {
        Ok(()) => Ok(()),
        Err(ProgramError::LoadError {
            io_error,
            verifier_log,
        }) => {
            tracing::debug!("the verifier on {name}: {verifier_log}");
            if super::adapt::lacks_needed_btf() {
                bail!(
                    "the kernel refused the program {name}, and has no BTF: use Linux 6.8 or newer, or a kernel with CONFIG_DEBUG_INFO_BTF"
                );
            }
            bail!("the kernel refused the program {name}: {io_error} (RUST_LOG=debug shows why)")
        }
        Err(other) => bail!("the kernel refused the program {name}: {other}"),
    }
}
