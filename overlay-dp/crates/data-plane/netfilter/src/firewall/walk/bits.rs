//! Comparisons and arithmetic on values that are only partly known. No I/O.

use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;

use crate::firewall::logic::{ALWAYS, Bits, Block, Cond, Logic, NEVER};
use crate::firewall::rule::octets;
use crate::nftables::Family;

/// A value that is known.
pub fn constant(bytes: &[u8]) -> Bits {
    (0..bytes.len() * 8)
        .map(|index| bit(bytes, index).into())
        .collect()
}

/// A lower and an upper bound of a value.
pub fn bounds(bits: &[Cond]) -> [Vec<u8>; 2] {
    let pack = |is_set: fn(Cond) -> bool| {
        let byte = |bits: &[Cond]| {
            bits.iter()
                .fold(0, |byte, bit| byte << 1 | u8::from(is_set(*bit)))
        };
        bits.chunks(8).map(byte).collect()
    };
    [pack(|bit| bit == ALWAYS), pack(|bit| bit != NEVER)]
}

impl Logic {
    /// Whether the first bytes of a value are in an inclusive range. Missing bytes count as zeros.
    pub fn within(&mut self, bits: &[Cond], first: &[u8], last: &[u8]) -> Cond {
        let (len, at) = (first.len() * 8, |index| *bits.get(index).unwrap_or(&NEVER));
        let mut common = 0;
        while common < len && bit(first, common) == bit(last, common) {
            if at(common) == (!bit(first, common)).into() {
                return NEVER;
            }
            common += 1;
        }
        let (mut above, mut below) = (ALWAYS, ALWAYS);
        for index in (common..len).rev() {
            above = if bit(first, index) {
                self.and(at(index), above)
            } else {
                self.or(at(index), above)
            };
            below = if bit(last, index) {
                self.select(at(index), below, ALWAYS)
            } else {
                self.and_not(below, at(index))
            };
        }
        (0..common).rfold(self.and(above, below), |rest, index| {
            if bit(first, index) {
                self.and(at(index), rest)
            } else {
                self.and_not(rest, at(index))
            }
        })
    }

    /// [`Logic::select`] for each bit. The result is as long as `otherwise`.
    pub fn select_bits(&mut self, condition: Cond, then: &[Cond], otherwise: &[Cond]) -> Bits {
        let pairs = then.iter().chain(std::iter::repeat(&NEVER)).zip(otherwise);
        pairs
            .map(|(then, otherwise)| self.select(condition, *then, *otherwise))
            .collect()
    }

    /// Any address of a subnet.
    pub fn address(&mut self, block: Block, subnet: IpNetwork) -> Bits {
        let (mut bits, known) = (constant(&octets(subnet.ip())), subnet.prefix().into());
        if known < bits.len() {
            let variables = self.block(block, bits.len());
            bits[known..].copy_from_slice(&variables[known..]);
        }
        bits
    }

    /// Whether a block's address is in a subnet.
    pub fn is_in_subnet(&mut self, block: Block, subnet: IpNetwork) -> Cond {
        let [first, last] = [subnet.network(), subnet.broadcast()].map(octets);
        let address = self.block(block, first.len() * 8);
        self.within(&address, &first, &last)
    }

    /// Narrows a condition to the case that a block's address is in none of these subnets.
    pub fn except_subnets(
        &mut self,
        condition: Cond,
        block: Block,
        subnets: impl Iterator<Item = IpNetwork>,
    ) -> Cond {
        subnets.fold(condition, |rest, subnet| {
            let is_inside = self.is_in_subnet(block, subnet);
            self.and_not(rest, is_inside)
        })
    }

    /// Whether a block's address is a routable unicast one.
    pub fn is_unicast(&mut self, block: Block, family: Family) -> Cond {
        let ranges = match family {
            Family::Ipv4 => [(1, 126), (128, 223)],
            // Global and unique local addresses.
            Family::Ipv6 => [(0x20, 0x3f), (0xfc, 0xfd)],
        };
        let first_byte = self.block(block, 8);
        let [one, other] = ranges.map(|(first, last)| self.within(&first_byte, &[first], &[last]));
        self.or(one, other)
    }

    /// Any position in a range of ports, and the condition that keeps it in the range.
    pub fn position(&mut self, block: Block, ports: &RangeInclusive<u16>) -> (Bits, Cond) {
        let last = ports.end().saturating_sub(*ports.start());
        let mut bits = self.block(block, 16);
        bits[..last.leading_zeros() as usize].fill(NEVER);
        let is_valid = self.within(&bits, &[0, 0], &last.to_be_bytes());
        (bits, is_valid)
    }

    /// The port at a [position](Logic::position) after `first`.
    pub fn port(&mut self, first: u16, position: &[Cond]) -> Bits {
        let (mut sum, mut carry) = (constant(&first.to_be_bytes()), NEVER);
        for (bit, added) in sum.iter_mut().zip(position).rev() {
            let differs = self.xor(*bit, *added);
            (*bit, carry) = (
                self.xor(differs, carry),
                self.select(differs, carry, *added),
            );
        }
        sum
    }

    /// Whether a value is as long as an address, and nothing is known about it.
    pub fn is_any_address(&self, bits: &[Cond]) -> bool {
        bits.len() >= 32 && bits.iter().all(|bit| self.as_variable(*bit).is_some())
    }
}

fn bit(bytes: &[u8], index: usize) -> bool {
    index / 8 < bytes.len() && bytes[index / 8] & 0x80 >> (index % 8) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_ports_is_compared_like_each_of_them() {
        let mut logic = Logic::default();
        let (position, is_valid) = logic.position(Block::ServerPort, &(1000..=1999));
        let port = logic.port(1000, &position);
        let matches = logic.within(&port, &1023_u16.to_be_bytes(), &1500_u16.to_be_bytes());
        for index in 0..1024 {
            assert_eq!(logic.at_port(is_valid, index), (index < 1000).into());
            assert_eq!(
                logic.at_port(matches, index),
                (23..=500).contains(&index).into()
            );
        }
    }

    #[test]
    fn conditions_turn_back_into_ranges_of_clients() {
        let mut logic = Logic::default();
        let (client, limit) = (logic.block(Block::Client, 32), logic.flag("limit".into()));
        let banned = logic.within(&client, &[0, 0, 0, 7], &[0, 0, 1, 2]);
        let passes = logic.and_not(limit, banned);
        let clients = logic.clients(passes);
        assert_eq!(
            logic.ranges(clients, 32, 2),
            Some(vec![0..=6, 259..=0xffff_ffff])
        );
        assert_eq!(logic.ranges(client[31], 32, 16), None);
        let all = 0..=u128::MAX;
        assert_eq!(logic.ranges(ALWAYS, 128, 1), Some(vec![all]));
    }
}
