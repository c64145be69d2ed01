//! The capabilities that the agent needs.

use rustix::thread::{CapabilitySet, capabilities};

use crate::{Error, Result};

/// In this order, they are for: links, routes, XDP and tc; the AF_XDP socket; setns and mounting bpffs.
const NEEDED: [(CapabilitySet, &str); 3] = [
    (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"),
    (CapabilitySet::NET_RAW, "CAP_NET_RAW"),
    (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
];

/// `PROC_USER_INIT_INO` of the kernel.
const FIRST_USER_NAMESPACE: u64 = 0xefff_fffd;

/// Checks the calling thread's effective capabilities. CAP_BPF is not checked: CAP_SYS_ADMIN, which
/// is needed to enter containers' namespaces, includes it.
///
/// # Errors
/// Returns [`Error::Privileges`] with the missing ones, or [`Error::Unprivileged`].
pub fn check_privileges() -> Result<()> {
    let sets = capabilities(None).map_err(|e| Error::kernel("read the capabilities", e))?;
    let missing = missing(sets.effective);
    if !missing.is_empty() {
        return Err(Error::Privileges(missing));
    }
    // Only capabilities in the first user namespace count for eBPF.
    match rustix::fs::stat("/proc/self/ns/user") {
        Ok(namespace) if namespace.st_ino != FIRST_USER_NAMESPACE => Err(Error::Unprivileged),
        _ => Ok(()),
    }
}

fn missing(effective: CapabilitySet) -> Vec<String> {
    NEEDED
        .iter()
        .filter(|(capability, _)| !effective.contains(*capability))
        .map(|(_, name)| (*name).to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_ones_are_named() {
        assert!(missing(CapabilitySet::all()).is_empty());
        let error = Error::Privileges(missing(CapabilitySet::NET_ADMIN));
        assert_eq!(
            error.to_string(),
            "missing CAP_NET_RAW, CAP_SYS_ADMIN: run as root, or give the program these capabilities"
        );
    }
}
