//! Memory of this process.
#![allow(unsafe_code)]

/// Returns freed memory to the kernel. The C library otherwise keeps what lies between pieces that
/// are in use.
pub fn give_back() {
    // SAFETY: it only needs a heap that is intact, and may be called at any time by any thread.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Keeps the C library from holding on to large buffers that were freed.
///
/// By default, glibc raises both thresholds to the largest such buffer. Each thread's arena then
/// keeps up to 64 MiB, which [`give_back`] doesn't reach.
pub fn limit_retention() {
    #[cfg(target_env = "gnu")]
    for threshold in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the call takes only numbers, and locks the allocator.
        unsafe { libc::mallopt(threshold, 1 << 20) };
    }
}
