//! Crashes at every write, on disks that keep what a real one may keep, and in virtual time.
//!
//! `PROPTEST_RNG_SEED` chooses what happens, and `OVERLAY_DP_CRASHES` how often.

mod disk;
mod lease;
mod lost;
mod managers;
mod store;
mod written;

use std::str::FromStr;

fn setting<T: FromStr>(name: &str, default: T) -> T {
    let value = std::env::var(name).ok();
    value.and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// What happens in run `n` depends on this alone.
fn seed(n: u64) -> u64 {
    (setting::<u64>("PROPTEST_RNG_SEED", 1) << 32) + n
}

/// How many crashes to try.
fn crashes(default: u64) -> u64 {
    setting("OVERLAY_DP_CRASHES", default)
}
