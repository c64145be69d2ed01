//! Counts the frames that come out of the slow path.

use std::ffi::CString;
use std::path::PathBuf;

use anyhow::{Context, Result};
use aya::programs::{SchedClassifier, TcAttachType};
use overlay_common::counters::DropReason;
use overlay_common::layout::names;
use overlay_dataplane::bpf::Bpf;
use overlay_lab::Ns;

/// Counts and drops all frames for a container, before its network stack handles them. It uses the
/// program for frames from the agent, which drops all others.
pub struct Sink {
    bpf: Bpf,
}

impl Sink {
    pub fn new(container: &Ns, ifname: &str) -> Result<Sink> {
        let pins = PathBuf::from(format!("/sys/fs/bpf/ovl-sink-{}", std::process::id()));
        let bpf = Bpf::load(&pins, Default::default());
        // The maps live as long as they are open, so nothing is left behind, however this process ends.
        Bpf::unpin_all(&pins)?;
        let mut bpf = bpf?;
        let program = bpf.ebpf_mut()?.program_mut(names::AGENT_TC);
        let program: &mut SchedClassifier = program.context("no such program")?.try_into()?;
        program.load()?;
        container.within(|| Ok(program.attach(&CString::new(ifname)?, TcAttachType::Ingress)?))?;
        Ok(Sink { bpf })
    }

    /// The number of frames so far.
    pub fn frames(&self) -> Result<u64> {
        let drops = self.bpf.drops()?;
        let count = drops
            .iter()
            .find(|(reason, _)| *reason == DropReason::NotPunted);
        Ok(count.context("no such counter")?.1)
    }
}
