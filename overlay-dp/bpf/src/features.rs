//! Checks what the kernel can do by trying it. Its version says little, because distributions
//! backport BPF features.

use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use aya::programs::{ProgramType, SchedClassifier, TcAttachType};
use aya::sys::{BpfHelper, is_helper_supported};

/// The newest helpers that the programs call.
const HELPERS: [(ProgramType, BpfHelper); 5] = {
    use BpfHelper as H;
    use ProgramType::{SchedClassifier, Xdp};
    [
        (SchedClassifier, H::BPF_FUNC_redirect_neigh),
        (SchedClassifier, H::BPF_FUNC_redirect_peer),
        (SchedClassifier, H::BPF_FUNC_ktime_get_coarse_ns),
        (Xdp, H::BPF_FUNC_xdp_get_buff_len),
        (Xdp, H::BPF_FUNC_xdp_store_bytes),
    ]
};

/// Checks that the kernel has what the programs need.
///
/// # Errors
/// Names what it lacks.
pub fn require_features() -> Result<()> {
    let types = std::fs::read_to_string("/proc/filesystems").context("can't read /proc")?;
    ensure!(
        types.split_whitespace().any(|name| name == "bpf"),
        "the kernel has no eBPF: use one with CONFIG_BPF_SYSCALL"
    );
    let mut missing = Vec::new();
    for (program, helper) in HELPERS {
        if !is_helper_supported(program, helper)
            .context("can't load eBPF programs; in a container, use --privileged")?
        {
            missing.push(format!("{helper:?}").replace("BPF_FUNC_", "bpf_"));
        }
    }
    ensure!(
        missing.is_empty(),
        "kernel {} lacks the eBPF helpers {}: use Linux 6.1 or newer",
        overlay_host::kernel::release(),
        missing.join(", ")
    );
    Ok(())
}

/// Whether the kernel has tcx links.
pub(super) fn has_tcx() -> bool {
    static HAS_TCX: LazyLock<bool> =
        LazyLock::new(|| SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok());
    *HAS_TCX
}
