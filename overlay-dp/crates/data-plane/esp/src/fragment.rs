//! Fragmentation inside the tunnel. Each fragment is an ESP packet of its own, so it is authenticated
//! before it takes any memory, and NATs and relays see no IP fragments.
//!
//! ```text
//!  0 .. 7   8       9       10 ..
//! +--------+-------+-------+------------------------------+
//! | id     | index | count | a part of the VXLAN datagram |
//! +--------+-------+-------+------------------------------+
//! ```

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use overlay_common::counters::DropReason;
use overlay_common::wire::{ETH_LEN, IPV6_LEN, UDP_LEN, VXLAN_LEN};

/// ESP's next header for a fragment (RFC 3692).
pub(crate) const NEXT_HEADER: u8 = 253;
pub(crate) const HEADER_LEN: usize = 10;
/// The largest frame of the crypt link needs this many on a path of 1280 bytes.
const MAX_FRAGMENTS: usize = 4;
/// More than any path carries.
const MAX_FRAGMENT_LEN: usize = 1500;
/// The number of incomplete datagrams that are kept. Beyond that, the oldest is dropped.
const MAX_PENDING: usize = 256;

/// No key outlives the process, so no id recurs with one. Reassembly therefore needs no timer.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// A part of a frame, for [`seal_fragment`](crate::frame::seal_fragment).
pub struct Fragment<'a> {
    pub(crate) frame: &'a [u8],
    pub(crate) header: [u8; HEADER_LEN],
    pub(crate) data: &'a [u8],
}

/// Splits a VXLAN frame for a path address. No fragment takes more room than an inner packet of `mtu`
/// bytes. They are of equal size, which lets GSO send them together.
pub fn split(frame: &[u8], mtu: usize) -> impl Iterator<Item = Fragment<'_>> {
    let datagram = frame.get(ETH_LEN + IPV6_LEN..).unwrap_or_default();
    let room = mtu + UDP_LEN + VXLAN_LEN + ETH_LEN - HEADER_LEN;
    let count = datagram.len().div_ceil(room).clamp(1, MAX_FRAGMENTS);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let parts = datagram.chunks(datagram.len().div_ceil(count).max(1));
    parts.zip(0..).map(move |(data, index)| {
        let mut header = [0; HEADER_LEN];
        let (id_field, position) = header.split_at_mut(id.len());
        id_field.copy_from_slice(&id);
        position.copy_from_slice(&[index, count as u8]);
        Fragment {
            frame,
            header,
            data,
        }
    })
}

/// The datagrams of which fragments are missing, oldest first.
#[derive(Default)]
pub struct Reassembly(VecDeque<Pending>);

struct Pending {
    /// The SPI, the id and the number of fragments.
    key: (u32, [u8; 8], usize),
    parts: [Vec<u8>; MAX_FRAGMENTS],
}

impl Reassembly {
    /// Takes a fragment that the key `spi` has decrypted. Returns the datagram once it is complete.
    pub(crate) fn add(&mut self, spi: u32, fragment: &[u8]) -> Result<Option<Vec<u8>>, DropReason> {
        let split = fragment.split_first_chunk::<HEADER_LEN>();
        let (&[id @ .., index, count], data) = split.ok_or(DropReason::MalformedEsp)?;
        let (index, count) = (usize::from(index), usize::from(count));
        if index >= count || count > MAX_FRAGMENTS || data.len() > MAX_FRAGMENT_LEN {
            return Err(DropReason::MalformedEsp);
        }
        let key = (spi, id, count);
        let known = self.0.iter().rposition(|pending| pending.key == key);
        let known = known.and_then(|at| self.0.remove(at));
        let mut parts = known.map(|pending| pending.parts).unwrap_or_default();
        parts[index] = data.to_vec();
        if !parts[..count].iter().any(Vec::is_empty) {
            return Ok(Some(parts.concat()));
        }
        if self.0.len() == MAX_PENDING {
            self.0.pop_front();
        }
        self.0.push_back(Pending { key, parts });
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use overlay_common::wire::OUTER_V6_LEN;

    use super::*;

    fn fragments(frame: &[u8], mtu: usize) -> Vec<Vec<u8>> {
        split(frame, mtu)
            .map(|it| [&it.header, it.data].concat())
            .collect()
    }

    #[test]
    fn fragments_fit_and_are_joined_in_any_order() {
        let mut reassembly = Reassembly::default();
        let bytes: Vec<u8> = (0..=250).cycle().take(4000).collect();
        // A line of 1280 over IPv6 and over IPv4, a mobile one, DS-Lite, PPPoE and Ethernet.
        for mtu in [1152, 1172, 1248, 1352, 1384, 1392] {
            for len in mtu + 1..3400 {
                let frame = &bytes[..OUTER_V6_LEN + ETH_LEN + len];
                let mut all = fragments(frame, mtu);
                assert!(
                    all.iter()
                        .all(|it| it.len() <= mtu + UDP_LEN + VXLAN_LEN + ETH_LEN)
                );
                let last = all.swap_remove(len % all.len());
                assert!(all.iter().all(|it| reassembly.add(1, it) == Ok(None)));
                assert_eq!(reassembly.add(2, &last), Ok(None), "another sender's");
                assert_eq!(
                    reassembly.add(1, &last).unwrap().unwrap(),
                    frame[ETH_LEN + IPV6_LEN..]
                );
                assert!(reassembly.0.len() <= MAX_PENDING);
            }
        }
    }

    #[test]
    fn impossible_fragments_are_refused() {
        for (index, count, len) in [(0, 0, 20), (2, 2, 20), (4, 5, 20), (0, 2, 9), (0, 2, 2000)] {
            let mut fragment = vec![0, 0, 0, 0, 0, 0, 0, 0, index, count];
            fragment.resize(len, 0);
            assert!(Reassembly::default().add(1, &fragment).is_err());
        }
    }
}
