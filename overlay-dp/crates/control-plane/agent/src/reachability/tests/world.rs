//! A table with a simulated underlay and a simulated SWIM.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use overlay_cluster::{Member, MemberState};
use overlay_common::echo::{Answer, Says};
use overlay_core::model::{Host, HostId, MacAddr, is_path_addr};

use crate::reachability::table::PeerTable;
use crate::reachability::{Action, Hop, PeerStatus, Route};

pub const PEER: HostId = HostId(2);
pub const PRIVATE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 0, 2));
pub const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 0, 254));
pub const PUBLIC: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 2));
const STEP_MS: u64 = 10;

pub fn host(id: HostId, vtep: IpAddr) -> Host {
    Host {
        id,
        name: format!("host{}", id.0),
        vtep,
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: false,
    }
}

pub fn via(gateway: IpAddr, is_resolved: bool) -> Route {
    let hop = Some(Hop {
        gateway,
        ifindex: 7,
        src_mac: [2; 6],
        dst_mac: Some([4; 6]),
        mtu: 1500,
        overhead: 50,
    });
    Route { hop, is_resolved }
}

pub struct World {
    pub table: PeerTable,
    pub now: Duration,
    pub swim: MemberState,
    /// The largest probe that is answered. With 0, none is.
    pub mtu: u32,
    /// The inner MTU that was last written to the maps.
    pub map_mtu: Option<u32>,
    /// Whether the peer's tasks are being drained.
    pub is_silent: bool,
    nonce: u64,
}

impl World {
    /// Starts with [`PEER`] at [`PRIVATE`] where it has answered for a while. That is in the LAN if it
    /// has a NAT path, and otherwise behind a gateway.
    pub fn new(default_addr: IpAddr) -> World {
        let mut world = World {
            table: PeerTable::new(),
            now: Duration::ZERO,
            swim: MemberState::Alive,
            mtu: 1500,
            map_mtu: None,
            is_silent: false,
            nonce: 0,
        };
        world
            .table
            .set_host(host(PEER, PRIVATE), default_addr, world.now);
        let is_on_lan = is_path_addr(default_addr);
        world
            .table
            .set_proven_mac(PEER, is_on_lan.then_some(MacAddr([4; 6])));
        world.set_route(via(if is_on_lan { PRIVATE } else { GATEWAY }, true));
        assert_eq!(world.run(5_000), []);
        world
    }

    pub fn set_route(&mut self, route: Route) {
        self.table
            .set_route(PRIVATE, route, &|_| Some(self.swim), self.now);
    }

    pub fn set_uplink_usable(&mut self, is_usable: bool) {
        self.table
            .set_uplink_usable(is_usable, &|_| Some(self.swim), self.now);
    }

    pub fn agent_down(&mut self) {
        self.swim = MemberState::Down;
        self.table.on_agent_down(PEER, self.now);
    }

    pub fn agent_up(&mut self) -> Option<Duration> {
        self.swim = MemberState::Alive;
        self.table.on_agent_up(PEER, self.now)
    }

    /// Lets milliseconds pass. Returns the actions, except for those that write the maps.
    pub fn run(&mut self, millis: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..millis / STEP_MS {
            self.now += Duration::from_millis(STEP_MS);
            self.answer_probes();
            if self.table.deadline().is_none_or(|at| at > self.now) {
                continue;
            }
            for action in self.table.poll(&|_| Some(self.swim), self.now) {
                match action {
                    Action::SetNextHop(_, hop) => self.map_mtu = hop.map(|hop| hop.mtu),
                    Action::SetSilent(_, is_silent) => self.is_silent = is_silent,
                    action => actions.push(action),
                }
            }
            assert!(
                self.table.deadline().is_none_or(|at| at > self.now),
                "it would spin"
            );
        }
        actions
    }

    pub fn status(&self, is_connected: bool) -> PeerStatus {
        let member = Member {
            host: host(PEER, PRIVATE),
            advertised: PRIVATE,
            state: self.swim,
            neighbour: is_connected,
            rtt: is_connected.then_some(Duration::ZERO),
            version: None,
            format: None,
            me: false,
        };
        PeerStatus::new(&self.table, member, None)
    }

    fn answer_probes(&mut self) {
        let mut random = || {
            self.nonce += 1;
            self.nonce
        };
        while let Some(probe) = self.table.probes.poll(self.now, &mut random) {
            if probe.size <= self.mtu {
                let (nonce, says) = (probe.nonce, Says::Here);
                self.table
                    .probes
                    .answer(probe.to, Answer { nonce, says }, probe.size, self.now);
            }
        }
    }
}
