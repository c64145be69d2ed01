//! Gives each TCP client of a gateway an IPv4 address of its own in the private stack, whatever its
//! network and address family. No I/O.

use std::collections::{HashMap, VecDeque};
use std::net::Ipv4Addr;

/// The addresses are in 10.0.0.0/8, which has far more than all ports together can hold.
const BASE: u32 = Ipv4Addr::new(10, 0, 0, 0).to_bits();
const SIZE: u32 = 1 << 24;
/// Maximum number of source addresses of one port. A further one replaces the least recently used.
const PER_PORT: usize = 16;

/// The translations in both directions.
pub struct Nat<C> {
    /// By ifindex. The most recently used comes first.
    ports: HashMap<u32, VecDeque<(C, Ipv4Addr)>>,
    clients: HashMap<Ipv4Addr, C>,
    /// Addresses are used in turn, so that no client inherits the connections of another.
    last: u32,
}

impl<C: Copy + PartialEq> Nat<C> {
    /// Creates an empty table.
    pub fn new() -> Nat<C> {
        Nat {
            ports: HashMap::new(),
            clients: HashMap::new(),
            last: 0,
        }
    }

    /// The address of a client behind a port. A new client gets one.
    pub fn address_of(&mut self, ifindex: u32, client: C) -> Ipv4Addr {
        let entries = self.ports.entry(ifindex).or_default();
        let known = entries.iter().position(|(it, _)| *it == client);
        let address = match known.and_then(|at| entries.remove(at)) {
            Some((_, address)) => address,
            None => loop {
                self.last = (self.last + 1) % SIZE;
                let address = Ipv4Addr::from_bits(BASE + self.last);
                if !self.clients.contains_key(&address) {
                    break address;
                }
            },
        };
        self.clients.insert(address, client);
        entries.push_front((client, address));
        for (_, oldest) in entries.drain(PER_PORT.min(entries.len())..) {
            self.clients.remove(&oldest);
        }
        address
    }

    /// The client with this address.
    pub fn client_at(&self, address: Ipv4Addr) -> Option<C> {
        self.clients.get(&address).copied()
    }

    /// Forgets the clients behind a port.
    pub fn remove_port(&mut self, ifindex: u32) {
        for (_, address) in self.ports.remove(&ifindex).unwrap_or_default() {
            self.clients.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_with_many_addresses_only_displaces_its_own_idle_ones() {
        let mut nat = Nat::new();
        let [other, busy, idle] =
            [(1, 0), (2, 1), (2, 2)].map(|(port, it)| nat.address_of(port, it));
        for client in 3..100 {
            nat.address_of(2, client);
            assert_eq!(nat.address_of(2, 1), busy);
        }
        assert_eq!((nat.client_at(other), nat.client_at(idle)), (Some(0), None));
        assert_eq!(nat.clients.len(), 1 + PER_PORT);
        nat.remove_port(2);
        assert_eq!((nat.clients.len(), nat.ports.len()), (1, 1));
    }

    #[test]
    fn an_address_in_use_is_skipped_in_the_next_round() {
        let mut nat = Nat::new();
        let first = nat.address_of(1, 'a');
        nat.last = SIZE - 1;
        assert!(['b', 'c'].iter().all(|it| nat.address_of(1, *it) != first));
        assert_eq!(nat.client_at(first), Some('a'));
    }
}
