//! How the kernel schedules this process.
#![allow(unsafe_code)]

use std::io;
use std::time::Duration;

/// The shortest time slice that the kernel grants.
const SHORT_SLICE: Duration = Duration::from_micros(100);

/// Asks for short time slices for the calling thread, or for the default. With short ones, it
/// preempts other threads when it wakes, but gets no larger share of the CPU. Kernels before 6.12
/// ignore this. A refusal is only logged, because it merely costs latency.
pub fn set_short_slices(is_short: bool) {
    if let Err(error) = set_slice(is_short) {
        let thread = std::thread::current();
        tracing::debug!(thread = thread.name(), %error, "can't set the time slice");
    }
}

fn set_slice(is_short: bool) -> io::Result<()> {
    // SAFETY: it consists of numbers, for which zeros are valid.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes at most the given size to `attr`, for which any bytes are valid.
    let read = unsafe {
        let size = size_of_val(&attr);
        libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attr, size, 0)
    };
    if read != 0 {
        return Err(io::Error::last_os_error());
    }
    attr.sched_runtime = if is_short {
        SHORT_SLICE.as_nanos() as u64
    } else {
        0
    };
    // SAFETY: the kernel only reads `attr`, up to the size that it has written there.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
