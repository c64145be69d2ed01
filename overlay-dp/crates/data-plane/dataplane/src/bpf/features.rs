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
        "kernel {} lacks the eBPF helpers {}: {}",
        overlay_host::kernel::release(),
        missing.join(", "),
        upgrade_advice(&std::fs::read_to_string("/proc/version").unwrap_or_default())
    );
    Ok(())
}

/// How to replace the kernel that /proc/version describes. In a container, /etc/os-release would
/// name the image's distribution.
fn upgrade_advice(version: &str) -> &'static str {
    if version.starts_with("Linux version 5.15.") && version.contains("-Ubuntu ") {
        "use Linux 6.1 or newer; on Ubuntu 22.04, install the HWE kernel with \
         'apt install linux-generic-hwe-22.04', and reboot"
    } else {
        "use Linux 6.1 or newer"
    }
}

/// Whether the kernel has tcx links.
pub(super) fn has_tcx() -> bool {
    static HAS_TCX: LazyLock<bool> =
        LazyLock::new(|| SchedClassifier::query_tcx(c"lo", TcAttachType::Ingress).is_ok());
    *HAS_TCX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ubuntus_linux_5_15_is_pointed_to_the_hwe_kernel() {
        for (kernel, has_hwe) in [
            ("5.15.0-91-generic (gcc 11.4.0) #101-Ubuntu SMP", true),
            ("5.4.0-169-generic (gcc 9.4.0) #187-Ubuntu SMP", false),
            ("5.15.60 (gcc (Ubuntu 11.4.0-1ubuntu1~22.04)) #1 SMP", false),
            ("5.10.0-28-amd64 (gcc-10) #1 SMP Debian 5.10.209-2", false),
        ] {
            let advice = upgrade_advice(&format!("Linux version {kernel}"));
            assert_eq!(advice.contains("hwe-22.04"), has_hwe, "{kernel}");
        }
    }
}
