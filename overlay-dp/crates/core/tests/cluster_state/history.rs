//! Random histories of a cluster, and the hosts that follow them. A [`Branch`] can be cloned, which
//! forks its history.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::cluster_state::{
    PolicySpec, Relation, Removals, ServiceSpec, ServiceUpdate, StateCopy, StateId, StateUpdate,
    Survey, Trust, Witness,
};
use overlay_core::format::Only;
use overlay_core::model::{PortCount, Protocol, ServicePort};
use overlay_core::policy::{PolicyAction, PolicyProtocol, PolicyRule};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::merge_rule::{Object, objects};
use super::*;

/// What a user or a host does. The numbers choose among few names, so that branches conflict.
#[derive(Clone, Copy, Debug)]
pub struct Step(Action, u8, u8, u8);

#[derive(Clone, Copy, Debug)]
enum Action {
    Join,
    Leave,
    Rename,
    Role,
    TurnOff,
    Create,
    Remove,
    Everywhere,
    Run,
    Stop,
    Ask,
    Unwant,
    Serve,
    Publish,
    Unserve,
    Allow,
    Revoke,
    Default,
}

pub fn steps(most: usize) -> impl Strategy<Value = Vec<Step>> {
    use Action::*;
    let rare = [Join, Leave, Rename, Role, Everywhere, Unwant, Unserve];
    let common = [TurnOff, Remove, Stop, Ask, Serve, Publish, Revoke, Default].repeat(2);
    let frequent = [Create, Allow, Run, Run].repeat(3);
    let action = proptest::sample::select([&rare[..], &common, &frequent].concat());
    let step = (action, 0..12_u8, 0..12_u8, 0..12_u8).prop_map(|(a, b, c, d)| Step(a, b, c, d));
    proptest::collection::vec(step, 0..most)
}

/// The same cases in every run, unless `PROPTEST_CASES` or `PROPTEST_RNG_SEED` ask for others.
pub fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// A host's copy of the state, and its containers.
#[derive(Clone, Debug, Default)]
pub struct Agent {
    pub state: ClusterState,
    pub id: StateId,
    pub containers: Vec<(Network, u32)>,
    pub removed: BTreeSet<HostId>,
    pub removals: Removals,
    /// The objects that its state has had, and then lost.
    pub lost: Vec<Object>,
}

impl Agent {
    /// Takes the managers' update, and detaches the containers that it displaces.
    pub fn follow(&mut self, me: HostId, machine: &StateMachine) {
        let signed = machine.signed_update_for(self.id);
        if !signed.applies_to(self.id).unwrap() {
            return;
        }
        let before: Vec<HostId> = self.state.hosts().map(|host| host.id).collect();
        let (had, has) = (objects(&self.state), objects(machine.state()));
        self.lost
            .extend(had.into_iter().filter(|object| !has.contains(object)));
        self.removals
            .extend(Removals::of_update(&self.state, &signed.update));
        self.id = signed.result().unwrap();
        match signed.update {
            StateUpdate::Snapshot(state) => self.state = state,
            changes => _ = self.state.update(changes).unwrap(),
        }
        assert_eq!((self.id, &self.state), (machine.id(), machine.state()));
        let state = &self.state;
        let gone = before.into_iter().filter(|id| state.host(*id).is_none());
        self.removed.extend(gone);
        self.containers.retain(|(network, offset)| {
            has_network(state, network) && state.owner(network.vni, *offset) == Some(me)
        });
    }

    pub fn runs_in(&self, network: &Network) -> bool {
        self.containers.iter().any(|(own, _)| own == network)
    }

    fn witness(&self) -> Witness {
        let mut witness = Witness {
            state: self.id,
            removed: self.removed.clone(),
            removals: self.removals.clone(),
            ..Witness::default()
        };
        for (network, offset) in &self.containers {
            let usage = witness.usage.entry(network.vni).or_default();
            usage.containers.insert(OffsetRange::one(*offset));
        }
        witness
    }
}

/// A manager, and the hosts that it reaches.
#[derive(Clone)]
pub struct Branch {
    pub rig: Rig,
    pub leader: HostId,
    pub running: BTreeMap<HostId, Agent>,
    pub off: BTreeMap<HostId, Agent>,
    /// The number of the next host that joins. Branches must use different ones.
    pub next_host: u64,
    /// The hosts that users have removed.
    pub removed: BTreeSet<HostId>,
    /// The objects that users have removed or replaced.
    pub deleted: Vec<Object>,
}

impl Branch {
    pub fn new(hosts: u64) -> Branch {
        let mut branch = Branch {
            rig: Rig::new(hosts),
            leader: id(1),
            running: (1..=hosts).map(|n| (id(n), Agent::default())).collect(),
            off: BTreeMap::new(),
            next_host: hosts + 1,
            removed: BTreeSet::new(),
            deleted: Vec::new(),
        };
        branch.spread();
        branch
    }

    pub fn play(&mut self, steps: &[Step]) {
        for step in steps {
            self.step(*step);
            self.spread();
        }
    }

    /// Sends updates to the running hosts. Those that are no members shut down.
    pub fn spread(&mut self) {
        let machine = &self.rig.machine;
        self.running.retain(|host, agent| {
            agent.follow(*host, machine);
            agent.id != machine.id() || machine.state().host(*host).is_some()
        });
    }

    /// Starts a container, if the host gets an address for it.
    pub fn run(&mut self, host: HostId, vni: Vni) {
        let granted = self.rig.ask(host.0, vni, LeaseRequest::Addresses(2));
        if let (Ok([range, ..]), Some(agent)) = (granted.as_deref(), self.running.get_mut(&host)) {
            let network = self.rig.state().network(vni).unwrap();
            agent.containers.push((network.clone(), range.first));
        }
    }

    /// What the running hosts answer.
    pub fn survey(&self, trust: fn(HostId) -> Trust) -> Survey {
        let mut survey = Survey::default();
        for (host, agent) in &self.running {
            survey.witnesses.insert(*host, agent.witness());
            if survey.copies.iter().all(|copy| copy.id != agent.id) {
                survey.copies.push(StateCopy {
                    state: agent.state.clone(),
                    id: agent.id,
                    trust: trust(*host),
                });
            }
        }
        survey
    }

    pub fn includes(&self, agent: &Agent) -> bool {
        self.rig.machine.relation(agent.id) == Relation::Ancestor
    }

    fn step(&mut self, Step(action, a, b, c): Step) -> Option<()> {
        let state = self.rig.state();
        let current = self.running.iter().filter(|(_, it)| self.includes(it));
        let who = *pick(current.map(|(host, _)| host), a)?;
        let other = |host: &HostId| *host != self.leader;
        let network = pick(state.networks(), b).cloned();
        let (vni, name) = network.clone().map(|it| (it.vni, it.name)).unzip();
        let command = match action {
            Action::Join => {
                let host = host(self.next_host);
                self.next_host += 1;
                self.running.insert(host.id, Agent::default());
                let replace = None;
                Command::HostAdd { host, replace }
            }
            Action::Leave => {
                let id = pick(state.hosts().map(|host| host.id).filter(other), a)?;
                self.removed.insert(id);
                Command::HostRemove { id }
            }
            Action::Rename => {
                let host = host(who.0);
                Command::HostUpdate {
                    id: who,
                    name: format!("{}-{b}", host.name),
                    vtep: host.vtep,
                    data_port: host.data_port,
                    esp_port: host.esp_port,
                    control_port: host.control_port,
                    gossip_port: host.gossip_port,
                }
            }
            Action::Role => Command::SetRole {
                id: Some(who).filter(other)?,
                manager: b % 2 == 0,
            },
            Action::TurnOff => {
                let agent = self.running.remove(&Some(who).filter(other)?)?;
                self.off.insert(who, agent);
                return None;
            }
            Action::Create => {
                let subnet = format!("10.0.{}.0/{}", b % 6, 28 + c % 2);
                let spec = spec(&format!("net{}", a % 6), &[&subnet]);
                let avoid = Vec::new();
                Command::NetworkCreate { spec, avoid }
            }
            Action::Remove => Command::NetworkRemove { name: name? },
            Action::Everywhere => Command::NetworkEverywhere { name: name? },
            Action::Run => {
                self.run(who, vni?);
                return None;
            }
            Action::Stop => {
                let (vni, agent) = (vni?, self.running.get_mut(&who)?);
                agent.containers.retain(|(network, _)| network.vni != vni);
                Command::Return {
                    host: who,
                    vni,
                    ranges: vec![OffsetRange::ALL],
                    macs: state.claimed_macs(who, vni),
                    seen: state.version(),
                }
            }
            Action::Ask => {
                let ip = network?.address_at(2 + u32::from(c / 4))[0];
                let want = match c % 4 {
                    0 => LeaseRequest::Spare(2),
                    1 => LeaseRequest::Ip(ip),
                    2 => LeaseRequest::Mac(mac("06:00:00:00:00:01")),
                    _ => LeaseRequest::Floating(ip, Only),
                };
                let (host, vni) = (who, vni?);
                Command::Grant { host, vni, want }
            }
            Action::Unwant => Command::Unwant {
                host: who,
                vni: vni?,
            },
            Action::Serve => {
                let port = (c < 6).then_some(8000 + u16::from(c % 2));
                service(&format!("service{}", a % 4), &name?, port)
            }
            Action::Publish => {
                let (first, count) = (7998 + u16::from(b % 8), 1 + u16::from(c % 4));
                publish(&pick(state.services(), a)?.name, first, count)
            }
            Action::Unserve => Command::ServiceRemove {
                name: pick(state.services(), a)?.name.clone(),
            },
            Action::Allow => policy(&format!("policy{}", a % 4), &name?, 80 + u16::from(c % 2)),
            Action::Revoke => Command::PolicyRemove {
                name: pick(state.policies(), a)?.name.clone(),
            },
            Action::Default if c % 4 == 3 => Command::PolicyAudit(name?, Only),
            Action::Default => Command::PolicyDefault {
                network: name?,
                deny: c % 3 > 0,
            },
        };
        let had = objects(self.rig.state());
        self.rig.apply(command).ok()?;
        let has = objects(self.rig.state());
        self.deleted
            .extend(had.into_iter().filter(|object| !has.contains(object)));
        Some(())
    }
}

pub fn service(name: &str, network: &str, host_port: Option<u16>) -> Command {
    let publish = host_port.map(|host_port| ServicePort {
        host_port,
        port: 80,
        protocol: Protocol::Tcp,
        count: PortCount::ONE,
    });
    let spec = ServiceSpec {
        name: name.into(),
        network: network.into(),
        publish: publish.into_iter().collect(),
        ..ServiceSpec::default()
    };
    Command::ServiceCreate { spec, from: None }
}

/// Publishes a further range of a service.
pub fn publish(name: &str, host_port: u16, count: u16) -> Command {
    let port = ServicePort {
        host_port,
        port: 80,
        protocol: Protocol::Tcp,
        count: PortCount::new(count).unwrap(),
    };
    let update = ServiceUpdate {
        publish_add: vec![port],
        ..ServiceUpdate::default()
    };
    let (name, since) = (name.to_owned(), Only);
    Command::ServiceUpdate {
        name,
        update,
        since,
    }
}

pub fn policy(name: &str, network: &str, port: u16) -> Command {
    let rule = PolicyRule {
        direction: Default::default(),
        audit: false,
        to: "any".parse().unwrap(),
        from: "any".parse().unwrap(),
        protocol: Some(PolicyProtocol::Tcp),
        ports: Some(port.to_string().parse().unwrap()),
        action: PolicyAction::Allow,
    };
    let spec = PolicySpec {
        unlimited: false,
        name: name.into(),
        network: network.into(),
        rule,
    };
    Command::PolicyAdd { spec }
}

pub fn has_network(state: &ClusterState, network: &Network) -> bool {
    state.network(network.vni) == Some(network)
}

fn pick<T>(all: impl Iterator<Item = T>, number: u8) -> Option<T> {
    let mut all: Vec<T> = all.collect();
    let at = usize::from(number).checked_rem(all.len())?;
    Some(all.swap_remove(at))
}
