//! The groups of clients for which a published port's paths are compared. No I/O.

use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::IpNetwork;

use super::connection::{Endpoint, Entrance, Interface, Outside};
use super::logic::{ALWAYS, Block, Cond, Logic};
use crate::nftables::Family;

/// An interface of the host with containers behind it.
#[derive(Clone, Debug)]
pub struct Bridge {
    /// The interface.
    pub interface: Interface,
    /// The containers' subnet, with the host's address in it if there is one.
    pub address: IpNetwork,
}

/// A group of clients whose connections take the same route through the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Who they are.
    pub kind: OriginKind,
    /// The interface on which their connections arrive.
    pub input: Interface,
    /// Their own addresses.
    pub sources: IpNetwork,
    /// The host's address that they connect to. `None` stands for all that it may ever have.
    pub address: Option<IpAddr>,
}

/// The kinds of [`Origin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OriginKind {
    /// Other machines, at an address that their interface has now.
    Outside,
    /// Other machines, at any other address, such as a floating one that another node holds.
    OtherAddress,
    /// The host's containers.
    Containers,
    /// The host's own programs. Only their IPv4 connections are compared.
    Host,
}

impl Origin {
    /// All groups of a host's clients, in the order of their kinds.
    pub fn all(outside: &Outside, bridges: &[Bridge]) -> Vec<Origin> {
        let program = |source: IpAddr| Origin {
            kind: OriginKind::Host,
            input: Interface::loopback(),
            sources: source.into(),
            address: source.is_loopback().then_some(source),
        };
        let mut all = vec![program(Ipv4Addr::LOCALHOST.into())];
        for Entrance { input, address } in &outside.entrances {
            let remote = |kind, destination| Origin {
                kind,
                input: input.clone(),
                sources: Endpoint::any(Family::of(*address)).addresses,
                address: destination,
            };
            all.push(remote(OriginKind::Outside, Some(*address)));
            let elsewhere = remote(OriginKind::OtherAddress, None);
            if !all.contains(&elsewhere) {
                all.push(elsewhere);
            }
            all.extend(address.is_ipv4().then(|| program(*address)));
        }
        all.extend(bridges.iter().map(|bridge| Origin {
            kind: OriginKind::Containers,
            input: bridge.interface.clone(),
            sources: bridge.address,
            address: None,
        }));
        all.sort_by_key(|origin| origin.kind);
        all
    }

    /// The IP version.
    pub fn family(&self) -> Family {
        Family::of(self.sources.ip())
    }

    /// Whether the clients run on the host, in containers or not.
    pub fn is_local(&self) -> bool {
        matches!(self.kind, OriginKind::Containers | OriginKind::Host)
    }

    /// The condition that the client's address is one of this group.
    pub(super) fn clients(&self, logic: &mut Logic, outside: &Outside) -> Cond {
        if self.is_local() {
            logic.is_in_subnet(Block::Client, self.sources)
        } else {
            outside.clients(logic, self.family())
        }
    }

    /// The condition that the host's address is one that this group connects to.
    pub(super) fn destinations(&self, logic: &mut Logic, outside: &Outside) -> Cond {
        if self.address.is_some() {
            return ALWAYS;
        }
        let unicast = logic.is_unicast(Block::Host, self.family());
        let present = outside
            .entrances_of(self.family())
            .filter(|entrance| entrance.input == self.input)
            .map(|entrance| IpNetwork::from(entrance.address));
        logic.except_subnets(unicast, Block::Host, present)
    }
}
