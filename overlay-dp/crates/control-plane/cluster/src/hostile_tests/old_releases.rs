//! Hosts that run a release which is too old, and hosts that resume from what earlier releases have stored.

use std::fs;
use std::path::Path;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use tokio::task::JoinSet;

use super::*;
use crate::transport::CloseReason;
use crate::{RecoverOptions, state};

/// The ALPN name that release 0.8.0 prefers for a protocol.
fn old_name(protocol: &str) -> Vec<Vec<u8>> {
    vec![format!("overlay-dp/{protocol}/11").into_bytes()]
}

/// Stops a host, and completes handshakes at `addr` in its place, as release 0.8.0 would. The sockets
/// end with the returned tasks.
async fn roll_back(host: &Host, addr: SocketAddr, protocol: &str) -> JoinSet<()> {
    let identity = host.cluster.parts.tls.identity(Identity::clone);
    host.cluster.clone().shutdown().await;
    let mut tls = identity.tls_server(GOSSIP, true).unwrap();
    tls.alpn_protocols = old_name(protocol);
    until("the port is free", || {
        std::net::UdpSocket::bind(addr).is_ok()
    })
    .await;
    let socket = transport::bind(addr, "").unwrap();
    socket.set_server_config(Some(transport::gossip_server(
        QuicServerConfig::try_from(tls).unwrap(),
    )));
    let mut tasks = JoinSet::new();
    let serve =
        |connection: Connection| drop(tokio::spawn(async move { connection.closed().await }));
    tasks.spawn(transport::accept(socket, serve, |_, _| {}));
    tasks
}

fn refusal(subject: &str) -> String {
    format!(
        "{subject} runs a release before 0.9.0, which can't be in one cluster with {}: upgrade it to \
         0.9.0 first, or stop all agents and upgrade them together",
        env!("CARGO_PKG_VERSION")
    )
}

async fn until_reported(by: &Host, name: &str) {
    let expected = [refusal(&format!("host {name}"))];
    let problems = || {
        by.cluster
            .mismatches()
            .into_iter()
            .map(|mismatch| mismatch.problem)
    };
    until("the host is reported", || problems().eq(expected.clone())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_host_is_reported_and_not_replaced() {
    let manager = host(140, 1, Start::New).await;
    let old = join(140, 2, &manager).await;
    let (id, config) = (
        old.cluster.me().id,
        Config::new(old._dir.path(), "host2", old.cluster.me().vtep),
    );
    let agent = roll_back(&old, gossip_addr(&old), "gossip").await;
    until_reported(&manager, "host2").await;
    let member = || {
        manager
            .cluster
            .members()
            .into_iter()
            .find(|member| member.host.id == id)
            .unwrap()
    };
    assert_eq!(member().version.as_deref(), Some("<0.9.0"));
    assert!(member().is_outdated() && member().rtt.is_none());

    let (expected, before) = (
        refusal("host host2"),
        manager.cluster.state(|state| state.version()),
    );
    let options = RecoverOptions {
        force: true,
        trust: Vec::new(),
    };
    let recovered = manager.cluster.recover(options).await;
    assert_eq!(recovered.unwrap_err().to_string(), expected);
    assert_eq!(
        manager.cluster.check_hosts_ready().unwrap_err().to_string(),
        expected
    );
    let removed = manager.cluster.host_remove(id, false).await;
    assert_eq!(
        removed.unwrap_err().to_string(),
        format!("{expected} (--force skips this check)")
    );
    assert_eq!(manager.cluster.state(|state| state.version()), before);

    let backup = manager.cluster.parts.raft.get().unwrap().backup().unwrap();
    let dir = TempDir::new().unwrap();
    let elsewhere = Config::new(dir.path(), "host3", [127, 140, 1, 3].into());
    let restored = Cluster::start(elsewhere, Start::Restore(backup)).await;
    assert_eq!(restored.err().unwrap().to_string(), expected);

    drop(agent);
    until("the port is free", || {
        std::net::UdpSocket::bind(gossip_addr(&old)).is_ok()
    })
    .await;
    let _upgraded = Cluster::start(config, Start::Resume).await.unwrap();
    until("the report ends", || {
        manager.cluster.mismatches().is_empty()
    })
    .await;
    assert!(!member().is_outdated());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_caller_is_refused_at_each_port() {
    let manager = host(141, 1, Start::New).await;
    let old = join(141, 2, &manager).await;
    let identity = old.cluster.parts.tls.identity(Identity::clone);
    old.cluster.clone().shutdown().await;
    let token = manager.cluster.token(false).await.unwrap();
    let member = || identity.tls_client(GOSSIP).unwrap();
    let joiner = pki::tls_joiner(token.ca, CONTROL).unwrap().0;
    for (mut tls, protocol, addr, is_member) in [
        (member(), "gossip", gossip_addr(&manager), true),
        (member(), "control", control_addr(&manager), true),
        (joiner, "control", control_addr(&manager), false),
    ] {
        manager
            .cluster
            .parts
            .members
            .forget_outdated(old.cluster.me().id);
        tls.alpn_protocols = old_name(protocol);
        let client = transport::control_client(QuicClientConfig::try_from(tls).unwrap());
        let connection = dial(&socket(&old), client, addr, manager.cluster.me().id).await;
        let quinn::ConnectionError::ApplicationClosed(close) = connection.unwrap().closed().await
        else {
            panic!("the {protocol} connection was not refused");
        };
        assert_eq!(close.error_code, CloseReason::Outdated.code());
        assert_eq!(close.reason, refusal("this host"));
        if is_member {
            until_reported(&manager, "host2").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_at_an_outdated_manager_leaves_nothing() {
    let old = host(142, 1, Start::New).await;
    let (addr, token) = (control_addr(&old), old.cluster.token(false).await.unwrap());
    let _agent = roll_back(&old, addr, "control").await;
    let dir = TempDir::new().unwrap();
    let config = Config::new(dir.path(), "host2", [127, 142, 1, 2].into());
    let addr = addr.to_string();
    let joined = Cluster::start(config, Start::Join { addr, token }).await;
    assert_eq!(
        joined.err().unwrap().to_string(),
        refusal("the manager at 127.142.1.1")
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// The samples of 0.3.0 to 0.5.0 are left out: their NAT traversal would open ports on all addresses.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_cluster_resumes_from_the_state_of_a_release() {
    let commits = [
        "bed39b3", "3c76982", "8dbaa35b", "daa51f7a", "32db2f02", "761af549",
    ];
    let resumed = (143..)
        .zip(commits)
        .map(|(test, commit)| resume_sample(test, commit));
    futures_util::future::join_all(resumed).await;
}

/// The hosts get loopback addresses, from which their former ones can't be reached.
async fn resume_sample(test: u8, commit: &str) {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../tests/released");
    let sample = released.join(commit);
    let backup = overlay_raft::read_backup(&fs::read(sample.join("backup")).unwrap()).unwrap();
    assert!(backup.state().nat_traversal().is_none(), "{commit}");
    let [manager_dir, worker_dir] = ["h1", "h2"].map(|name| {
        let dir = TempDir::new().unwrap();
        copy_dir(&sample.join(name).join("cluster"), dir.path());
        dir
    });
    renew_certificate(worker_dir.path(), &Authority::of(backup.secrets()));
    let config = |dir: &TempDir, n| {
        let stored = state::load(dir.path()).unwrap().unwrap();
        let own = stored.state.host(stored.id).unwrap();
        Config {
            data_port: own.data_port,
            esp_port: own.esp_port,
            gossip_port: own.gossip_port,
            ..Config::new(dir.path(), own.name.clone(), [127, test, 1, n].into())
        }
    };
    let ((manager, _manager_events), (worker, _worker_events)) = tokio::try_join!(
        Cluster::start(config(&manager_dir, 1), Start::Resume),
        Cluster::start(
            config(&worker_dir, 2),
            Start::ResumeAt(format!("127.{test}.1.1"))
        ),
    )
    .unwrap();
    let has_greeted =
        |at: &Cluster, host: &Cluster| at.parts.members.releases.of(host.me().id).is_some();
    until(commit, || {
        has_greeted(&manager, &worker) && has_greeted(&worker, &manager)
    })
    .await;

    let spec = NetworkSpec {
        name: "new".into(),
        ..NetworkSpec::default()
    };
    let new = worker.network_create(spec, Vec::new()).await.unwrap();
    let state_id = |host: &Cluster| host.parts.replica.state_id();
    until(commit, || state_id(&manager) == state_id(&worker)).await;
    assert!(
        state_id(&worker).signature.is_some() && manager.conflicts().is_empty(),
        "{commit}"
    );
    let expected: Vec<Network> = backup.state().networks().cloned().chain([new]).collect();
    assert_eq!(worker.networks(), expected, "{commit}");
    worker.state(|state| {
        assert!(state.services().eq(backup.state().services()), "{commit}");
        assert!(state.policies().eq(backup.state().policies()), "{commit}");
    });
    let saved = format!("backups/before-{}.backup", state::RELEASE);
    assert!(manager_dir.path().join(saved).exists(), "{commit}");
    tokio::join!(manager.shutdown(), worker.shutdown());
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let copy = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &copy);
        } else {
            fs::copy(entry.path(), copy).unwrap();
        }
    }
}

/// A sample's certificate expires after 90 days, and only a manager can certify itself again.
fn renew_certificate(dir: &Path, authority: &Authority) {
    let stored = state::load(dir).unwrap().unwrap();
    let Identity { ca, key, .. } = stored.identity;
    let cert = authority.certify(&pki::request_for(&key).unwrap(), stored.id, false);
    let mut file: serde_json::Value =
        serde_json::from_slice(&fs::read(state::path(dir)).unwrap()).unwrap();
    file["identity"] = serde_json::to_value(Identity::new(ca, cert.unwrap(), key)).unwrap();
    fs::write(state::path(dir), file.to_string()).unwrap();
}
