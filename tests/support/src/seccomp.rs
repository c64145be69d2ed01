//! Imitates a kernel that lacks a feature. The unsafe code is for a system call.

use std::io;

/// Makes `socket(AF_XDP)` fail in this thread, and in the threads and processes that it starts from now on.
///
/// # Errors
/// Fails if the kernel refuses the filter.
pub fn hide_af_xdp() -> io::Result<()> {
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const SKIP_UNLESS: u32 = libc::BPF_JMP | libc::BPF_JEQ;
    let mut filter = [
        (LOAD, std::mem::offset_of!(libc::seccomp_data, nr) as u32, 0),
        (SKIP_UNLESS, libc::SYS_socket as u32, 3),
        (
            LOAD,
            std::mem::offset_of!(libc::seccomp_data, args) as u32,
            0,
        ),
        (SKIP_UNLESS, libc::AF_XDP as u32, 1),
        (
            libc::BPF_RET,
            libc::SECCOMP_RET_ERRNO | libc::EAFNOSUPPORT as u32,
            0,
        ),
        (libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ]
    .map(|(code, k, jf)| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    });
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    // SAFETY: the program and its instructions outlive the call, which copies them.
    match unsafe {
        libc::prctl(
            libc::PR_SET_SECCOMP,
            libc::c_ulong::from(libc::SECCOMP_MODE_FILTER),
            &raw const program,
        )
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
