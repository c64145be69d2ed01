//! One agent's access to the simulated world. Each call lets the other agents run, and may fail.

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::task::Poll;

use anyhow::{Result, ensure};
use overlay_core::cluster_state::{Command, NetworkSpec};
use overlay_core::model::{HostId, SWARM_LABEL};

use super::world::{World, host, managers};
use crate::SWARM_DRIVER;
use crate::client::{self, Node};
use crate::installation::{Role, Settings};
use crate::swarm::membership::plan::Step;
use crate::swarm::membership::{Access, Hosts};
use crate::swarm::networks::plan as networks;

#[derive(Clone, Copy)]
pub struct Manager<'a> {
    pub world: &'a RefCell<World>,
    pub me: u64,
}

impl Manager<'_> {
    async fn wait_for_turn(&self) -> RefMut<'_, World> {
        let mut has_waited = false;
        poll_fn(|_| {
            if std::mem::replace(&mut has_waited, true) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        let mut world = self.world.borrow_mut();
        world.replicate();
        world
    }

    async fn call_docker(&self) -> Result<RefMut<'_, World>> {
        let mut world = self.wait_for_turn().await;
        ensure!(
            managers(&world.swarm.nodes).contains(&self.me)
                && !world.lost.contains(&self.me)
                && !world.is_faulty(0.03)
        );
        Ok(world)
    }

    async fn call_cluster(&self) -> Result<RefMut<'_, World>> {
        let mut world = self.wait_for_turn().await;
        ensure!(world.has_quorum(self.me) && !world.is_faulty(0.1));
        Ok(world)
    }

    /// One round for the networks.
    pub async fn reconcile_networks(&self) -> Result<()> {
        let mut observed = networks::Observed {
            swarm: Some("swarm".to_owned()),
            ..Default::default()
        };
        observed.ours = self
            .call_cluster()
            .await?
            .state
            .state()
            .networks()
            .cloned()
            .collect();
        let listed = self.call_docker().await?.list().networks.into_iter();
        observed.theirs = listed
            .map(|(name, id)| client::Network {
                id,
                name: name.to_owned(),
                driver: SWARM_DRIVER.to_owned(),
                ..Default::default()
            })
            .collect();
        for id in observed.unlisted() {
            if self
                .call_docker()
                .await?
                .swarm
                .networks
                .values()
                .all(|live| *live != id)
            {
                observed.removed.insert(id);
            }
        }
        for step in observed.plan() {
            let world = &mut *self.call_cluster().await?;
            let command = match step {
                networks::Step::Remove(old) | networks::Step::Evict(old) => {
                    let (_, id) = old.swarm_ids().unwrap();
                    assert!(
                        world.swarm.networks.values().all(|live| live != id),
                        "a live network is removed"
                    );
                    ensure!(world.state.state().network(old.vni) == Some(old));
                    Command::NetworkRemove {
                        name: old.name.clone(),
                    }
                }
                networks::Step::Create(new) => {
                    let labels = [(SWARM_LABEL.to_owned(), format!("swarm/{}", new.id))].into();
                    Command::NetworkCreate {
                        spec: NetworkSpec {
                            name: new.name.clone(),
                            labels,
                            ..Default::default()
                        },
                        avoid: Vec::new(),
                    }
                }
            };
            world.serial += 1;
            world.state.apply(world.serial, &command)?;
        }
        Ok(())
    }

    fn apply(&self, world: &mut World, step: &Step) -> Result<()> {
        let (me, mut voters) = (self.me, managers(&world.hosts));
        match step {
            Step::RequestPromotion(proof) => {
                ensure!(*proof == world.proof.to_string());
                world.hosts.insert(me, Role::Manager);
            }
            Step::Recover => self.recover(world)?,
            Step::Record(rosters) => {
                let [before, after] = &**rosters;
                ensure!([before, after].contains(&&world.settings.roster));
                world.settings.roster = after.clone();
            }
            Step::Settle(departure) => departure.settle(&mut world.settings.roster),
            _ if !voters.contains(&me) => anyhow::bail!("not a manager"),
            Step::Demote(HostId(machine)) => {
                voters.remove(machine);
                ensure!(world.hosts.contains_key(machine) && world.reaches_most(me, &voters));
                world.hosts.insert(*machine, Role::Worker);
            }
            Step::Remove(HostId(machine)) => {
                assert!(
                    !world.swarm.nodes.contains_key(machine),
                    "a live host is removed"
                );
                assert!(
                    !world.known_tokens.contains(&(*machine, Role::Worker)),
                    "a removed host can join again"
                );
                ensure!(world.hosts.remove(machine).is_some());
            }
            Step::Rotate(role) => {
                world.known_tokens.retain(|(_, token)| token != role);
                world.proof += u64::from(*role == Role::Manager);
            }
            Step::Publish => world.settings.proof = Some(world.proof.to_string()),
            Step::BackUp => {}
        }
        Ok(())
    }

    /// Like the real recovery, this does nothing with a quorum, and demotes the managers that don't answer.
    fn recover(&self, world: &mut World) -> Result<()> {
        let voters = managers(&world.hosts);
        ensure!(world.reaches(self.me, self.me) && !world.has_quorum(self.me));
        let remaining = voters
            .iter()
            .filter(|voter| world.swarm.nodes.contains_key(voter));
        assert!(
            2 * remaining.count() <= voters.len(),
            "a recovery starts without cause"
        );
        for voter in voters {
            if !world.reaches(self.me, voter) {
                world.hosts.insert(voter, Role::Worker);
            }
        }
        world.hosts.insert(self.me, Role::Manager);
        Ok(())
    }
}

impl Access for Manager<'_> {
    async fn settings(&self) -> Result<Settings> {
        Ok(self.call_docker().await?.settings.clone())
    }

    async fn nodes(&self) -> Result<(String, Vec<Node>)> {
        let mut world = self.call_docker().await?;
        let nodes = world.list().nodes.into_iter().map(|(machine, role)| Node {
            id: machine.to_string(),
            is_manager: role == Role::Manager,
            is_ready: !world.lost.contains(&machine),
            ..Node::default()
        });
        Ok((self.me.to_string(), nodes.collect()))
    }

    async fn role(&self, node: &str) -> Result<Option<Role>> {
        Ok(self
            .call_docker()
            .await?
            .swarm
            .nodes
            .get(&node.parse()?)
            .copied())
    }

    async fn hosts(&self) -> (Hosts, bool) {
        let has_quorum = self.call_cluster().await.is_ok();
        let world = self.world.borrow();
        let copy = &world.copies[&self.me];
        let hosts = Hosts {
            me: HostId(self.me),
            all: copy
                .iter()
                .map(|(machine, role)| host(*machine, *role))
                .collect(),
            alive: copy
                .keys()
                .copied()
                .filter(|other| world.reaches(self.me, *other))
                .map(HostId)
                .collect(),
        };
        (hosts, has_quorum)
    }

    async fn claim(&self, HostId(machine): HostId) -> Result<String> {
        ensure!(self.wait_for_turn().await.reaches(self.me, machine));
        Ok(machine.to_string())
    }

    async fn take(&self, step: &Step) -> Result<()> {
        let mut world = match step {
            Step::Record(_) | Step::Settle(_) | Step::Publish | Step::BackUp => {
                self.call_docker().await?
            }
            Step::Recover => self.wait_for_turn().await,
            _ => self.call_cluster().await?,
        };
        self.apply(&mut world, step)?;
        let name = format!("{step:?}");
        println!("host{}: {name}", self.me);
        let is_interrupted = world.is_faulty(0.3);
        world.interrupted.extend(
            name.split('(')
                .next()
                .filter(|_| is_interrupted)
                .map(str::to_owned),
        );
        ensure!(!is_interrupted);
        Ok(())
    }
}
