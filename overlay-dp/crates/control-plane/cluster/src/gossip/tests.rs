//! The connections between hosts, and the streams on them.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{LeaseRequest, NetworkSpec};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{Cluster, Config, Error, Start};

/// A call that was lost is repeated by then.
const REPEATED: Duration = Duration::from_secs(4);

async fn start(config: &Config, start: Start) -> Cluster {
    let begun = Instant::now();
    loop {
        match Cluster::start(config.clone(), start.clone()).await {
            Ok((cluster, mut events)) => {
                tokio::spawn(async move { while events.recv().await.is_some() {} });
                return cluster;
            }
            // A socket that was just closed may take a moment to go.
            Err(Error::Bind { .. }) if begun.elapsed() < Duration::from_secs(30) => {
                sleep(Duration::from_millis(20)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// How many live connections each host has with each other one.
fn links(hosts: &[Cluster]) -> Vec<usize> {
    let with = |from: &Cluster, to: &Cluster| {
        let hosts = from.parts.links.connected_hosts();
        hosts.iter().filter(|host| **host == to.parts.me).count()
    };
    let pairs = hosts
        .iter()
        .flat_map(|from| hosts.iter().map(move |to| (from, to)));
    let pairs = pairs.filter(|(from, to)| from.parts.me != to.parts.me);
    pairs.map(|(from, to)| with(from, to)).collect()
}

/// Starts a cluster with one host for each directory, at addresses in 127.`net`.0.0/24.
async fn cluster(net: u8, dirs: &[TempDir]) -> (Vec<Config>, Vec<Cluster>) {
    let configs: Vec<Config> = (1..)
        .zip(dirs)
        .map(|(n, dir)| {
            let vtep = IpAddr::V4(Ipv4Addr::new(127, net, 0, n));
            Config::new(dir.path(), format!("host{n}"), vtep)
        })
        .collect();
    let mut hosts = vec![start(&configs[0], Start::New).await];
    for config in &configs[1..] {
        let token = hosts[0].token(false).await.unwrap();
        let addr = format!("{}:{}", configs[0].vtep, configs[0].control_port);
        hosts.push(start(config, Start::Join { addr, token }).await);
    }
    (configs, hosts)
}

/// A connection survives a short outage. Its streams then sleep until the next digest, which may be
/// 40 s away.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_host_that_is_back_is_asked_for_its_endpoints_at_once() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let (_, hosts) = cluster(168, &dirs).await;
    let spec = NetworkSpec {
        name: "net".to_owned(),
        ..NetworkSpec::default()
    };
    let network = hosts[0].network_create(spec, Vec::new()).await.unwrap();
    let want = LeaseRequest::Addresses(1);
    hosts[1].grant(network.vni, want).await.unwrap();
    hosts[0].refresh().await.unwrap();
    hosts[0].set_interest([network.vni].into());

    let (parts, peer) = (&hosts[0].parts, hosts[1].parts.members.swim_id());
    let streams = parts.replica.view_changed.subscribe();
    parts.members.swim(|swim, now| {
        parts.replica.view(|view| {
            view.down(peer.host(), now);
            view.forget(peer.host());
        });
        swim.forget(peer.host());
        swim.connected(peer, now);
    });
    assert!(streams.has_changed().unwrap());
    for host in hosts {
        host.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_host_has_one_connection_with_each_other_one() {
    let dirs = [(); 4].map(|()| TempDir::new().unwrap());
    let (configs, mut hosts) = cluster(68, &dirs).await;
    for restarted in [0, 1] {
        hosts.remove(restarted).shutdown().await;
        // The others call it meanwhile.
        sleep(Duration::from_millis(500)).await;
        hosts.insert(restarted, start(&configs[restarted], Start::Resume).await);
        sleep(REPEATED).await;
        let links = links(&hosts);
        assert!(links.iter().all(|count| *count == 1), "{links:?}");
    }
    for host in hosts {
        host.shutdown().await;
    }
}
