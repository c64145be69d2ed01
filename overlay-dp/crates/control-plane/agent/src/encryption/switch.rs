//! Switches a live network to encryption. Each step begins when all of the network's hosts have
//! confirmed the one before.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::Cluster;
use overlay_common::esp;
use overlay_core::model::{Encryption, Host, HostId, Network, Vni};

use super::KeyBook;

/// Below this, the kernel removes IPv6 from an interface.
const IPV6_MIN_MTU: u32 = 1280;

/// What the switch needs from the cluster.
pub trait Rollout {
    /// Fails if a host is down or too old to follow.
    fn check_hosts_ready(&self) -> Result<()>;

    /// Waits until all hosts of a network have taken a step.
    async fn confirm_step(&self, vni: Vni, step: Encryption) -> Result<()>;

    /// Writes a step to the cluster state.
    async fn commit_step(&self, network: &str, step: Encryption) -> Result<()>;
}

/// Runs the remaining steps. If one fails, the network keeps working at that step.
pub async fn encrypt_network(rollout: &impl Rollout, network: &Network) -> Result<()> {
    let (name, mut step) = (&network.name, network.encryption());
    if network.encrypted && network.switched == Encryption::Off {
        return Ok(());
    }
    rollout.check_hosts_ready()?;
    loop {
        let confirmed = rollout.confirm_step(network.vni, step).await;
        confirmed.with_context(|| match step {
            Encryption::Off => format!("network '{name}' is unchanged"),
            Encryption::On => {
                format!("network '{name}' is encrypted, but a host may still accept frames in the clear: run this command again")
            }
            _ => format!("network '{name}' is switched halfway: run this command again"),
        })?;
        let Some(next) = step.next() else {
            return Ok(());
        };
        rollout.commit_step(name, next).await?;
        step = next;
    }
}

/// Checks that a network in this host's tables has reached `step`, and stays usable with encryption.
/// `clear_mtu` is the containers' MTU without it.
pub fn check_applied(network: Option<&Network>, clear_mtu: u32, step: Encryption) -> Result<()> {
    let mtu = esp::inner_mtu(clear_mtu);
    let has_ipv6 = |it: &Network| it.gateways().any(|ip| ip.is_ipv6());
    ensure!(
        mtu >= IPV6_MIN_MTU || !network.is_some_and(has_ipv6),
        "encryption leaves an MTU of {mtu} there, and IPv6 needs {IPV6_MIN_MTU}: raise the uplink's"
    );
    let reached = network.map(Network::encryption);
    ensure!(reached >= Some(step), "it has not heard of the change");
    Ok(())
}

/// Sends an ESP probe to each host that shares a network with this one, and checks that a packet has
/// arrived from each.
pub fn check_esp_paths(cluster: &Cluster, keys: &KeyBook, vni: Vni) -> Result<()> {
    let endpoints = cluster.endpoints(vni).into_iter();
    let mut hosts: BTreeSet<HostId> = endpoints.map(|(host, _)| host).collect();
    if !hosts.remove(&cluster.me().id) {
        return Ok(());
    }
    let members = keys.peers.statuses().into_iter().map(|peer| peer.host);
    let peers: Vec<Host> = members.filter(|host| hosts.contains(&host.id)).collect();
    let probe = |peer: &Host| {
        let sent = keys.probe(cluster.local_addr(), peer.vtep);
        sent.with_context(|| format!("can't send encrypted packets to host {}", peer.name))
    };
    // All probes are sent, even after one has failed.
    let sent: Vec<Result<()>> = peers.iter().map(probe).collect();
    sent.into_iter().collect::<Result<()>>()?;
    let mut received = keys.rows();
    received.retain(|row| row.inbound.iter().any(|sa| sa.packets > 0));
    for peer in peers {
        ensure!(
            received.iter().any(|row| row.host == peer.id),
            "encrypted packets from host {} don't arrive: open UDP port {} between them",
            peer.name,
            cluster.me().esp_port
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use futures_util::FutureExt as _;

    use super::*;
    use crate::desired::tests::World;

    /// The managers' state machine, with hosts that confirm all steps except `stuck_at`.
    struct FakeCluster {
        world: RefCell<World>,
        is_ready: bool,
        stuck_at: Option<Encryption>,
        confirmed: Cell<Option<Encryption>>,
    }

    impl FakeCluster {
        fn new(stuck_at: Option<Encryption>) -> FakeCluster {
            let mut world = World::new();
            world.network("net", false);
            FakeCluster {
                world: world.into(),
                is_ready: true,
                stuck_at,
                confirmed: Cell::default(),
            }
        }

        fn network(&self) -> Network {
            let world = self.world.borrow();
            world.state().network_named("net").unwrap().clone()
        }

        fn encrypt(&self) -> Result<()> {
            let network = self.network();
            encrypt_network(self, &network).now_or_never().unwrap()
        }
    }

    impl Rollout for FakeCluster {
        fn check_hosts_ready(&self) -> Result<()> {
            self.is_ready.then_some(()).context("a host is down")
        }

        async fn confirm_step(&self, _: Vni, step: Encryption) -> Result<()> {
            ensure!(self.stuck_at != Some(step));
            self.confirmed.set(Some(step));
            Ok(())
        }

        async fn commit_step(&self, network: &str, step: Encryption) -> Result<()> {
            assert_eq!(self.confirmed.get(), Some(self.network().encryption()));
            self.world.borrow_mut().advance_encryption(network);
            assert_eq!(self.network().encryption(), step);
            Ok(())
        }
    }

    #[test]
    fn a_switch_stops_at_an_unconfirmed_step_and_resumes_there() {
        for step in std::iter::successors(Some(Encryption::Off), |it| it.next()) {
            let mut cluster = FakeCluster::new(Some(step));
            let error = cluster.encrypt().unwrap_err().to_string();
            let expected = match step {
                Encryption::Off => "unchanged",
                Encryption::On => "may still accept frames in the clear",
                _ => "halfway",
            };
            assert!(error.contains(expected), "{error}");
            assert_eq!(cluster.network().encryption(), step);

            cluster.stuck_at = None;
            cluster.encrypt().unwrap();
            assert_eq!(cluster.confirmed.get(), Some(Encryption::On));
        }
    }

    #[test]
    fn a_host_that_is_down_prevents_a_switch() {
        let mut cluster = FakeCluster::new(None);
        cluster.is_ready = false;
        cluster.encrypt().unwrap_err();
        let mut network = cluster.network();
        assert_eq!(network.encryption(), Encryption::Off);

        // A network that was created with encryption needs no switch.
        network.encrypted = true;
        let result = encrypt_network(&cluster, &network).now_or_never();
        result.unwrap().unwrap();
    }

    #[test]
    fn a_host_confirms_only_what_it_has_applied_and_can_carry() {
        let mut network = World::new().network("net", false);
        check_applied(None, 1450, Encryption::Off).unwrap_err();
        check_applied(Some(&network), 1450, Encryption::Accepting).unwrap_err();
        check_applied(Some(&network), 1280, Encryption::Off).unwrap();

        network.gateway = "fd00::1".parse().unwrap();
        check_applied(Some(&network), 1450, Encryption::Off).unwrap();
        let error = check_applied(Some(&network), 1280, Encryption::Off).unwrap_err();
        assert!(error.to_string().contains("IPv6 needs 1280"), "{error}");
    }
}
