//! Atomic operations on words that several CPUs change. The compiler has none for this target, but
//! the kernel has supported them since Linux 5.12.

use core::arch::asm;

/// Writes `new` to a word if its value is `old`. Returns the value before.
///
/// # Safety
/// `word` must point to an aligned u64 in a map.
#[inline(always)]
pub unsafe fn compare_exchange(word: *mut u64, old: u64, new: u64) -> u64 {
    let found;
    // SAFETY: one instruction, which reads and writes the word, as the caller promises, and r0.
    unsafe {
        asm!(
            "r0 = cmpxchg_64({word} + 0, r0, {new})",
            word = in(reg) word,
            new = in(reg) new,
            inlateout("r0") old => found,
            options(nostack),
        );
    }
    found
}

/// Writes `new` to a word, and returns the value before. This is also a memory barrier.
///
/// # Safety
/// `word` must point to an aligned u64 in a map.
#[inline(always)]
pub unsafe fn exchange(word: *mut u64, new: u64) -> u64 {
    let old;
    // SAFETY: one instruction, which reads and writes the word, as the caller promises.
    unsafe {
        asm!(
            "{value} = xchg_64({word} + 0, {value})",
            word = in(reg) word,
            value = inlateout(reg) new => old,
            options(nostack),
        );
    }
    old
}

/// Adds `change` to a word.
///
/// # Safety
/// `word` must point to an aligned i64 in a map.
#[inline(always)]
pub unsafe fn add(word: *mut i64, change: i64) {
    // SAFETY: one instruction, which reads and writes the word, as the caller promises.
    unsafe {
        asm!(
            "lock *(u64 *)({word} + 0) += {change}",
            word = in(reg) word,
            change = in(reg) change,
            options(nostack),
        );
    }
}

/// Adds `change` to a word, and returns the value before.
///
/// # Safety
/// `word` must point to an aligned u64 in a map.
#[inline(always)]
pub unsafe fn fetch_add(word: *mut u64, change: u64) -> u64 {
    let old;
    // SAFETY: one instruction, which reads and writes the word, as the caller promises.
    unsafe {
        asm!(
            "{value} = atomic_fetch_add((u64 *)({word} + 0), {value})",
            word = in(reg) word,
            value = inlateout(reg) change => old,
            options(nostack),
        );
    }
    old
}
