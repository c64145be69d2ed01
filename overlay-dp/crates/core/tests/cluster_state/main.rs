//! The cluster state: its rules one by one, then random commands against a naive model, then hosts
//! that hold addresses in a cluster that loses replies and falls apart.

mod admission;
mod check;
mod cluster;
mod conflicts;
mod disasters;
mod floating;
mod grants;
mod history;
mod hosts;
mod leases;
mod merge_rule;
mod model;
mod neighbours;
mod networks;
mod policies;
mod service_updates;
mod services;
mod signatures;
mod swarm_overlap;
mod switch;
mod waiting;

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::{
    ClusterState, Command, LeaseRequest, NetworkSpec, OffsetRange, Refusal, Reply, Secrets,
    StateMachine, Version,
};
use overlay_core::format;
use overlay_core::model::{Host, HostId, MacAddr, Network, Vni};

const ULA: [u8; 6] = [0xfd, 0x12, 0x34, 0x56, 0x78, 0x9a];

/// A state machine with its log.
#[derive(Clone)]
struct Rig {
    machine: StateMachine,
    index: u64,
}

impl Rig {
    /// A cluster of this many hosts, the first of which is its manager.
    fn new(hosts: u64) -> Rig {
        let secrets = Secrets {
            ca_key: b"geheim".to_vec(),
            ..Secrets::default()
        };
        let first = Host {
            manager: true,
            ..host(1)
        };
        let mut rig = Rig {
            machine: StateMachine::new(first, secrets, ULA, 1),
            index: 0,
        };
        for number in 2..=hosts {
            rig.join(number).unwrap();
        }
        rig
    }

    fn apply(&mut self, command: Command) -> Result<Reply, Refusal> {
        self.index += 1;
        self.machine.apply(self.index, &command)
    }

    fn state(&self) -> &ClusterState {
        self.machine.state()
    }

    fn join(&mut self, number: u64) -> Result<Reply, Refusal> {
        self.apply(Command::HostAdd {
            host: host(number),
            replace: None,
        })
    }

    fn create(&mut self, spec: NetworkSpec) -> Result<Network, Refusal> {
        self.create_avoiding(spec, &[])
    }

    fn create_avoiding(&mut self, spec: NetworkSpec, avoid: &[&str]) -> Result<Network, Refusal> {
        let avoid = avoid.iter().map(|text| net(text)).collect();
        match self.apply(Command::NetworkCreate { spec, avoid })? {
            Reply::Network(network) => Ok(network),
            other => panic!("{other:?}"),
        }
    }

    /// Creates a network with this subnet, and returns its VNI.
    fn network(&mut self, subnet: &str) -> Vni {
        let name = format!("n{}", self.index);
        self.create(spec(&name, &[subnet])).unwrap().vni
    }

    fn ask(
        &mut self,
        number: u64,
        vni: Vni,
        want: LeaseRequest,
    ) -> Result<Vec<OffsetRange>, Refusal> {
        let host = id(number);
        match self.apply(Command::Grant { host, vni, want })? {
            Reply::Granted(ranges) => Ok(ranges),
            other => panic!("{other:?}"),
        }
    }

    fn ask_ip(&mut self, number: u64, vni: Vni, text: &str) -> Result<Vec<OffsetRange>, Refusal> {
        self.ask(number, vni, LeaseRequest::Ip(ip(text)))
    }

    fn ask_mac(&mut self, number: u64, vni: Vni, text: &str) -> Result<Reply, Refusal> {
        let want = LeaseRequest::Mac(mac(text));
        let host = id(number);
        self.apply(Command::Grant { host, vni, want })
    }

    /// Returns addresses, based on the present cluster state.
    fn give_back(&mut self, number: u64, vni: Vni, first: u32, last: u32) {
        let seen = self.state().version();
        self.give_back_seen(number, vni, range(first, last), seen);
    }

    fn give_back_seen(&mut self, number: u64, vni: Vni, range: OffsetRange, seen: Version) {
        self.apply(Command::Return {
            host: id(number),
            vni,
            ranges: vec![range],
            macs: Vec::new(),
            seen,
        })
        .unwrap();
    }
}

/// A state machine as it is after a restart from its snapshot, or in a backup.
fn reloaded(machine: &StateMachine) -> StateMachine {
    let (_, bytes) = format::pack(machine).unwrap();
    format::unpack(&bytes).unwrap().0
}

fn id(number: u64) -> HostId {
    HostId(number)
}

fn host(number: u64) -> Host {
    let low = u16::try_from(number).unwrap().to_be_bytes();
    Host {
        id: id(number),
        name: format!("host{number}"),
        vtep: IpAddr::from([172, 31, low[0], low[1]]),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: false,
    }
}

fn spec(name: &str, subnets: &[&str]) -> NetworkSpec {
    NetworkSpec {
        name: name.to_owned(),
        subnets: subnets.iter().map(|text| net(text)).collect(),
        ..NetworkSpec::default()
    }
}

fn range(first: u32, last: u32) -> OffsetRange {
    OffsetRange { first, last }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn mac(text: &str) -> MacAddr {
    text.parse().unwrap()
}

fn net(text: &str) -> IpNetwork {
    text.parse().unwrap()
}

fn vni(number: u32) -> Vni {
    Vni::new(number).unwrap()
}
