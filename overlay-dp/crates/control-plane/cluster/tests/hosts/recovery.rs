//! Histories that differ, false claims, and recoveries, between hosts with real sockets.

use std::fs;
use std::path::Path;

use data_encoding::HEXLOWER;
use overlay_cluster::{Config, Conflict, Error, Event, RecoverOptions, RecoveryReport, Start};
use overlay_core::cluster_state::{
    ClusterState, Command, NetworkSpec, Secrets, StateMachine, Version,
};
use overlay_core::format::{pack, unpack};
use overlay_core::model::Vni;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::{TestHost, config, first, join, join_manager, start, until};

/// A host whose agent doesn't run.
struct Stopped {
    dir: TempDir,
    config: Config,
}

async fn stop(host: TestHost) -> Stopped {
    host.cluster.shutdown().await;
    Stopped {
        dir: host.dir,
        config: host.config,
    }
}

impl Stopped {
    async fn resume(self) -> TestHost {
        self.start(Start::Resume).await
    }

    async fn start(self, how: Start) -> TestHost {
        settled(start(self.dir, self.config, how).await)
    }

    /// A snapshot of the machine.
    fn snapshot(&self) -> Stopped {
        let dir = TempDir::new().unwrap();
        copy(self.dir.path(), dir.path());
        let config = Config {
            state_dir: dir.path().to_owned(),
            ..self.config.clone()
        };
        Stopped { dir, config }
    }

    /// Adds a network to the stored state, makes that version `index`, and keeps the signature.
    fn forge(&self, network: &str, index: u64) {
        let path = self.dir.path().join("state.json");
        let mut file: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let packed = HEXLOWER.decode(file["facts"].as_str().unwrap().as_bytes());
        let (state, _) = unpack::<ClusterState>(&packed.unwrap()).unwrap();
        let mut machine = StateMachine::from_copy(state, Secrets::default(), [0xfd; 6]);
        let (spec, avoid) = (spec(network), Vec::new());
        let create = Command::NetworkCreate { spec, avoid };
        machine.apply(index, &create).unwrap();
        file["facts"] = HEXLOWER.encode(&pack(machine.state()).unwrap().1).into();
        fs::write(path, file.to_string()).unwrap();
    }

    /// Leaves the stored state without a signature, as release 0.2.0 does.
    fn remove_signature(&self) {
        let path = self.dir.path().join("state.json");
        let mut file: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        file.as_object_mut().unwrap().remove("signature").unwrap();
        fs::write(path, file.to_string()).unwrap();
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match from.is_dir() {
            true => copy(&from, &to),
            false => drop(fs::copy(from, to).unwrap()),
        }
    }
}

/// As the agent does once it has published its endpoints. Until then a host answers no survey.
fn settled(host: TestHost) -> TestHost {
    host.cluster.settled();
    host
}

fn spec(name: &str) -> NetworkSpec {
    NetworkSpec {
        name: name.to_owned(),
        ..NetworkSpec::default()
    }
}

fn networks(host: &TestHost) -> Vec<String> {
    let mut names: Vec<String> = host
        .cluster
        .networks()
        .into_iter()
        .map(|it| it.name)
        .collect();
    names.sort();
    names
}

fn version(host: &TestHost) -> Version {
    host.cluster.control().version
}

async fn recover(host: &TestHost, trust: &[&str]) -> RecoveryReport {
    let trust = trust.iter().map(ToString::to_string).collect();
    let options = RecoverOptions { force: true, trust };
    host.cluster.recover(options).await.unwrap()
}

/// Waits until all hosts have the same state, with these networks, and no conflict is left.
async fn agree(hosts: &[&TestHost], names: &[&str]) {
    let state = |host: &TestHost| host.cluster.state(Clone::clone);
    until(&format!("all hosts have {names:?}"), || {
        hosts.iter().all(|host| {
            networks(host) == names
                && state(host) == state(hosts[0])
                && host.cluster.conflicts().is_empty()
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_false_claim_neither_blocks_nor_changes_the_cluster() {
    let manager = settled(first(101).await);
    let liar = stop(join(101, 2, &manager).await).await;
    liar.forge("forged", 1000);
    let liar = liar.resume().await;
    until("it is reported", || !manager.cluster.conflicts().is_empty()).await;
    let conflict = &manager.cluster.conflicts()[0];
    assert_eq!((conflict.host.as_str(), conflict.blocks), ("host2", false));
    manager.network("real").await;
    manager.cluster.check_leases().await.unwrap();
    let refused = liar.cluster.network_create(spec("more"), Vec::new()).await;
    assert!(matches!(refused, Err(Error::Conflict(_))), "{refused:?}");

    let report = recover(&manager, &[]).await;
    assert!(report.taken_in.is_empty(), "{report:?}");
    assert!(report.unheard[0].contains("discarded"), "{report:?}");
    agree(&[&manager, &liar], &["real"]).await;

    // The operator can vouch for an unsigned state.
    let honest = stop(liar).await;
    honest.forge("unsigned", 1000);
    let honest = honest.resume().await;
    recover(&manager, &["host2"]).await;
    agree(&[&manager, &honest], &["real", "unsigned"]).await;
    assert!(!recover(&manager, &[]).await.needed);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsigned_state_that_is_ahead_is_kept_until_the_operator_decides() {
    let manager = first(119).await;
    let worker = join(119, 2, &manager).await;
    let manager = stop(manager).await;
    let snapshot = manager.snapshot();
    let manager = manager.resume().await;
    worker.network("later").await;
    let (ahead, worker) = (version(&worker), stop(worker).await);
    stop(manager).await;
    worker.remove_signature();

    let (manager, worker) = (snapshot.resume().await, worker.resume().await);
    let names_the_remedy = |it: &Conflict| it.problem.contains("--trust") && !it.blocks;
    until("the manager names the remedy", || {
        manager.cluster.conflicts().iter().any(names_the_remedy)
    })
    .await;
    let preview = manager.cluster.recover(RecoverOptions::default()).await;
    let unheard = preview.unwrap().unheard;
    assert!(
        unheard[0].contains("it is discarded, unless"),
        "{unheard:?}"
    );
    assert_eq!(
        (networks(&worker), version(&worker)),
        (vec!["later".to_owned()], ahead)
    );

    let report = recover(&manager, &["host2"]).await;
    assert!(
        report.taken_in.concat().contains("network later"),
        "{report:?}"
    );
    agree(&[&manager, &worker], &["later"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_host_with_an_altered_copy_is_reported_and_blocks_nothing() {
    let manager = first(108).await;
    let worker = join(108, 2, &manager).await;
    let backup = manager.cluster.backup().await.unwrap();
    worker.network("later").await;
    let (index, worker) = (version(&worker).index, stop(worker).await);
    // The claim is genuine, but the copy is not.
    worker.forge("forged", index);
    stop(manager).await;
    let dir = TempDir::new().unwrap();
    let config = config(108, 1, &dir);
    let manager = settled(start(dir, config, Start::Restore(backup)).await);
    let worker = worker.resume().await;
    until("it is reported", || !manager.cluster.conflicts().is_empty()).await;
    assert!(!manager.cluster.conflicts()[0].blocks);
    manager.network("new").await;
    assert_eq!(networks(&manager), ["new"]);
    assert_eq!(networks(&worker), ["forged", "later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_that_reuses_versions_is_never_applied() {
    let manager = first(102).await;
    let worker = join(102, 2, &manager).await;
    let manager = stop(manager).await;
    let snapshot = manager.snapshot();
    let manager = manager.resume().await;
    worker.network("first").await;
    let (before, worker) = (version(&worker), stop(worker).await);
    stop(manager).await;

    // The manager passes the worker's version while that is away.
    let manager = snapshot.resume().await;
    for name in ["a", "b", "c"] {
        manager.network(name).await;
    }
    manager.cluster.network_remove("a").await.unwrap();
    assert!(version(&manager) > before);
    let worker = worker.resume().await;
    until("it is noticed", || !manager.cluster.conflicts().is_empty()).await;
    let refused = manager.cluster.network_create(spec("d"), Vec::new()).await;
    assert!(matches!(refused, Err(Error::Conflict(_))), "{refused:?}");
    assert!(manager.cluster.check_leases().await.is_err());
    let preview = manager.cluster.recover(RecoverOptions::default()).await;
    assert!(preview.unwrap().taken_in[0].starts_with("network first"));
    assert_eq!(version(&worker), before);

    recover(&manager, &[]).await;
    agree(&[&manager, &worker], &["b", "c", "first"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_recoveries_are_reported_and_merged() {
    let one = settled(first(103).await);
    let two = join_manager(103, 2, &one).await;
    let worker = stop(join(103, 3, &one).await).await;
    // Each side of the partition runs while the other doesn't.
    let two = stop(two).await;
    until("the quorum is lost", || !one.cluster.control().quorum).await;
    assert_eq!(recover(&one, &[]).await.demoted, ["host2"]);
    one.network("left").await;
    let one = stop(one).await;
    let two = two.resume().await;
    recover(&two, &[]).await;
    let right = NetworkSpec {
        subnets: vec!["10.9.0.0/24".parse().unwrap()],
        vni: Vni::new(9),
        ..spec("right")
    };
    two.cluster.network_create(right, Vec::new()).await.unwrap();

    let (one, worker) = (one.resume().await, worker.resume().await);
    for manager in [&one, &two] {
        let blocks = || manager.cluster.conflicts().iter().any(|it| it.blocks);
        until("both notice", blocks).await;
    }
    recover(&one, &[]).await;
    agree(&[&one, &two, &worker], &["left", "right"]).await;
    assert_eq!(two.cluster.control().managers, [one.id()]);
    two.network("third").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_that_answer_stay_managers() {
    let one = settled(first(104).await);
    let two = settled(join_manager(104, 2, &one).await);
    let lost = [
        join_manager(104, 3, &one).await,
        join_manager(104, 4, &one).await,
    ];
    for manager in lost {
        stop(manager).await;
    }
    let report = recover(&one, &[]).await;
    assert_eq!(report.managers, ["host1", "host2"]);
    assert_eq!(report.demoted, ["host3", "host4"]);
    // This returns once host2 votes again.
    one.cluster.set_role(two.id(), true, false).await.unwrap();
    two.network("after").await;
    agree(&[&one, &two], &["after"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_the_backup_lacks_finds_the_restored_manager() {
    let manager = first(105).await;
    let backup = manager.cluster.backup().await.unwrap();
    let token = manager.token().await;
    let mut worker = settled(join(105, 2, &manager).await);
    let network = worker.network("later").await;
    let endpoint = worker.attach(network.vni, "web").await;
    stop(manager).await;

    // At the same address, by itself.
    let restore = async |n| {
        let dir = TempDir::new().unwrap();
        let config = config(105, n, &dir);
        settled(start(dir, config, Start::Restore(backup.clone())).await)
    };
    let manager = restore(1).await;
    agree(&[&manager, &worker], &["later"]).await;
    let checked = manager.cluster.state(|it| it.check(worker.id(), &endpoint));
    checked.unwrap();
    assert!(!worker.events_now().contains(&Event::Expelled));
    stop(manager).await;

    // At another address, once it is told. Its state is from a recovery that the backup doesn't know.
    let manager = restore(9).await;
    let addr = manager.control_addr();
    let worker = stop(worker)
        .await
        .start(Start::Rejoin { addr, token })
        .await;
    until("it is noticed", || !manager.cluster.conflicts().is_empty()).await;
    recover(&manager, &[]).await;
    agree(&[&manager, &worker], &["later"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_hosts_of_the_former_ca_keep_their_identity() {
    let manager = first(106).await;
    let heir = stop(join(106, 2, &manager).await).await.resume().await;
    let refused = heir.cluster.recover(RecoverOptions::default()).await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("host1 is running")
    );
    // The heir knows neither this host nor its network.
    let heir = stop(heir).await;
    let other = join(106, 3, &manager).await;
    other.network("late").await;
    let (id, other) = (other.id(), stop(other).await);
    stop(manager).await;
    let heir = heir.resume().await;
    assert!(recover(&heir, &[]).await.new_ca);

    let (addr, token) = (heir.control_addr(), heir.token().await);
    let rejoin = Start::Rejoin { addr, token };
    let other = other.start(rejoin.clone()).await;
    agree(&[&heir, &other], &["late"]).await;
    assert_eq!(other.id(), id);

    let foreign = first(107).await;
    let stranger = stop(join(107, 2, &foreign).await).await;
    let refused = loop {
        match overlay_cluster::Cluster::start(stranger.config.clone(), rejoin.clone()).await {
            // The socket takes a moment to close.
            Err(Error::Bind { .. }) => tokio::task::yield_now().await,
            result => break result.err(),
        }
    };
    assert!(
        matches!(refused, Some(Error::OtherMembership(_))),
        "{refused:?}"
    );
    stranger.resume().await.network("still").await;
}
