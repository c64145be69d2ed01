//! Runs a frame through a loaded program without sending it (`BPF_PROG_TEST_RUN`). The program uses
//! the real maps and counters, but the resulting frame is discarded.

use anyhow::{Context, Result, bail};
use aya::programs::{Program, TestRun as _, TestRunOptions};
use overlay_common::counters::DropReason;
use overlay_common::layout::MARK_ADMITTED;
use overlay_common::punt::{self, Kind};
use overlay_common::wire::ETH_P_IP;
use overlay_core::datapath::HookKind;

use super::{Bpf, Site};

/// Room for headers, in bytes. This is more than any program adds.
const ROOM: usize = 256;
/// Minimum length of an Ethernet frame without FCS, in bytes.
const SHORTEST: usize = 60;

/// What a program tells the kernel to do with a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The frame goes to the host's network stack.
    Pass,
    /// The frame is dropped.
    Drop,
    /// The frame is sent to another interface.
    Redirect,
}

/// The result of a test run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestRunOutput {
    /// What the program returned.
    pub action: Action,
    /// The frame as the program has left it.
    pub bytes: Vec<u8>,
    /// The drop reasons counted during the run. Other frames may have caused some of them.
    pub drops: Vec<DropReason>,
}

impl Bpf {
    /// Runs a frame through the program for a site, as if it had been received on this interface.
    ///
    /// # Errors
    /// Fails if the kernel can't run the program with this frame.
    pub fn test_run(
        &mut self,
        site: Site,
        kind: HookKind,
        ifindex: u32,
        frame: &[u8],
    ) -> Result<TestRunOutput> {
        let tried = self.try_on(site, kind, ifindex, frame);
        // On Linux 6.1, real frames can interrupt the run on the same CPU. This may leave the
        // program's cache with parts of two entries, so invalidate it.
        self.maps.forget()?;
        tried
    }

    /// Whether punted frames reach the slow path's AF_XDP socket. An XSKMAP can't be read, so this
    /// tries it with a frame. If there is no socket, the frame counts as a drop.
    ///
    /// # Errors
    /// Fails if the kernel can't run the program with this frame.
    pub fn finds_socket(&self, far_ifindex: u32) -> Result<bool> {
        let mut frame = [0; SHORTEST];
        let marker = punt::encode(Kind::FromPort, None, far_ifindex, ETH_P_IP);
        frame[..marker.len()].copy_from_slice(&marker);
        let tried = self.try_on(Site::PuntFar, HookKind::Xdp, far_ifindex, &frame)?;
        Ok(matches!(tried.action, Action::Redirect | Action::Pass))
    }

    fn try_on(
        &self,
        site: Site,
        kind: HookKind,
        ifindex: u32,
        frame: &[u8],
    ) -> Result<TestRunOutput> {
        let name = site.program(kind);
        let program = self.programs.get(name);
        let program = program.with_context(|| format!("the program {name} is not loaded"))?;
        let mut out = vec![0; frame.len() + ROOM];
        let skb = sk_buff(ifindex);
        let md = xdp_md(ifindex, frame.len())?;
        let mut options = TestRunOptions {
            data_in: Some(frame),
            data_out: Some(&mut out),
            ..TestRunOptions::default()
        };
        let before = self.drops()?;
        let result = match program {
            Program::Xdp(program) => {
                options.ctx_in = Some(&md);
                program.test_run(options)
            }
            Program::SchedClassifier(program) => {
                options.ctx_in = Some(&skb);
                program.test_run(options)
            }
            _ => bail!("{name} is of another type"),
        }
        .with_context(|| format!("the kernel does not try {name} with such a frame"))?;
        let after = self.drops()?;
        out.truncate(usize::try_from(result.data_size_out)?);
        let drops = before.iter().zip(&after);
        Ok(TestRunOutput {
            action: match (kind, result.return_value) {
                (HookKind::Xdp, 1) | (HookKind::Tcx, 2) => Action::Drop,
                (HookKind::Xdp, 2) | (HookKind::Tcx, u32::MAX) => Action::Pass,
                (HookKind::Xdp, 4) | (HookKind::Tcx, 7) => Action::Redirect,
                (_, code) => bail!("{name} returned {code}"),
            },
            bytes: out,
            drops: drops
                .filter(|((_, before), (_, after))| after > before)
                .map(|((reason, _), _)| *reason)
                .collect(),
        })
    }
}

/// The kernel's `struct __sk_buff`, with the interface set, and marked as by our nftables table.
fn sk_buff(ifindex: u32) -> [u8; 192] {
    const MARK: usize = 8;
    const IFINDEX: usize = 40;
    let mut context = [0; 192];
    context[MARK..MARK + 4].copy_from_slice(&MARK_ADMITTED.to_ne_bytes());
    context[IFINDEX..IFINDEX + 4].copy_from_slice(&ifindex.to_ne_bytes());
    context
}

/// The kernel's `struct xdp_md`, with the frame's length and the interface.
fn xdp_md(ifindex: u32, len: usize) -> Result<[u8; 24]> {
    let mut context = [0; 24];
    context[4..8].copy_from_slice(&u32::try_from(len)?.to_ne_bytes());
    context[12..16].copy_from_slice(&ifindex.to_ne_bytes());
    Ok(context)
}
