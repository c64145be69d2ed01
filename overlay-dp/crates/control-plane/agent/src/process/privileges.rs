//! Limits the agent's privileges to those that it needs, before it starts its first thread. The
//! programs that it runs get no more.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use nix::unistd::Group;
use overlay_core::shell;
use rustix::io::Errno;
use rustix::process::{Resource, getgroups, getrlimit, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, Gid, capabilities, capability_is_in_bounding_set,
    remove_capability_from_bounding_set, set_capabilities, set_no_new_privs, set_thread_groups,
};
use seccompiler::{SeccompAction, SeccompFilter, apply_filter};

/// The group whose members may use the commands, if it exists.
pub const GROUP: &str = "overlay-dp";

/// The capabilities that stay. The unit's `CapabilityBoundingSet=` gives the reasons.
const NEEDED: CapabilitySet = CapabilitySet::NET_ADMIN
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_ADMIN)
    .union(CapabilitySet::SYS_PTRACE);

/// System calls that neither the agent nor `iptables` needs, and that SYS_ADMIN and SYS_PTRACE would
/// allow. All others stay allowed: if a library begins to use another system call, that must not
/// end the agent of a host in service.
const DENIED: &[i64] = &[
    // The kernel.
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_kexec_load,
    libc::SYS_reboot,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_acct,
    libc::SYS_quotactl,
    libc::SYS_syslog,
    libc::SYS_vhangup,
    libc::SYS_personality,
    // The clock and the host's names.
    libc::SYS_settimeofday,
    libc::SYS_clock_settime,
    libc::SYS_clock_adjtime,
    libc::SYS_adjtimex,
    libc::SYS_sethostname,
    libc::SYS_setdomainname,
    // Other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_process_madvise,
    libc::SYS_pidfd_getfd,
    libc::SYS_kcmp,
    libc::SYS_migrate_pages,
    libc::SYS_move_pages,
    // Files by handle, other root directories.
    libc::SYS_open_by_handle_at,
    libc::SYS_chroot,
    libc::SYS_pivot_root,
    libc::SYS_fanotify_init,
    // Keys.
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    // Often affected by vulnerabilities in the kernel.
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_iopl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ioperm,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_modify_ldt,
];

/// The ID of the group given with `--group`, or else of the default one if it exists.
///
/// # Errors
/// Returns an error if the given group doesn't exist.
pub fn group(wanted: Option<&str>) -> Result<Option<u32>> {
    let name = wanted.unwrap_or(GROUP);
    let found = match Group::from_name(name) {
        // Minimal images have no /etc/group.
        Err(nix::Error::ENOENT) => None,
        found => found.with_context(|| format!("can't look up group '{name}'"))?,
    };
    if found.is_none() && wanted.is_some() {
        bail!(
            "there is no group '{name}': make it with 'groupadd --system {}'",
            shell::quote(name)
        );
    }
    Ok(found.map(|group| group.gid.as_raw()))
}

/// Gives up what the agent doesn't need. First makes it a member of `group`, so that it can give
/// its socket to that group without CAP_CHOWN. The process must have only one thread, because
/// others would keep all privileges.
///
/// # Errors
/// Returns an error if the kernel refuses.
pub fn reduce(group: Option<u32>) -> Result<()> {
    if let Some(group) = group {
        join(group)?;
    }
    raise_open_files();
    overlay_host::memory::limit_retention();
    let before = capabilities(None).context("can't read this process's capabilities")?;
    // If the limit for locked memory can't be raised, AF_XDP's rings need the capability to ignore
    // it.
    let needed = match overlay_xsk::raise_memlock() {
        true => NEEDED,
        false => NEEDED.union(CapabilitySet::IPC_LOCK),
    };
    if before.effective.contains(CapabilitySet::SETPCAP) {
        for capability in CapabilitySet::all().difference(needed).iter() {
            // Older kernels don't know all of them.
            if capability_is_in_bounding_set(capability) == Ok(true) {
                remove_capability_from_bounding_set(capability)
                    .context("can't limit the capabilities")?;
            }
        }
    }
    let kept = CapabilitySets {
        effective: before.effective & needed,
        permitted: before.permitted & needed,
        inheritable: CapabilitySet::empty(),
    };
    set_capabilities(None, kept).context("can't give up capabilities")?;
    set_no_new_privs(true).context("can't give up getting new privileges")?;
    deny().context("can't deny system calls")
}

/// Raises the soft limit for open files, often 1024, to the hard one. Each forwarded DNS query and
/// each published port has a socket.
fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // The agent also works with the lower limit.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Makes this process a member of a group, if it is allowed to.
fn join(group: u32) -> Result<()> {
    let mut groups = getgroups().context("can't read this process's groups")?;
    let group = Gid::from_raw(group);
    if groups.contains(&group) {
        return Ok(());
    }
    groups.push(group);
    match set_thread_groups(&groups) {
        // If this matters, giving the socket to the group fails as well, and that is reported.
        Ok(()) | Err(Errno::PERM) => Ok(()),
        Err(error) => Err(error).context("can't become a member of the group"),
    }
}

/// Denies [`DENIED`] to this thread and those that it starts.
fn deny() -> Result<()> {
    #[cfg(target_arch = "x86_64")]
    deny_x32()?;
    let rules: BTreeMap<i64, Vec<_>> = DENIED.iter().map(|call| (*call, Vec::new())).collect();
    let denied = SeccompAction::Errno(libc::EPERM as u32);
    let arch = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, denied, arch)?;
    let program: seccompiler::BpfProgram = filter.try_into()?;
    Ok(apply_filter(&program)?)
}

/// Denies the system calls of the x32 ABI. They do the same as the others, but have other numbers,
/// which [`DENIED`] doesn't list.
#[cfg(target_arch = "x86_64")]
fn deny_x32() -> seccompiler::Result<()> {
    /// The kernel's `__X32_SYSCALL_BIT`: the numbers begin here.
    const FIRST: u32 = 0x4000_0000;
    let step = |code: u32, jt, jf, k| seccompiler::sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    apply_filter(&[
        // The number is at the beginning of `struct seccomp_data`.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 0, 1, FIRST),
        step(
            libc::BPF_RET | libc::BPF_K,
            0,
            0,
            libc::SECCOMP_RET_ERRNO | libc::EPERM as u32,
        ),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ])
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// The error of a system call in a thread with the filters, which can't be removed again.
    fn refused(number: i64) -> Option<i32> {
        let call = move || {
            set_no_new_privs(true).unwrap();
            deny().unwrap();
            // SAFETY: the calls below only read, and this argument is a number for all of them.
            let done = unsafe { libc::syscall(number, 0xffff_ffff_u64) };
            (done == -1).then(|| io::Error::last_os_error().raw_os_error().unwrap())
        };
        std::thread::spawn(call).join().unwrap()
    }

    #[test]
    fn a_denied_call_is_denied_by_any_number() {
        assert_eq!(refused(libc::SYS_getpid), None);
        // With this argument, it only says what is set.
        assert_eq!(refused(libc::SYS_personality), Some(libc::EPERM));
        #[cfg(target_arch = "x86_64")]
        for number in [libc::SYS_getpid, libc::SYS_personality] {
            assert_eq!(refused(0x4000_0000 | number), Some(libc::EPERM));
        }
    }
}
