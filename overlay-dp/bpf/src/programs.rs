//! Loads programs into the kernel, and attaches them with links.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use aya::Ebpf;
use aya::programs::links::FdLink;
use aya::programs::tc::TcAttachOptions;
use aya::programs::{
    LinkOrder, Program, ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode,
};
use overlay_api::datapath::HookKind;

use super::Bpf;
use super::hooks::Site;

impl Bpf {
    /// Loads the programs for these sites before any is attached, so that the agent fails early if
    /// the kernel refuses one. Loads them in parallel, because the kernel takes long to verify
    /// each.
    ///
    /// # Errors
    /// Fails if the kernel refuses a program.
    pub fn prepare(&mut self, sites: &[(Site, HookKind)]) -> Result<()> {
        let names: BTreeSet<&str> = sites.iter().map(|(s, kind)| s.program(*kind)).collect();
        let programs = self.ebpf.programs_mut();
        let wanted: Vec<_> = programs.filter(|(name, _)| names.contains(name)).collect();
        ensure!(wanted.len() == names.len(), "the BPF object lacks programs");
        std::thread::scope(|scope| {
            let loads = wanted
                .into_iter()
                .map(|(name, program)| scope.spawn(move || load(name, program)));
            let loads: Vec<_> = loads.collect();
            loads.into_iter().try_for_each(|load| match load.join() {
                Ok(loaded) => loaded,
                Err(panic) => std::panic::resume_unwind(panic),
            })
        })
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
        let id = self.attach_to_if_index(ifindex, XdpMode::Driver).with_context(|| {
            format!(
                "can't attach native XDP to {interface} (its driver may have none, or another XDP \
                 program is there: see 'ip link show {interface}'); use --datapath tcx"
            )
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

    fn attach_new(&mut self, (interface, _, way): (&str, u32, TcAttachType)) -> Result<FdLink> {
        let options = TcAttachOptions::TcxOrder(LinkOrder::default());
        let id = self
            .attach_with_options(interface, way, options)
            .with_context(|| format!("can't attach a tcx program to {interface}"))?;
        Ok(self.take_link(id)?.try_into()?)
    }
}

/// Returns the program with this name. Loads it into the kernel first if necessary.
pub(super) fn loaded<'a, P: Linked>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut P>
where
    &'a mut P: TryFrom<&'a mut Program, Error = ProgramError>,
{
    let program = ebpf.program_mut(name);
    let program = program.with_context(|| format!("the BPF object has no program {name}"))?;
    load(name, program)?;
    Ok(program.try_into()?)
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
            bail!("the kernel refused the program {name}: {io_error} (RUST_LOG=debug shows why)")
        }
        Err(other) => bail!("the kernel refused the program {name}: {other}"),
    }
}
