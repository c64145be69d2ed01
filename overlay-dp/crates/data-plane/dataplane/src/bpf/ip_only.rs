//! The program that lets only a container's IP stack send through a veth pair.
//!
//! It is a clsact filter on the outer end, so it outlives the agent, and goes with the interface.

use std::ffi::CString;

use anyhow::{Context, Result};
use aya::Ebpf;
use aya::programs::tc::SchedClassifierLink;
use aya::programs::{Link as _, SchedClassifier, TcAttachType};
use parking_lot::Mutex;

use super::hooks::attach_clsact;

const PROGRAM: &str = "ovl_ip_only";
/// The filters of one priority must be of the same kind, so this is one that others are unlikely to use.
const PRIORITY: u16 = 79;

/// Built by `cargo xtask build-ebpf`.
static OBJECT: &[u8] =
    aya::include_bytes_aligned!("../../../../../../overlay-ebpf/overlay-ip-only.o");
/// The program, once an interface has needed it.
static LOADED: Mutex<Option<Ebpf>> = Mutex::new(None);

/// One of the filters on an interface in the calling thread's network namespace.
pub struct IpOnlyFilter<'a> {
    /// The outer end of the veth pair.
    pub interface: &'a str,
    /// Distinguishes the filters on that interface. Not 0.
    pub handle: u32,
}

impl IpOnlyFilter<'_> {
    /// Attaches the program, or replaces an earlier one. Blocks the thread.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn attach(&self) -> Result<()> {
        let mut loaded = LOADED.lock();
        let ebpf = match &mut *loaded {
            Some(ebpf) => ebpf,
            None => {
                let mut ebpf = Ebpf::load(OBJECT)?;
                program(&mut ebpf)?.load()?;
                loaded.insert(ebpf)
            }
        };
        let (way, handle) = (TcAttachType::Ingress, self.handle.into());
        attach_clsact(program(ebpf)?, self.interface, way, PRIORITY, handle)
    }

    /// Removes the filter, if the interface has it.
    pub fn detach(&self) {
        let (parent, handle) = (TcAttachType::Ingress.into(), self.handle.into());
        let name = CString::new(self.interface).unwrap_or_default();
        match SchedClassifierLink::attached(&name, parent, PRIORITY, handle, None) {
            Ok(link) => drop(link.detach()),
            Err(error) => tracing::debug!(self.interface, %error, "no filter to remove"),
        }
    }
}

fn program(ebpf: &mut Ebpf) -> Result<&mut SchedClassifier> {
    let program = ebpf.program_mut(PROGRAM).context("it has no program")?;
    Ok(program.try_into()?)
}
