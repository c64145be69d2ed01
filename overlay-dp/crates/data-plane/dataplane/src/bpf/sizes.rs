//! Fits the largest maps to the machine's memory.

use overlay_common::layout::names;
use overlay_common::sizes;

/// A machine with this much memory, in bytes, has maps of full size. Empty, these take 140 MiB.
const ENOUGH: u64 = 4 << 30;
/// Maps are made smaller by this factor at most.
const MOST: u64 = 8;

/// The maps that take megabytes even when they are empty, and their full sizes.
const LARGEST: [(&str, u32); 6] = [
    (names::FDB, sizes::FDB),
    (names::NEIGHBOURS, sizes::NEIGHBOURS),
    (names::SLOTS, sizes::SLOTS),
    (names::CT_ANSWERED, sizes::ANSWERED),
    (names::CT_TRANSIENT, sizes::TRANSIENT),
    (names::HANDSHAKES, sizes::HANDSHAKES),
];

/// The largest maps, with the numbers of entries that they get on this machine, or with `small` on
/// the smallest. One that is pinned already keeps its size.
pub(super) fn here(small: bool) -> impl Iterator<Item = (&'static str, u32)> {
    let memory = memory(small);
    LARGEST
        .into_iter()
        .map(move |(name, full)| (name, fitting(full, memory)))
}

/// The number of established connections that a new conntrack table has room for, likewise.
pub(super) fn connections(small: bool) -> u32 {
    fitting(sizes::CONNECTIONS, memory(small))
}

/// The memory, in bytes, that the maps are fitted to.
fn memory(small: bool) -> u64 {
    let system = rustix::system::sysinfo();
    match small {
        true => ENOUGH / MOST,
        false => system.totalram as u64 * u64::from(system.mem_unit),
    }
}

/// Halves the size with each halving of the memory below [`ENOUGH`].
fn fitting(full: u32, memory: u64) -> u32 {
    // The kernel keeps some for itself, so a machine with 1 GiB reports less.
    let factor = (ENOUGH / memory.next_power_of_two()).clamp(1, MOST);
    full / factor as u32
}

#[cfg(test)]
mod tests {
    use super::fitting;

    #[test]
    fn small_machines_get_small_maps() {
        let sizes =
            [64_000, 16_000, 3_900, 1_900, 950, 480, 230].map(|mib| fitting(1 << 20, mib << 20));
        assert_eq!(sizes.map(|size| (1 << 20) / size), [1, 1, 1, 2, 4, 8, 8]);
    }
}
