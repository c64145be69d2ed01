//! What the releases wrote can still be read in full. For each of them, `tests/released` has the
//! state of a manager and of a worker, and a backup, of a cluster that only existed for this.

use std::path::Path;

use super::common::{Cluster, file, network};
use overlay_core::cluster_state::{ClusterState, StateMachine};
use overlay_core::model::{Encryption, EndpointMode, HostId, Ingress, Network, Vni};
use overlay_core::policy::{DefaultAction, PolicyDirection};
use overlay_raft::read_backup;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../../tests/released");

/// A release's sample.
struct Sample {
    commit: &'static str,
    manager: HostId,
    /// Checks everything that was agreed on there.
    check: fn(&StateMachine, HostId),
}

const SAMPLES: [Sample; 9] = [
    Sample {
        commit: "bed39b3",
        manager: HostId(0x460a_2ab6_c9b4_4935),
        check: check_0_1_0,
    },
    Sample {
        commit: "3c76982",
        manager: HostId(0xa445_a0f3_85c7_efb0),
        check: check_0_2_0,
    },
    Sample {
        commit: "0fd87a7e",
        manager: HostId(0x5664_5895_d106_8d21),
        check: check_0_3_0,
    },
    Sample {
        commit: "16816d0b",
        manager: HostId(0x970c_6eda_c369_9805),
        check: check_0_4_0,
    },
    Sample {
        commit: "7095364b",
        manager: HostId(0xb1fc_787a_3b4a_5b17),
        check: check_0_5_0,
    },
    Sample {
        commit: "8dbaa35b",
        manager: HostId(0x76f6_cacc_3af1_6e7c),
        check: check_0_6_0,
    },
    Sample {
        commit: "daa51f7a",
        manager: HostId(0x4aad_79f6_f20e_e557),
        check: check_0_7_0_and_0_8_0,
    },
    Sample {
        commit: "32db2f02",
        manager: HostId(0x5932_6092_3d33_b009),
        check: check_0_7_0_and_0_8_0,
    },
    Sample {
        commit: "761af549",
        manager: HostId(0x1d1d_70e5_8381_4b6b),
        check: check_0_9_0,
    },
];

fn check_0_1_0(machine: &StateMachine, manager: HostId) {
    check_format_6(machine.state(), manager, &[]);
    check_lan_is_cleartext(machine.state());
}

fn check_0_2_0(machine: &StateMachine, manager: HostId) {
    check_format_6(machine.state(), manager, &[]);
    check_lan_is_cleartext(machine.state());
    check_format_7(machine.state());
}

fn check_0_3_0(machine: &StateMachine, manager: HostId) {
    let state = machine.state();
    check_format_6(state, manager, &[("late", 4099), ("swarm-net", 4100)]);
    check_format_7(state);
    check_format_8(state);
    check_lan_is_cleartext(state);
    let tokens = machine.secrets().tokens.iter();
    let tokens: Vec<_> = tokens
        .map(|it| (it.id(), it.manager, it.expiry, it.uses))
        .collect();
    let expected = [
        (
            "a386179d1416".to_owned(),
            false,
            Some(2_113_790_845),
            Some(5),
        ),
        ("a64338491643".to_owned(), true, None, Some(1)),
    ];
    assert_eq!(tokens, expected);
    // The CA has been rotated.
    assert_eq!(state.trusted_cas(), [&machine.secrets().ca_cert[..]]);
}

fn check_0_4_0(machine: &StateMachine, manager: HostId) {
    let state = machine.state();
    check_format_6(state, manager, &[("late", 4099), ("swarm-net", 4100)]);
    check_format_7(state);
    check_format_8(state);
    check_format_9(state);
    let swarm = state.network_named("swarm-net").unwrap().vni;
    assert!(
        state
            .owners(swarm, Network::SWARM_ROUTERS)
            .any(|it| it == manager)
    );
}

fn check_0_5_0(machine: &StateMachine, manager: HostId) {
    let state = machine.state();
    check_format_6(
        state,
        manager,
        &[("late", 4099), ("swarm-net", 4100), ("cloud", 4101)],
    );
    check_format_7(state);
    check_format_8(state);
    check_format_9(state);
    check_format_10(state);
}

/// It has the format of release 0.5.0, whose sample has all kinds of records.
fn check_0_6_0(machine: &StateMachine, manager: HostId) {
    let state = machine.state();
    assert_eq!(state.host(manager).unwrap().name, "h1");
    assert!(state.network_named("shop_default").unwrap().is_swarm());
    assert_eq!(
        state.service("shop_web").unwrap().publish[0].to_string(),
        "8080:80/tcp"
    );
    let rule = &state.policy("out").unwrap().rule;
    assert_eq!(rule.to.to_string(), "dns:outside.example");
    assert_eq!(rule.ports.as_ref().unwrap().to_string(), "80,443");
}

/// They store the format of release 0.5.0 too.
fn check_0_7_0_and_0_8_0(machine: &StateMachine, manager: HostId) {
    let state = machine.state();
    assert_eq!(state.host(manager).unwrap().name, "h1");
    let [uber, secret, lan] =
        ["uber-net", "secret", "lan"].map(|name| state.network_named(name).unwrap());
    assert!(secret.encrypted && secret.ipv6.is_some() && state.denies(secret.vni));
    assert_eq!(lan.labels["team"], "red");
    assert_eq!(state.owner(uber.vni, 3), Some(manager));
    assert_eq!(
        state.service("web").unwrap().publish[0].to_string(),
        "8080:80/tcp"
    );
    let rule = &state.policy("out").unwrap().rule;
    assert_eq!(rule.to.to_string(), "dns:outside.example");
    assert_eq!(rule.ports.as_ref().unwrap().to_string(), "80,443");
}

/// It has what format 12 has added.
fn check_0_9_0(machine: &StateMachine, manager: HostId) {
    let state = machine.state();
    assert_eq!(overlay_core::format::needed(state).number(), 12);
    assert_eq!(state.host(manager).unwrap().name, "host1");
    assert_eq!(
        state.policy("shop").unwrap().rule.from.to_string(),
        "stack:shop"
    );
    assert!(state.policy("gone").is_none());
    let (network, waiting) = state.waiting_with("later").unwrap();
    assert_eq!(
        (&**network, waiting.default),
        ("closed", overlay_core::policy::DefaultAction::Deny)
    );
    let [db, web] = ["db", "shop_web"].map(|name| state.service(name).unwrap());
    assert_eq!(
        [db, web].map(|service| service.balancing.hold),
        [Some(10), Some(45)]
    );
    let swarm = web.swarm.as_ref().unwrap();
    assert!(swarm.resolves_unready);
    assert_eq!(
        swarm.check.as_ref().unwrap().probe.to_string(),
        "http:80/hostname"
    );
}

/// What the samples up to release 0.5.0 have. Later ones have `more_networks`.
fn check_format_6(state: &ClusterState, manager: HostId, more_networks: &[(&str, u32)]) {
    let hosts: Vec<_> = state.hosts().map(|h| (&h.name[..], h.manager)).collect();
    assert_eq!(hosts.len(), 2);
    assert!(hosts.contains(&("h1", true)) && hosts.contains(&("h2", false)));
    let networks: Vec<_> = state
        .networks()
        .map(|n| (&n.name[..], n.vni.get()))
        .collect();
    let common = [("uber-net", 4096), ("secret", 4097), ("lan", 4098)];
    assert_eq!(networks, [&common, more_networks].concat());
    let [uber, secret, lan] =
        ["uber-net", "secret", "lan"].map(|n| state.network_named(n).unwrap());
    assert!(secret.encrypted && secret.ipv6.is_some() && lan.internal);
    assert_eq!(lan.subnet.to_string(), "10.9.0.0/24");
    assert_eq!(lan.multicast.map(|mode| mode.name()), Some("flood"));

    let [web, db] = ["web", "db"].map(|name| state.service(name).unwrap());
    assert_eq!(
        (web.mode(), db.mode()),
        (EndpointMode::Vip, EndpointMode::Dnsrr)
    );
    assert_eq!(
        (web.vip, web.publish[0].host_port, web.publish[0].port),
        (Some(2), 8080, 80)
    );
    let probe = web.check.as_ref().map(|check| check.probe.to_string());
    assert_eq!(probe.as_deref(), Some("http:80/healthz"));
    let policy = state.policy("web-only").unwrap();
    assert_eq!(policy.vni, uber.vni);
    assert_eq!(policy.rule.from.to_string(), "10.0.0.0/28");
    assert!(state.denies(secret.vni) && !state.denies(uber.vni));
    // web.1's address, and those held in reserve.
    assert_eq!(state.owner(uber.vni, 3), Some(manager));
    assert!(state.granted(manager, Vni::new(4096).unwrap()).len() > 1);
}

/// The samples up to release 0.3.0 don't encrypt all networks.
fn check_lan_is_cleartext(state: &ClusterState) {
    assert!(!state.encrypts_all());
    assert!(!state.network_named("lan").unwrap().encrypted);
}

fn check_format_7(state: &ClusterState) {
    let labels = &state.network_named("lan").unwrap().labels;
    assert_eq!((&labels["team"][..], &labels["stage"][..]), ("red", ""));
    let policy = state.policy("by-name").unwrap();
    assert_eq!(policy.rule.from.to_string(), "container:web.2");
    assert!(state.is_floating(policy.vni, 100));
}

fn check_format_8(state: &ClusterState) {
    let ports = state.service("ftp").unwrap().publish.iter();
    let ports: Vec<_> = ports.map(ToString::to_string).collect();
    assert_eq!(ports, ["21:21/tcp", "21000-21099:21000-21099/tcp"]);
    let smtp = &state.policy("smtp").unwrap().rule;
    assert_eq!(smtp.direction, PolicyDirection::Egress);
    let late = state.network_named("late").unwrap();
    assert_eq!(late.switched, Encryption::On);
    let of_one_container = state.policies().filter(|it| it.vni == late.vni);
    assert_eq!(of_one_container.count(), 33);
    let nat = state.nat_traversal().unwrap();
    assert_eq!((nat.port, nat.tls_port), (4600, Some(8443)));
    let swarm = state.network_named("swarm-net").unwrap();
    assert!(swarm.labels.contains_key("overlay-dp.swarm"));
}

fn check_format_9(state: &ClusterState) {
    assert!(state.encrypts_all());
    assert!(state.network_named("lan").unwrap().encrypted);
    let ftp = state.service("ftp").unwrap().balancing;
    assert!(ftp.sticky && ftp.prefer_local);
    let rule = &state.policy("try").unwrap().rule;
    assert!(rule.audit);
    assert_eq!(rule.to.to_string(), "dns:*.example.test");
    let [late, swarm] = ["late", "swarm-net"].map(|it| state.network_named(it).unwrap().vni);
    assert_eq!(
        [late, swarm].map(|it| state.default_action(it)),
        [DefaultAction::Audit; 2]
    );
    // Its label still says `docker`.
    assert_eq!(state.ingress(swarm), Some(Ingress::Overlay));
    let task = state.services().find_map(|it| it.swarm.as_ref()).unwrap();
    assert_eq!(task.vips[&swarm].to_string(), "10.200.1.2");
    assert_eq!(task.bind[&8090][0].to_string(), "172.31.0.0/16");
    assert!(
        task.policies
            .parse(None)
            .map(|it| it.unwrap().name)
            .eq(["public"])
    );
}

fn check_format_10(state: &ClusterState) {
    let [swarm, cloud] = ["swarm-net", "cloud"].map(|it| state.network_named(it).unwrap());
    // The first manager's address is in this subnet.
    assert_eq!(cloud.subnet.to_string(), "172.31.1.0/24");
    let ports = state.policy("list").unwrap().rule.ports.as_ref();
    assert_eq!(ports.unwrap().to_string(), "80,443,8000-8010");
    let [task, updating, wandering] = ["task", "updating", "wandering"]
        .map(|it| state.service(it).unwrap().swarm.as_ref().unwrap());
    assert_eq!(task.id.as_deref(), Some("z3od6oojc6pd2dmqng4mpfaze"));
    assert_eq!(task.aliases, [(swarm.vni, "job".to_owned())]);
    assert_eq!(updating.former[0].publish[0].to_string(), "8091:80/tcp");
    assert_eq!(updating.former[0].tasks[&3], "lrw5j6jrhhporyrrbgttka6wz");
    assert_eq!(wandering.former_network, Some(cloud.vni));
}

#[tokio::test(start_paused = true)]
async fn a_managers_file_goes_on() {
    for sample in SAMPLES {
        let (mut cluster, id) = (Cluster::one().await, sample.manager);
        let dir = cluster.path(id.0);
        std::fs::create_dir(&dir).unwrap();
        let released = Path::new(RELEASED).join(sample.commit);
        std::fs::copy(released.join("h1/cluster/raft/raft.redb"), file(&dir)).unwrap();
        cluster.open(id.0).await;
        let manager = cluster.get(id.0);
        manager.ensure_linear().await.unwrap();
        manager.read(|machine| (sample.check)(machine, id)).unwrap();
        manager.propose(network("new")).await.unwrap();
    }
}

/// The worker has recovered the cluster and removed the manager, and was killed in a rotation of the CA.
async fn recovered_file_goes_on(sample: &Sample, id: u64, check: fn(&ClusterState)) {
    let mut cluster = Cluster::one().await;
    let dir = cluster.path(id);
    std::fs::create_dir(&dir).unwrap();
    let released = Path::new(RELEASED).join(sample.commit);
    std::fs::copy(
        released.join("recovered/cluster/raft/raft.redb"),
        file(&dir),
    )
    .unwrap();
    cluster.open(id).await;
    let manager = cluster.get(id);
    manager.ensure_linear().await.unwrap();
    let check = |machine: &StateMachine| {
        let (state, secrets) = (machine.state(), machine.secrets());
        assert_eq!(state.network_named("lan").unwrap().labels["team"], "red");
        check_format_8(state);
        check(state);
        assert_eq!(state.trusted_cas().len(), 2);
        assert!(machine.has_removed(sample.manager));
        assert!(secrets.former_ca.is_some() && secrets.next_ca_key.is_some());
    };
    manager.read(check).unwrap();
    manager.propose(network("new")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_recovered_managers_file_goes_on() {
    let has_epoch = |state: &ClusterState| assert_eq!(state.version().epoch, 1_798_430_881);
    recovered_file_goes_on(&SAMPLES[2], 0x04bc_2b09_3015_5e60, has_epoch).await;
    recovered_file_goes_on(&SAMPLES[3], 0xa44a_010d_70b6_f75b, check_format_9).await;
    recovered_file_goes_on(&SAMPLES[4], 0x9f1b_ee10_38ee_98b9, check_format_10).await;
}

#[test]
fn a_backup_has_all_that_was_agreed_on() {
    for sample in SAMPLES {
        let backup = Path::new(RELEASED).join(sample.commit).join("backup");
        let machine = read_backup(&std::fs::read(backup).unwrap()).unwrap();
        (sample.check)(&machine, sample.manager);
    }
}
