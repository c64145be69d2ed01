//! Tests of the local state and its journal.

use std::fs;

use overlay_api::{LocalContainer, NetnsSpec};
use overlay_core::leases::Leases;
use overlay_core::model::Endpoint;
use overlay_storage::JsonFile;

use super::journal::{JOURNAL, JournalFile, SLACK, SPARE, WHOLE, Whole};
use super::*;
use crate::{addresses, samples};

/// A container's port in the first network.
pub fn port(number: u8, ifindex: u32) -> ContainerPort {
    ContainerPort {
        endpoint: Endpoint {
            name: format!("c{number}"),
            vni: vni(),
            mac: MacAddr([2, 0, 0, 0, 0, number]),
            ips: vec![[10, 0, 0, number].into()],
            aliases: Vec::new(),
            service: None,
            router: false,
            unready: false,
            network_id: None,
            swarm_vip: None,
            assigned: None,
            task_spec: None,
            stack: overlay_core::model::Stack::None,
        },
        netns: NetnsSpec::Pid(number.into()),
        local: LocalContainer {
            ifname: "eth0".to_owned(),
            netns: number.to_string(),
            port: interface(number),
            port_ifindex: ifindex,
            mtu: 1450,
            attachment: None,
            publish: Vec::new(),
            limit: None,
            ingress_limit: None,
            allow_ips: Vec::new(),
            allow_prefixes: Vec::new(),
        },
        resolv_conf: None,
        runtime_binds_ports: false,
        is_unidentified: false,
        bridge: None,
        mesh_ip: None,
        sandbox: None,
        container_name: None,
        bridge_udp_ports: Vec::new(),
        subnet_aliases: Vec::new(),
        labels: Labels::default(),
        is_starting: false,
        awaits_check: false,
        docker: None,
        publish: Vec::new(),
    }
}

fn added(port: ContainerPort) -> Change {
    Change::Port(Box::new(port))
}

fn gone(number: u8) -> Change {
    Change::PortGone(interface(number))
}

fn interface(number: u8) -> String {
    format!("ovp-{number}")
}

fn entry(number: u8, vtep: u8) -> StaticEntry {
    StaticEntry {
        vni: vni(),
        mac: MacAddr([4, 0, 0, 0, 0, number]),
        vtep: [192, 0, 2, vtep].into(),
        ips: Vec::new(),
    }
}

fn vni() -> Vni {
    Vni::new(4096).unwrap()
}

fn names(known: &LocalState) -> Vec<&str> {
    known.ports().map(|p| p.endpoint.name.as_str()).collect()
}

#[test]
fn what_was_changed_is_there_again_in_the_order_of_coming() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = JournalFile::open(dir.path()).unwrap();
    assert_eq!(file.state.uplink(), None);
    file.write(&[Change::Uplink("eth0".to_owned())]).unwrap();
    for number in [3, 1, 2] {
        file.write(&[added(port(number, number.into()))]).unwrap();
    }
    file.write(&[gone(99), gone(1)]).unwrap();
    file.write(&[gone(99)]).unwrap();
    file.write(&[Change::Static(entry(1, 1))]).unwrap();
    file.write(&[Change::Static(entry(2, 1))]).unwrap();
    file.write(&[Change::Static(entry(1, 2))]).unwrap();
    drop(file);
    for known in [
        LocalState::load(dir.path()).unwrap(),
        JournalFile::open(dir.path()).unwrap().state,
    ] {
        assert_eq!(names(&known), ["c3", "c2"]);
        assert_eq!(known.port_at(2), Some(&port(2, 2)));
        assert_eq!(known.port_at(1), None);
        assert_eq!(
            known.statics().cloned().collect::<Vec<_>>(),
            [entry(2, 1), entry(1, 2)]
        );
        assert_eq!(known.uplink(), Some("eth0"));
        assert_eq!(Vec::from_iter(known.networks()), [vni()]);
    }
    let mut file = JournalFile::open(dir.path()).unwrap();
    let statics = [1, 2].map(|it| Change::StaticGone(vni(), entry(it, 0).mac));
    file.write(&statics).unwrap();
    file.write(&[gone(2), gone(3)]).unwrap();
    assert_eq!(LocalState::load(dir.path()).unwrap().networks().len(), 0);
}

#[test]
fn an_ifindex_that_was_given_again_is_the_newer_ports() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = JournalFile::open(dir.path()).unwrap();
    file.write(&[added(port(1, 7))]).unwrap();
    file.write(&[added(port(2, 7))]).unwrap();
    assert_eq!(file.state.port_at(7), Some(&port(2, 7)));
    file.write(&[gone(1)]).unwrap();
    assert_eq!(file.state.port_at(7), Some(&port(2, 7)));
}

#[test]
fn the_file_of_an_earlier_version_is_taken_over() {
    let dir = tempfile::tempdir().unwrap();
    let old: JsonFile<Whole> = JsonFile::new(dir.path(), WHOLE).unwrap();
    let whole = Whole {
        ports: vec![port(2, 2), port(1, 1)],
        statics: vec![entry(1, 1)],
        uplink: Some("eth0".to_owned()),
    };
    old.save(&whole).unwrap();
    assert_eq!(names(&LocalState::load(dir.path()).unwrap()), ["c2", "c1"]);
    let mut file = JournalFile::open(dir.path()).unwrap();
    assert!(!dir.path().join(WHOLE).exists());
    file.write(&[gone(2)]).unwrap();
    // The agent was killed before it removed the old file: the journal counts.
    old.save(&whole).unwrap();
    let state = JournalFile::open(dir.path()).unwrap().state;
    assert_eq!(names(&state), ["c1"]);
    assert_eq!(state.statics().next(), Some(&entry(1, 1)));
    assert_eq!(state.uplink(), Some("eth0"));
}

#[test]
fn the_file_does_not_grow_with_what_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = JournalFile::open(dir.path()).unwrap();
    file.write(&[added(port(1, 1))]).unwrap();
    let most = SPARE + SLACK * 2;
    for _ in 0..2 * most {
        file.write(&[added(port(2, 2))]).unwrap();
        assert!(file.journal.changes() <= most);
    }
    assert_eq!(names(&LocalState::load(dir.path()).unwrap()), ["c1", "c2"]);
}

#[test]
fn what_a_killed_agent_was_writing_goes() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = JournalFile::open(dir.path()).unwrap();
    file.write(&[added(port(1, 1))]).unwrap();
    drop(file);
    let file = JsonFile::<Vec<u8>>::new(dir.path(), "numbers.json").unwrap();
    file.save(&vec![1]).unwrap();

    // A directory in its way shows that this is the name under which a file is written.
    let half = dir.path().join("numbers.json.new");
    fs::create_dir(&half).unwrap();
    assert!(file.save(&vec![2]).is_err());
    fs::remove_dir(&half).unwrap();
    fs::write(&half, "[2").unwrap();

    assert_eq!(names(&JournalFile::open(dir.path()).unwrap().state), ["c1"]);
    assert!(!half.exists());
    assert_eq!(file.load().unwrap(), [1]);
}

#[test]
fn lookups_follow_a_port_that_changes() {
    let mut task = port(1, 1);
    task.endpoint.service = Some("Web".to_owned());
    task.publish = vec!["8080:80".parse().unwrap()];
    let mut state = LocalState::from_iter([added(task), added(port(2, 2))]);
    let keys = [
        Lookup::tasks(vni(), "wEB"),
        Lookup::HostPort(PortProtocol::Tcp, 8080),
        Lookup::Containers(vni()),
    ];
    let counts = |state: &LocalState| keys.clone().map(|key| state.find(&key).count());
    assert_eq!(counts(&state), [1, 1, 2]);
    state.apply(added(port(1, 1)));
    assert_eq!(counts(&state), [0, 0, 2]);
    [gone(1), gone(2)]
        .into_iter()
        .for_each(|it| state.apply(it));
    assert!(state.index.is_empty());
}

#[tokio::test]
async fn the_store_changes_at_once_and_saves_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path()).unwrap();
    store.change(vec![added(port(1, 1))]);
    let saved = store.change(vec![added(port(2, 2))]);
    assert_eq!(names(&store), ["c1", "c2"]);
    saved.wait().await.unwrap();
    assert_eq!(names(&LocalState::load(dir.path()).unwrap()), ["c1", "c2"]);
    store.change(vec![gone(1)]);
    drop(store);
    assert_eq!(names(&LocalState::load(dir.path()).unwrap()), ["c2"]);
}

#[test]
fn a_change_that_could_not_be_written_follows_with_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = JournalFile::open(dir.path()).unwrap();
    // Like a full disk, this device refuses the write.
    file.journal = overlay_storage::Journal::resume("/dev/full".as_ref(), 0, 0).unwrap();
    let error = file.write(&[added(port(1, 1))]).unwrap_err();
    assert!(error.to_string().contains(JOURNAL), "{error}");
    file.write(&[added(port(2, 2))]).unwrap();
    assert_eq!(names(&LocalState::load(dir.path()).unwrap()), ["c1", "c2"]);
}

#[test]
fn what_release_0_1_0_wrote_is_there_again() {
    check_manager("bed39b3/h1", &[]);
}

#[test]
fn what_release_0_2_0_wrote_is_there_again() {
    let manager = samples::copy("3c76982/h1");
    check_manager("3c76982/h1", &[]);
    let state = LocalState::load(manager.path()).unwrap();
    let web = state.ports().nth(1).unwrap();
    assert_eq!(web.endpoint.aliases, ["www"]);
    assert_eq!(web.local.allow_ips[0].to_string(), "10.0.0.100");

    let proof = overlay_dataplane::load_proof(manager.path());
    assert!(format!("{proof:?}").contains("veth"), "{proof:?}");

    let worker = JournalFile::open(samples::copy("3c76982/h2").path())
        .unwrap()
        .state;
    assert_eq!(names(&worker), ["h2.gw", "web.2", "c4"]);
    let pod = worker.ports().last().unwrap().local.attachment.as_ref();
    assert_eq!(pod.unwrap().owner, "cni:uber-net");
}

#[test]
fn what_release_0_3_0_wrote_is_there_again() {
    let manager = samples::copy("0fd87a7e/h1");
    let task = "task.1.fmf9tbkoz9ggzz5cwsiftq22s";
    check_manager("0fd87a7e/h1", &["media", "h1.gw", "app", task]);
    let state = LocalState::load(manager.path()).unwrap();
    let port = |name| state.ports().find(|it| it.endpoint.name == name).unwrap();
    assert!(state.ports().all(|it| it.endpoint.network_id.is_some()));
    let media = port("media");
    let publish: Vec<_> = media.publish.iter().map(ToString::to_string).collect();
    assert_eq!(publish, ["5000-5009:6000-6009/udp", "3868:3868/sctp"]);
    assert_eq!(media.local.ingress_limit.map(|it| it.rate), Some(2_500_000));
    assert_eq!(media.local.allow_prefixes[0].to_string(), "192.168.77.0/24");
    assert!(port("app").docker.is_some());
    assert_eq!(
        port(task).bridge.as_ref().unwrap().ifname,
        "docker_gwbridge"
    );
    assert_eq!(port(task).endpoint.swarm_vip, Some([10, 200, 1, 2].into()));

    let proof = overlay_dataplane::load_proof(manager.path());
    assert!(format!("{proof:?}").contains("veth"), "{proof:?}");

    let worker = LocalState::load(samples::copy("0fd87a7e/h2").path()).unwrap();
    assert_eq!(names(&worker), ["h2.gw", "web.2", "c4"]);
    assert!(worker.ports().last().unwrap().runtime_binds_ports);
}

#[test]
fn what_release_0_4_0_wrote_is_there_again() {
    let manager = samples::copy("16816d0b/h1");
    let state = JournalFile::open(manager.path()).unwrap().state;
    let task = state.ports().find(|it| it.docker.is_some()).unwrap();
    let others = ["sec", "h1.gw", "media", "h1.gw", "h1.gw", "web.1", "h1.gw"];
    assert_eq!(
        names(&state),
        [&others[..], &[&task.endpoint.name]].concat()
    );
    check_common(&state);
    check_leases("16816d0b/recovered");
    assert_eq!(task.mesh_ip, Some([10, 200, 0, 5].into()));
    for (labels, name) in [
        (&task.labels.of_container, "pay"),
        (&task.labels.of_service, "public"),
    ] {
        assert!(labels.parse(None).map(|it| it.unwrap().name).eq([name]));
    }
    // The router of a Swarm network has no address.
    assert!(state.ports().nth(6).unwrap().endpoint.ips.is_empty());

    let worker = LocalState::load(samples::copy("16816d0b/h2").path()).unwrap();
    assert_eq!(names(&worker), ["h2.gw", "web.2", "h2.gw"]);
}

#[test]
fn what_release_0_5_0_wrote_is_there_again() {
    let state = JournalFile::open(samples::copy("7095364b/h1").path())
        .unwrap()
        .state;
    check_common(&state);
    check_leases("7095364b/recovered");
    let task = state.ports().find(|it| it.docker.is_some()).unwrap();
    assert_eq!(task.endpoint.assigned, Some(1_798_636_916_018));
    assert_eq!(task.bridge_udp_ports[0].host_port, 5300);
    let labels = &task.labels;
    assert!(
        labels
            .of_image
            .parse(None)
            .map(|it| it.unwrap().name)
            .eq(["built-in"])
    );
    assert_eq!(
        labels.service_id.as_deref(),
        Some("z3od6oojc6pd2dmqng4mpfaze")
    );
    assert_eq!(labels.networks[0].name, "swarm-net");
    assert_eq!(labels.dns_servers[0].to_string(), "172.31.1.1");
    let mut aliases = state.ports().flat_map(|it| &it.subnet_aliases);
    assert!(aliases.any(|it| it.alias.to_string() == "0.31.1.0/24"));

    let worker = LocalState::load(samples::copy("7095364b/h2").path()).unwrap();
    assert_eq!(worker.ports().count(), 6);
}

#[test]
fn what_release_0_6_0_wrote_is_read() {
    let state = LocalState::load(samples::copy("8dbaa35b/h1").path()).unwrap();
    let labels = &state.port_at(36).unwrap().labels;
    assert_eq!(labels.links["peer"], "server");
    assert!(labels.ignored_options[0].contains("overlay-dp.typo"));
}

#[test]
fn what_release_0_9_0_wrote_is_read() {
    let state = LocalState::load(samples::copy("761af549/h1").path()).unwrap();
    let task = state
        .ports()
        .find(|port| port.endpoint.is_task_of("shop_web"))
        .unwrap();
    assert!(task.endpoint.stack.is("shop"));
    assert_eq!(task.labels.stack.as_deref(), Some("shop"));
}

/// The samples up to release 0.3.0 have these ports on their manager, and later ones have `more_ports`.
fn check_manager(dir: &str, more_ports: &[&str]) {
    let state = JournalFile::open(samples::copy(dir).path()).unwrap().state;
    let common = ["h1.gw", "web.1", "sec", "h1.gw"];
    assert_eq!(names(&state), [&common, more_ports].concat());
    check_common(&state);
    check_leases(dir);
}

/// The samples up to release 0.5.0 have this on their manager.
fn check_common(state: &LocalState) {
    let web = state
        .ports()
        .find(|it| it.endpoint.name == "web.1")
        .unwrap();
    assert_eq!(web.local.limit.map(|limit| limit.rate), Some(1_250_000));
    assert_eq!((web.publish[0].host_port, web.publish[0].port), (9090, 90));
    assert_eq!(web.netns, NetnsSpec::Name("smp-c1".to_owned()));
    let statics: Vec<_> = state
        .statics()
        .map(|entry| entry.vtep.to_string())
        .collect();
    assert_eq!(statics, ["192.0.2.7"]);
}

fn check_leases(dir: &str) {
    let leases: Leases = samples::load(dir, addresses::FILE);
    assert_ne!(leases, Leases::default());
}

#[test]
fn a_port_at_the_ipv6_loopback_needs_the_same_at_the_ipv4_one() {
    let network = crate::desired::tests::World::new().network("net", false);
    let check = |text: &str| {
        let ports: Vec<_> = text.split(' ').map(|it| it.parse().unwrap()).collect();
        check_may_publish(&network, &ports).map_err(|error| error.to_string())
    };
    assert_eq!(
        check("[::1]:8080:80 127.0.0.1:8080:80 0.0.0.0:53:53"),
        Ok(())
    );
    for text in ["[::1]:8080:80", "[::1]:8080:80 127.0.0.1:8080:80/udp"] {
        let error = check(text).unwrap_err();
        assert!(error.ends_with("use 127.0.0.1:8080:80/tcp"), "{error}");
    }
}

#[test]
fn a_port_that_no_connection_can_reach_is_refused() {
    let ipv4 = crate::desired::tests::World::new().network("net", false);
    let ipv6 = overlay_core::model::Network {
        subnet: "2001:db8::/64".parse().unwrap(),
        gateway: "2001:db8::1".parse().unwrap(),
        ..ipv4.clone()
    };
    let check = |network, text: &str| check_may_publish(network, &[text.parse().unwrap()]);
    for (network, text, cause) in [
        (&ipv4, "[::]:80:80", "has no IPv6"),
        (&ipv4, "[2001:db8:1::5]:80:80", "has no IPv6"),
        (&ipv6, "0.0.0.0:80:80", "has no IPv4"),
        (&ipv6, "127.0.0.1:80:80", "has no IPv4"),
        (&ipv4, "224.0.0.251:80:80/udp", "no connection arrives"),
        (&ipv4, "255.255.255.255:80:80/udp", "no connection arrives"),
        (&ipv6, "[::ffff:192.0.2.1]:80:80", "no connection arrives"),
    ] {
        let error = check(network, text).unwrap_err().to_string();
        assert!(error.contains(cause), "{text}: {error}");
    }
    for (network, text) in [(&ipv4, "80:80"), (&ipv6, "80:80"), (&ipv6, "[::]:80:80")] {
        check(network, text).unwrap();
    }
}
