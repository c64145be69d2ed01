//! Assigns the slots of a service's table to its backends, with the consistent hashing of Google's
//! Maglev (Eisenbud et al., NSDI 2016, section 3.4).
//!
//! Each backend has its own order of preference for the slots. The backends take turns, and each
//! takes the first free slot in its order. So their numbers of slots differ by one at most, and
//! when a backend comes or goes, few slots move between the others. The result depends only on the
//! set of names, so all hosts compute the same table.

use overlay_core::fnv::fnv1a_64;

/// Returns the backend of each slot, as an index into `names`. The names must be unique, and
/// `slots` must be a prime number. Empty if there are no backends.
pub fn table<N: AsRef<str>>(names: &[N], slots: usize) -> Vec<usize> {
    if names.is_empty() || slots < 2 {
        return Vec::new();
    }
    // Sort by name, because hosts may learn of the backends in different orders.
    let mut turns: Vec<usize> = (0..names.len()).collect();
    turns.sort_by_key(|&i| names[i].as_ref());
    let mut orders: Vec<_> = turns
        .iter()
        .map(|&i| preferences(names[i].as_ref(), slots))
        .collect();
    let mut taken: Vec<Option<usize>> = vec![None; slots];
    let mut left = slots;
    'full: loop {
        for (turn, order) in turns.iter().zip(&mut orders) {
            // `slots` is prime, so it has no common divisor with the step, and each order contains
            // every slot.
            let free = order.take(slots).find(|slot| taken[*slot].is_none());
            if let Some(slot) = free {
                taken[slot] = Some(*turn);
                left -= 1;
            }
            if left == 0 {
                break 'full;
            }
        }
    }
    taken.into_iter().flatten().collect()
}

/// A backend's order of preference for the slots.
fn preferences(name: &str, slots: usize) -> impl Iterator<Item = usize> + use<> {
    let first = (hash(name, 0) % slots as u64) as usize;
    let step = (hash(name, 1) % (slots as u64 - 1)) as usize + 1;
    std::iter::successors(Some(first), move |slot| Some((slot + step) % slots))
}

/// FNV-1a, with a final mix because names often differ only in their last character.
fn hash(name: &str, seed: u8) -> u64 {
    let hash = fnv1a_64(std::iter::once(seed).chain(name.bytes()));
    let mixed = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    mixed ^ (mixed >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOTS: usize = 1021;

    fn names(count: usize) -> Vec<String> {
        (1..=count).map(|i| format!("web.{i}")).collect()
    }

    fn by_name(names: &[String]) -> Vec<&str> {
        let table = table(names, SLOTS);
        assert_eq!(table.len(), SLOTS);
        table.into_iter().map(|i| names[i].as_str()).collect()
    }

    #[test]
    fn all_have_the_same_share() {
        for count in [1, 2, 3, 7, 50, 200] {
            let names = names(count);
            let mut shares = vec![0; count];
            for i in table(&names, SLOTS) {
                shares[i] += 1;
            }
            let (min, max) = (shares.iter().min(), shares.iter().max());
            assert!(max.unwrap() - min.unwrap() <= 1, "{count}: {shares:?}");
        }
    }

    #[test]
    fn the_order_of_their_coming_does_not_matter() {
        let forth = names(9);
        let back: Vec<String> = forth.iter().rev().cloned().collect();
        assert_eq!(by_name(&forth), by_name(&back));
    }

    #[test]
    fn who_leaves_takes_little_with_it() {
        let all = names(10);
        for gone in 0..all.len() {
            let mut rest = all.clone();
            let left = rest.remove(gone);
            let (before, after) = (by_name(&all), by_name(&rest));
            let moved = before.iter().zip(&after).filter(|(b, a)| b != a);
            let moved = moved.filter(|(b, _)| **b != left).count();
            // A tenth of the slots was the removed backend's. Hardly any other slot should move.
            assert!(moved < SLOTS / 10, "{left}: {moved} of {SLOTS} moved");
        }
    }

    #[test]
    fn without_backends_there_is_no_table() {
        assert!(table::<&str>(&[], SLOTS).is_empty());
        // With more backends than slots, some backends get none.
        assert_eq!(table(&names(30), 7).len(), 7);
    }

    #[test]
    fn the_hash_is_the_same_in_all_releases() {
        assert_eq!(hash("web.1", 0), 0x6941_4f44_ce27_416c);
        assert_eq!(hash("web.1", 1), 0x8fa5_6eb0_9a5f_8c27);
    }
}
