//! The Internet checksum (RFC 1071) over headers of a fixed size.

/// Folds a sum of 16-bit words to 16 bits, and adds the carries.
#[inline(always)]
pub const fn fold(mut sum: u32) -> u16 {
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    sum as u16
}

/// The one's complement sum of `N` bytes as big-endian 16-bit words. `N` must be even.
#[inline(always)]
pub const fn sum<const N: usize>(bytes: &[u8; N]) -> u32 {
    u16::from_be(native_sum(bytes)) as u32
}

/// What replacing `old` with `new` adds to a sum, in the byte order of memory (RFC 1624, equation 3).
#[inline(always)]
pub const fn difference<const N: usize>(old: &[u8; N], new: &[u8; N]) -> u16 {
    fold(!native_sum(old) as u32 + native_sum(new) as u32)
}

/// Adds the words as they are in memory, which only affects the byte order of the result (RFC 1071
/// section 2.B).
#[inline(always)]
const fn native_sum<const N: usize>(bytes: &[u8; N]) -> u16 {
    const { assert!(N.is_multiple_of(2)) }
    let mut sum: u64 = 0;
    let mut rest = bytes.as_slice();
    while let Some((word, more)) = rest.split_first_chunk() {
        sum += u32::from_ne_bytes(*word) as u64;
        rest = more;
    }
    if let Some(half) = rest.first_chunk() {
        sum += u16::from_ne_bytes(*half) as u64;
    }
    sum = (sum & 0xffff_ffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    fold(sum as u32)
}

/// Updates a checksum after one of the 16-bit words that it covers has changed (RFC 1624,
/// equation 3).
#[inline(always)]
pub const fn update(checksum: u16, old: u16, new: u16) -> u16 {
    !fold((!checksum) as u32 + (!old) as u32 + new as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An example header, whose checksum is known to be 0xb861.
    const HEADER: [u8; 20] = [
        0x45, 0, 0, 0x73, 0, 0, 0x40, 0, 0x40, 0x11, 0xb8, 0x61, 0xc0, 0xa8, 0, 1, 0xc0, 0xa8, 0,
        0xc7,
    ];

    #[test]
    fn a_valid_header_sums_to_all_ones() {
        assert_eq!(fold(sum(&HEADER)), 0xffff);
    }

    #[test]
    fn a_difference_leads_to_the_new_sum() {
        let mut changed = HEADER;
        changed[12..16].copy_from_slice(&[10, 255, 1, 2]);
        let difference = u16::from_be(difference(&HEADER, &changed));
        assert_eq!(
            fold(sum(&HEADER) + u32::from(difference)),
            fold(sum(&changed))
        );
    }

    #[test]
    fn update_equals_computing_again() {
        let mut changed = HEADER;
        changed[1] = 3;
        changed[10..12].fill(0);
        let again = !fold(sum(&changed));
        assert_eq!(update(0xb861, 0x4500, 0x4503), again);
    }
}
