//! What is written, and what is there after a crash.

use std::fs;
use std::path::Path;

use overlay_core::cluster_state::{ClusterState, Command, NetworkSpec, Secrets, StateMachine};
use overlay_core::model::{Host, HostId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::identity::pki::{Authority, new_request};

const ME: HostId = HostId(7);

/// A host that has the managers' state, and keeps it.
struct Bed {
    dir: TempDir,
    managers: StateMachine,
    identity: Identity,
    store: Store,
    made: u64,
}

impl Bed {
    fn new() -> Bed {
        let authority = Authority::new().unwrap();
        let (key, csr) = new_request().unwrap();
        let cert = authority.certify(&csr, ME, false).unwrap();
        let identity = Identity::new(authority.cert, cert, key);
        let managers = StateMachine::new(host(1), Secrets::default(), [0xfd, 1, 2, 3, 4, 5], 1);
        let dir = tempfile::tempdir().unwrap();
        let stored = Stored {
            signature: managers.id().signature,
            ..Stored::new(ME, identity.clone(), managers.state().clone())
        };
        let store = Store::create(dir.path(), &stored).unwrap();
        Bed {
            dir,
            managers,
            identity,
            store,
            made: 0,
        }
    }

    fn make(&mut self, command: &Command) {
        self.made += 1;
        self.managers.apply(self.made, command).unwrap();
    }

    fn make_network(&mut self) {
        let spec = NetworkSpec {
            name: format!("net{}", self.made),
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        self.make(&Command::NetworkCreate { spec, avoid });
    }

    fn since(&self) -> impl Fn(StateId) -> Unsaved {
        |have| Unsaved {
            update: self.managers.since(have.version),
            signature: self.managers.id().signature,
            removed: Vec::new(),
            removals: Default::default(),
        }
    }

    async fn keep(&self) {
        self.store.keep(self.since()).await.unwrap();
    }

    fn load(&self) -> ClusterState {
        load(self.dir.path()).unwrap().unwrap().state
    }

    /// Starts again, as after a crash.
    fn restart(&mut self) {
        let stored = load(self.dir.path()).unwrap().unwrap();
        self.store = Store::create(self.dir.path(), &stored).unwrap();
    }

    fn is_kept(&self) {
        assert_eq!(self.load(), *self.managers.state());
        let stored = load(self.dir.path()).unwrap().unwrap();
        assert_eq!(stored.state_id(), self.managers.id());
    }
}

fn host(id: u64) -> Host {
    Host {
        id: HostId(id),
        name: format!("host{id}"),
        vtep: std::net::Ipv4Addr::from_bits(0x0a00_0000 + id as u32).into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: id == 1,
    }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}

#[tokio::test]
async fn what_is_written_for_a_change_does_not_grow_with_the_cluster() {
    let mut bed = Bed::new();
    for id in 2..500 {
        let (host, replace) = (host(id), None);
        bed.make(&Command::HostAdd { host, replace });
    }
    bed.store.keep_whole(bed.since()).await.unwrap();
    let (file, journal) = (path(bed.dir.path()), changes::path(bed.dir.path()));
    let (whole, before) = (size(&file), fs::read(&file).unwrap());
    for n in 1..20 {
        bed.make_network();
        bed.keep().await;
        assert!(size(&journal) < 50 + n * 500, "{n}: {}", size(&journal));
    }
    assert!(whole > 50_000);
    assert_eq!(fs::read(&file).unwrap(), before);
    bed.is_kept();

    // Much later, all of it is merged.
    let mut written = 0;
    while fs::read(&file).unwrap() == before {
        written = size(&journal);
        assert!(written < 2 * whole.max(64 << 10));
        bed.make_network();
        bed.keep().await;
    }
    assert!(written >= whole.max(64 << 10));
    bed.is_kept();
    bed.make_network();
    bed.keep().await;
    assert!(size(&journal) < 1000, "a new journal");
    bed.is_kept();
}

#[tokio::test]
async fn whatever_happens_what_was_kept_is_there() {
    for seed in 0..10 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut bed = Bed::new();
        let mut obsolete = Vec::new();
        for _ in 0..40 {
            match rng.random_range(0..10) {
                0 => bed.store.keep_whole(bed.since()).await.unwrap(),
                1 => {
                    let identity = bed.identity.clone();
                    bed.store.certify(identity, bed.since()).await.unwrap();
                }
                2 => bed.restart(),
                // A backup is restored.
                3 => bed.managers = bed.managers.clone().restored(host(1)),
                // A journal that an earlier state file has left, as after a crash between the two.
                4 if size(&changes::path(bed.dir.path())) == 0 => {
                    fs::write(changes::path(bed.dir.path()), &obsolete).unwrap();
                }
                5 => obsolete = fs::read(changes::path(bed.dir.path())).unwrap_or_default(),
                _ => bed.make_network(),
            }
            bed.keep().await;
            bed.is_kept();
        }
    }
}

#[tokio::test]
async fn a_removed_host_is_remembered_after_a_crash() {
    let mut bed = Bed::new();
    let (host, replace) = (host(2), None);
    bed.make(&Command::HostAdd { host, replace });
    bed.keep().await;
    bed.make(&Command::HostRemove { id: HostId(2) });
    bed.keep().await;
    // First from the journal, then from the state file.
    for _ in 0..2 {
        assert_eq!(load(bed.dir.path()).unwrap().unwrap().removed, [HostId(2)]);
        bed.restart();
    }
}

#[tokio::test]
async fn a_deleted_directory_comes_back() {
    let mut bed = Bed::new();
    for _ in 0..2 {
        bed.make_network();
        bed.keep().await;
        fs::remove_dir_all(bed.dir.path()).unwrap();
    }
    bed.make_network();
    bed.keep().await;
    bed.is_kept();
}

#[tokio::test]
async fn release_0_1_0_finds_all_after_a_clean_end() {
    let mut bed = Bed::new();
    bed.make_network();
    bed.keep().await;
    bed.store.keep_whole(bed.since()).await.unwrap();
    let file = path(bed.dir.path());
    let alone = parse(&file, &fs::read(&file).unwrap()).unwrap();
    assert_eq!(alone.state, *bed.managers.state());
}

#[tokio::test]
async fn release_0_1_0_refuses_what_it_does_not_know_even_after_a_crash() {
    let mut bed = Bed::new();
    let file = path(bed.dir.path());
    let format = || serde_json::from_slice::<Head>(&fs::read(&file).unwrap()).unwrap();
    bed.make_network();
    bed.keep().await;
    assert_eq!(format().format, 6);
    let spec = NetworkSpec {
        name: "shop".to_owned(),
        labels: [("team".to_owned(), "red".to_owned())].into(),
        ..NetworkSpec::default()
    };
    let avoid = Vec::new();
    bed.make(&Command::NetworkCreate { spec, avoid });
    bed.keep().await;
    assert_eq!(format().format, 7);
    bed.is_kept();
}

#[test]
fn the_first_journals_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let journal = concat!(
        "{\"journal\":1}\n",
        r#"[{"host":"0000000000000007","update":"01010001010102046e65743080200b31302e302e312e302f3234000a0001010000000001fe01"}]"#,
        "\n"
    );
    fs::write(changes::path(dir.path()), journal).unwrap();
    let machine = StateMachine::new(host(1), Secrets::default(), [0xfd, 1, 2, 3, 4, 5], 1);
    let identity = Identity::new(Vec::new(), Vec::new(), Vec::new());
    let mut stored = Stored::new(ME, identity, machine.state().clone());
    changes::add(dir.path(), &mut stored);
    let network = stored.state.network_named("net0").unwrap();
    assert_eq!(network.subnet.to_string(), "10.0.1.0/24");
}

#[tokio::test]
async fn a_damaged_or_foreign_journal_costs_no_more_than_the_latest_changes() {
    let mut bed = Bed::new();
    let first = bed.managers.state().clone();
    for _ in 0..3 {
        bed.make_network();
        bed.keep().await;
    }
    let journal = changes::path(bed.dir.path());
    let text = fs::read_to_string(&journal).unwrap();
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let bad = |line: &str| line.replace("\"update\":\"", "\"update\":\"ff");
    for (damaged, networks) in [
        (lines[..2].concat(), 1),
        (text.replace(":1}", ":99}"), 0),
        (text.replace("7\",\"update", "8\",\"update"), 0),
        ([lines[0], lines[1], &bad(lines[2]), lines[3]].concat(), 1),
        ([lines[0], lines[1], lines[3]].concat(), 1),
        ([lines[0], lines[1], "noise\n", lines[3]].concat(), 0),
        (String::new(), 0),
    ] {
        fs::write(&journal, &damaged).unwrap();
        let state = bed.load();
        assert_eq!(state.networks().count(), networks, "{damaged}");
        assert!(networks > 0 || state == first);
        bed.restart();
        bed.keep().await;
        bed.is_kept();
        let before = Stored::new(ME, bed.identity.clone(), first.clone());
        bed.store = Store::create(bed.dir.path(), &before).unwrap();
    }
}

/// The agents of this sample were killed, so their latest changes are only in the journal.
#[test]
fn the_journals_of_release_0_2_0_are_read() {
    let sample = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../../tests/released/3c76982"
    );
    for host in ["h1", "h2"] {
        let dir = Path::new(sample).join(host).join("cluster");
        let state = load(&dir).unwrap().unwrap().state;
        let file = path(&dir);
        let before = parse(&file, &fs::read(&file).unwrap()).unwrap().state;
        let secret = state.network_named("secret").unwrap().vni;
        assert!(state.denies(secret) && !before.denies(secret), "{host}");
        assert_eq!(state.network_named("lan").unwrap().labels["team"], "red");
        assert_eq!(state.policies().count(), 2);
    }
}

#[test]
fn the_files_and_journals_of_release_0_3_0_are_read() {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../tests/released/0fd87a7e");
    let open = |host: &str| load(&sample.join(host).join("cluster")).unwrap().unwrap();
    let (manager, worker, recovered) = (open("h1"), open("h2"), open("recovered"));
    assert_eq!(manager.state_id(), worker.state_id());
    for stored in [&manager, &worker, &recovered] {
        let state = &stored.state;
        assert!(state.denies(state.network_named("secret").unwrap().vni));
        assert_eq!(state.policies().count(), 36);
        assert_eq!(state.nat_traversal().unwrap().port, 4600);
        assert!(stored.signature.is_some() && !stored.identity.former_ca.is_empty());
    }
    // A third host has left, which only the journal says.
    let third = HostId(0x26aa_23dd_5db2_ff67);
    assert_eq!(worker.removed, [third]);
    assert_eq!(recovered.removed, [third, manager.id]);
    assert!(worker.identity.other_ca.is_empty() && !recovered.identity.other_ca.is_empty());
    // All that it has is written again, such as the hashes of earlier CAs.
    let file = fs::read(path(&sample.join("recovered/cluster"))).unwrap();
    let written: serde_json::Value = serde_json::from_slice(&file).unwrap();
    assert_eq!(
        serde_json::to_value(&recovered.identity).unwrap(),
        written["identity"]
    );
}

#[test]
fn the_files_and_journals_of_release_0_4_0_are_read() {
    check_format_9("16816d0b");
}

#[test]
fn the_files_and_journals_of_release_0_5_0_are_read() {
    for stored in check_format_9("7095364b") {
        let ports = stored.state.policy("list").unwrap().rule.ports.as_ref();
        assert_eq!(ports.unwrap().to_string(), "80,443,8000-8010");
        let service = stored.state.service("updating").unwrap();
        assert_eq!(service.swarm.as_ref().unwrap().former.len(), 1);
    }
}

/// Checks what the samples have since release 0.4.0, and returns their hosts.
fn check_format_9(commit: &str) -> [Stored; 3] {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../../tests/released")
        .join(commit);
    let open = |host: &str| load(&sample.join(host).join("cluster")).unwrap().unwrap();
    let (manager, worker, recovered) = (open("h1"), open("h2"), open("recovered"));
    assert_eq!(manager.state_id(), worker.state_id());
    for stored in [&manager, &worker, &recovered] {
        let state = &stored.state;
        assert!(state.encrypts_all() && state.policy("try").unwrap().rule.audit);
        assert!(state.service("ftp").unwrap().balancing.sticky);
        assert!(state.services().any(|it| it.swarm.is_some()));
    }
    assert_eq!(recovered.removed, [manager.id]);
    assert!(!recovered.identity.other_ca.is_empty());
    [manager, worker, recovered]
}

#[test]
fn a_store_that_cant_be_read_is_not_taken_for_a_workers() {
    let dir = tempfile::tempdir().unwrap();
    assert!(crate::check_may_delete(dir.path()).is_ok());
    // A link to itself can't be read even by root.
    let store = raft_dir(dir.path());
    std::os::unix::fs::symlink(&store, &store).unwrap();
    assert!(crate::check_may_delete(dir.path()).is_err());
}
