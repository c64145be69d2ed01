//! Hosts on loopback addresses that find each other through an API server.

mod kubernetes;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use futures_util::future::join_all;
use overlay_cluster::{Cluster, Config, Event, Start};
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::controller::SILENT;
use super::*;
use kubernetes::Kubernetes;

const SOON: Duration = Duration::from_secs(60);

struct TestHost {
    cluster: Cluster,
    _events: mpsc::Receiver<Event>,
    keeper: Controller,
    config: Config,
    dir: TempDir,
}

impl TestHost {
    fn new(
        kubernetes: &Kubernetes,
        (cluster, events): (Cluster, mpsc::Receiver<Event>),
        config: Config,
        dir: TempDir,
    ) -> TestHost {
        let files = vec![dir.path().join("state.json")];
        TestHost {
            keeper: Controller::new(kubernetes.secret("join"), cluster.clone(), files),
            cluster,
            _events: events,
            config,
            dir,
        }
    }

    /// What this host remembers is on its disk and in the Secret.
    async fn restart(self, kubernetes: &Kubernetes) -> TestHost {
        self.cluster.shutdown().await;
        let begin = Instant::now();
        let started = loop {
            match Cluster::start(self.config.clone(), Start::Resume).await {
                Ok(started) => break started,
                // Its sockets are closed a moment later.
                Err(error) => assert!(begin.elapsed() < SOON, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        TestHost::new(kubernetes, started, self.config, self.dir)
    }
}

/// Starts host `number` of a test. Each test has its own addresses.
async fn host(kubernetes: &Kubernetes, test: u8, number: u8) -> TestHost {
    let secret = kubernetes.secret("join");
    let dir = TempDir::new().unwrap();
    let vtep = Ipv4Addr::new(127, 201, test, number);
    let config = Config::new(dir.path(), format!("n{number}"), vtep.into());
    let started = start(&secret, &config).await;
    TestHost::new(kubernetes, started, config, dir)
}

fn field(kubernetes: &Kubernetes, key: &str) -> String {
    let encoded = kubernetes.secret.lock()["data"][key].clone();
    let bytes = BASE64.decode(encoded.as_str().unwrap_or_default().as_bytes());
    String::from_utf8(bytes.unwrap()).unwrap()
}

/// Runs all hosts' keepers until `done` returns true.
async fn look_until(what: &str, hosts: &mut [TestHost], done: impl Fn(&[TestHost]) -> bool) {
    let begin = Instant::now();
    while !done(hosts) {
        assert!(begin.elapsed() < SOON, "not in time: {what}");
        for host in &mut *hosts {
            // Don't wait for the next time to ask the API server, nor until a host has been silent
            // for long enough.
            host.keeper.asked = None;
            for since in host.keeper.silent.values_mut() {
                *since = Instant::now().checked_sub(SILENT).unwrap_or(*since);
            }
            if let Err(error) = host.keeper.look().await {
                eprintln!("{error:#}");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_begin_together_become_one_cluster_with_three_managers() {
    let kubernetes = Kubernetes::start().await;
    let begin = (1..=4).map(|number| host(&kubernetes, 1, number));
    let mut hosts = join_all(begin).await;
    let first = field(&kubernetes, "address");
    let token: Token = field(&kubernetes, "token").parse().unwrap();
    assert!(hosts.iter().all(|host| host.cluster.is_of(&token)));
    assert!(first.starts_with("127.201.1."), "{first}");

    *kubernetes.nodes.lock() = (1..=4).map(|number| format!("n{number}")).collect();
    look_until("all managers are named", &mut hosts, |_| {
        field(&kubernetes, "address").split(',').count() == 3
    })
    .await;
    let managers = field(&kubernetes, "address");
    assert!(managers.contains(&first), "{managers}");

    // A worker's node is removed from Kubernetes.
    let is_worker = |host: &TestHost| !host.cluster.me().manager;
    let worker = hosts.iter().position(is_worker).expect("a worker");
    let gone = hosts.remove(worker);
    let name = gone.cluster.me().name;
    gone.cluster.shutdown().await;
    kubernetes.nodes.lock().retain(|node| *node != name);
    look_until("its host is removed", &mut hosts, |hosts| {
        hosts.iter().all(|host| host.cluster.members().len() == 3)
    })
    .await;
    for host in hosts {
        host.cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_removed_is_known_after_a_restart() {
    let kubernetes = Kubernetes::start().await;
    let begin = (1..=5).map(|number| host(&kubernetes, 3, number));
    let mut hosts = join_all(begin).await;
    look_until("all managers are named", &mut hosts, |_| {
        field(&kubernetes, "address").split(',').count() == 3
    })
    .await;
    let (managers, workers): (Vec<_>, Vec<_>) = hosts
        .into_iter()
        .partition(|host| host.cluster.me().manager);
    let names = |hosts: &[TestHost]| -> Vec<String> {
        hosts.iter().map(|host| host.cluster.me().name).collect()
    };
    // One of the hosts has never been a node.
    let [node, other] = &names(&workers)[..] else {
        panic!("not two workers");
    };
    let mut nodes = names(&managers);
    *kubernetes.nodes.lock() = [&nodes[..], std::slice::from_ref(node)].concat();
    let mut hosts = managers;
    look_until("the Secret names the nodes", &mut hosts, |_| {
        field(&kubernetes, "nodes").contains(node)
    })
    .await;

    for host in workers {
        host.cluster.shutdown().await;
    }
    *kubernetes.nodes.lock() = nodes.clone();
    let restarted = hosts.into_iter().map(|host| host.restart(&kubernetes));
    let mut hosts = join_all(restarted).await;
    look_until("the node's host is removed", &mut hosts, |hosts| {
        hosts.iter().all(|host| host.cluster.members().len() == 4)
    })
    .await;
    nodes.push(other.clone());
    let left = hosts[0].cluster.members().into_iter();
    let mut left: Vec<String> = left.map(|member| member.host.name).collect();
    nodes.sort();
    left.sort();
    assert_eq!(left, nodes);
    for host in hosts {
        host.cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_has_lost_its_only_manager_begins_anew() {
    let kubernetes = Kubernetes::start().await;
    let one = host(&kubernetes, 2, 1).await;
    let mut two = host(&kubernetes, 2, 2).await;
    let before: Token = field(&kubernetes, "token").parse().unwrap();
    assert!(two.cluster.is_of(&before));
    let (state, mut keeper) = (one.dir.path().join("state.json"), one.keeper);
    // A file that can't be read, such as a link to itself, is not lost.
    std::fs::remove_file(&state).unwrap();
    std::os::unix::fs::symlink(&state, &state).unwrap();
    assert!(keeper.look().await.is_err());
    std::fs::remove_file(&state).unwrap();
    assert_eq!(
        keeper.look().await.unwrap(),
        Some(MembershipLoss::StateLost)
    );
    one.cluster.shutdown().await;

    let one = host(&kubernetes, 2, 1).await;
    assert!(!one.cluster.is_of(&before));
    two.keeper.no_quorum = Instant::now().checked_sub(SOON);
    let begin = Instant::now();
    let end = loop {
        assert!(begin.elapsed() < SOON, "it stays with a dead cluster");
        two.keeper.asked = None;
        if let Some(end) = two.keeper.look().await.unwrap() {
            break end;
        }
        two.keeper.no_quorum = Instant::now().checked_sub(SOON);
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert_eq!(end, MembershipLoss::ClusterGone);
    two.cluster.shutdown().await;
    one.cluster.shutdown().await;
}

#[tokio::test]
async fn what_people_write_into_it_is_understood_or_said_to_be_wrong() {
    const TOKEN: &str = "OVTKN-1-0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef-0123456789abcdef0123456789abcdef";
    let encode = |text: &str| BASE64.encode(text.as_bytes());
    let secret = |address: &str, token: &str| json!({ "data": { "address": encode(address), "token": encode(token) } });
    assert_eq!(parse(&json!({})).unwrap(), None);
    assert_eq!(parse(&secret("", "\n")).unwrap(), None);
    let join = parse(&secret(" 192.0.2.1, host2:2378,", TOKEN)).unwrap();
    assert_eq!(join.unwrap().addresses, ["192.0.2.1", "host2:2378"]);
    for (bad, wanted) in [
        (secret("", TOKEN), "no 'address'"),
        (secret("192.0.2.1", ""), "no 'token'"),
        (secret("192.0.2.1", "OVTKN-1-replace-me"), "'token'"),
        (
            json!({ "data": { "address": "%", "token": "" } }),
            "'address'",
        ),
        (
            json!({ "data": { "address": encode("a"), "token": "/w==" } }),
            "'token'",
        ),
    ] {
        let error = format!("{:#}", parse(&bad).unwrap_err());
        assert!(error.contains(wanted), "{error}");
    }
    let kubernetes = Kubernetes::start().await;
    let error = kubernetes.secret("other").read().await.err().unwrap();
    assert!(
        error.to_string().contains("no Secret pods/other"),
        "{error}"
    );
}
