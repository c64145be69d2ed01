//! Helpers for the unit tests of several modules.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{
    Command, LeaseRequest, NetworkSpec, OffsetRange, Reply, Secrets, StateMachine,
};
use overlay_core::model::{Endpoint, Host, HostId, Network, Stack, Vni};

use crate::wire::Position;
use crate::{ClusterView, Event};

pub const ME: HostId = HostId(1);
pub const PEER: HostId = HostId(2);
pub const THIRD: HostId = HostId(3);
pub const RETENTION: Duration = Duration::from_secs(600);

pub fn host(id: HostId) -> Host {
    Host {
        id,
        name: format!("host{}", id.0),
        vtep: [192, 0, 2, id.0 as u8].into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: id == ME,
    }
}

pub fn at(incarnation: u64, seq: u64) -> Position {
    Position { incarnation, seq }
}

/// The managers' state machine, and the view of one host.
pub struct World {
    pub managers: StateMachine,
    index: u64,
    pub view: ClusterView,
    pub now: Instant,
}

impl World {
    /// Starts with three hosts.
    pub fn new() -> World {
        let managers = StateMachine::new(host(ME), Secrets::default(), [0xfd, 0, 0, 0, 0, 1], 1);
        let now = Instant::now();
        let state = Arc::new(managers.state().clone());
        let mut world = World {
            managers,
            index: 0,
            view: ClusterView::new(ME, state, 1, RETENTION, now),
            now,
        };
        for id in [PEER, THIRD] {
            let add = Command::HostAdd {
                host: host(id),
                replace: None,
            };
            world.agree(add);
        }
        world.hear();
        world.events();
        world
    }

    /// The managers agree on something. The view doesn't know of it before [`World::hear`].
    pub fn agree(&mut self, command: Command) -> Reply {
        self.index += 1;
        self.managers.apply(self.index, &command).unwrap()
    }

    pub fn hear(&mut self) {
        let news = self.managers.signed_update_for(self.view.state_id());
        self.view.take_state(news, self.now).unwrap();
        assert_eq!(**self.view.state(), *self.managers.state());
    }

    pub fn network(&mut self, name: &str) -> Network {
        self.create(NetworkSpec {
            name: name.into(),
            ..NetworkSpec::default()
        })
    }

    pub fn network_of(&mut self, subnet: &str) -> Network {
        self.create(NetworkSpec {
            name: "large".into(),
            subnets: vec![subnet.parse().unwrap()],
            ..NetworkSpec::default()
        })
    }

    pub fn create(&mut self, spec: NetworkSpec) -> Network {
        let avoid = Vec::new();
        match self.agree(Command::NetworkCreate { spec, avoid }) {
            Reply::Network(network) => network,
            other => panic!("{other:?}"),
        }
    }

    pub fn grant(&mut self, host: HostId, vni: Vni, count: u32) -> Vec<OffsetRange> {
        let want = LeaseRequest::Addresses(count);
        match self.agree(Command::Grant { host, vni, want }) {
            Reply::Granted(ranges) => ranges,
            other => panic!("{other:?}"),
        }
    }

    pub fn give_back(&mut self, host: HostId, vni: Vni, range: OffsetRange) {
        let seen = self.managers.state().version();
        let (ranges, macs) = (vec![range], vec![]);
        self.agree(Command::Return {
            host,
            vni,
            ranges,
            macs,
            seen,
        });
    }

    /// Makes the view's host interested in these networks only.
    pub fn attach(&mut self, networks: &[&Network]) {
        let vnis = networks.iter().map(|network| network.vni);
        self.view.set_interest(vnis.collect());
    }

    pub fn snapshot(&mut self, host: HostId, vni: Vni, at: Position, endpoints: &[&Endpoint]) {
        let endpoints = endpoints.iter().map(|e| Arc::new((*e).clone())).collect();
        self.view.snapshot(host, vni, at, true, (endpoints, None));
    }

    pub fn events(&mut self) -> Vec<Event> {
        let events = std::iter::from_fn(|| self.view.poll_event());
        let of_interest =
            |event: &Event| !matches!(event, Event::StateChanged | Event::HostsChanged);
        events.filter(of_interest).collect()
    }
}

pub fn endpoint(network: &Network, offset: u32) -> Endpoint {
    Endpoint {
        name: format!("e{offset}"),
        vni: network.vni,
        mac: network.mac_at(offset),
        ips: network.address_at(offset),
        aliases: Vec::new(),
        service: None,
        router: false,
        unready: false,
        network_id: None,
        swarm_vip: None,
        assigned: None,
        task_spec: None,
        stack: Stack::None,
    }
}
