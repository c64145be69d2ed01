//! The names behind the addresses that a container has resolved lately.

use std::collections::VecDeque;
use std::net::IpAddr;

/// How many pairs of an address and a name are kept.
const CAPACITY: usize = 1024;

/// Addresses with their names.
pub type Pairs = VecDeque<(IpAddr, String)>;

/// A container's lookups.
#[derive(Clone, Debug, Default)]
pub struct SeenNames {
    /// The latest pairs come first.
    pub pairs: Pairs,
    /// Whether these are all lookups since the container's start.
    pub is_complete: bool,
    /// Whether it has also asked for records such as SRV or MX.
    pub has_other_types: bool,
}

impl SeenNames {
    /// Adds the addresses of a response. Returns true if one is new for this name.
    pub fn insert(&mut self, name: &str, ips: impl Iterator<Item = IpAddr>) -> bool {
        let mut has_new = false;
        for ip in ips.take(CAPACITY + 1) {
            let known = self
                .pairs
                .iter()
                .position(|(other, its_name)| *other == ip && its_name == name);
            has_new |= known.is_none();
            let pair = known.and_then(|index| self.pairs.remove(index));
            self.pairs
                .push_front(pair.unwrap_or_else(|| (ip, name.to_owned())));
        }
        self.is_complete &= self.pairs.len() <= CAPACITY;
        self.pairs.truncate(CAPACITY);
        has_new
    }

    /// The names of an address, the latest first.
    pub fn names_of(&self, ip: IpAddr) -> impl Iterator<Item = String> {
        let pairs = self.pairs.iter().filter(move |(other, _)| *other == ip);
        pairs.map(|(_, name)| name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_release_0_6_0_wrote_is_read() {
        let pairs: Pairs = crate::samples::load("8dbaa35b/lookups", "36");
        assert_eq!(
            pairs,
            [(IpAddr::from([203, 0, 113, 9]), "outside.example".to_owned())]
        );
    }
}
