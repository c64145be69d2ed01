//! Copies of services, as Docker's API lists them.

use overlay_core::cluster_state::{Command, NetworkSpec, Secrets, StateMachine};
use overlay_core::model::{Host, HostId, INGRESS_LABEL, SWARM_LABEL};
use overlay_dataplane::tables::VipRow;
use serde_json::{Value, json};

use super::*;

/// Each network has its name as Docker's id. `old` is from release 0.3.0.
fn managers() -> StateMachine {
    let host = Host {
        id: HostId(1),
        name: "host1".to_owned(),
        vtep: [192, 0, 2, 1].into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: true,
    };
    let mut managers = StateMachine::new(host, Secrets::default(), [0xfd; 6], 1);
    for (index, name) in (1..).zip(["front", "back", "internal", "docker", "old"]) {
        let mut spec = NetworkSpec {
            name: name.to_owned(),
            internal: name == "internal",
            labels: [(SWARM_LABEL.to_owned(), format!("swarm/{name}"))].into(),
            ..NetworkSpec::default()
        };
        let ingress = if name == "docker" { name } else { "overlay-dp" };
        spec.labels
            .extend((name != "old").then(|| (INGRESS_LABEL.to_owned(), ingress.to_owned())));
        let avoid = Vec::new();
        managers
            .apply(index, &Command::NetworkCreate { spec, avoid })
            .unwrap();
    }
    managers
}

/// `ports` are words such as `8080:80:tcp:ingress`.
fn web(networks: &str, ports: &str, labels: Value) -> SwarmService {
    let networks = networks.split_whitespace().map(|it| json!({"Target": it}));
    let ports = ports.split_whitespace().map(|it| {
        let words: Vec<&str> = it.split(':').chain(["tcp"]).collect();
        json!({
            "PublishedPort": words[0].parse::<u16>().unwrap(),
            "TargetPort": words[1].parse::<u16>().unwrap(),
            "Protocol": words[2],
            "PublishMode": if it.ends_with("host") { "host" } else { "ingress" },
        })
    });
    let vips = json!([
        {"NetworkID": "ingress", "Addr": "10.255.0.4/16"},
        {"NetworkID": "front", "Addr": "10.0.0.2/24"},
    ]);
    let service = json!({
        "ID": "id",
        "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": 1}}, "EndpointSpec": {}, "Labels": labels, "TaskTemplate": {"Networks": Vec::from_iter(networks)}},
        "Endpoint": {"Ports": Vec::from_iter(ports), "VirtualIPs": vips},
    });
    serde_json::from_value(service).unwrap()
}

#[test]
fn ports_are_published_through_the_best_network_and_stay_there() {
    let mut managers = managers();
    let chosen = |managers: &StateMachine, networks| {
        let service = derive(managers.state(), &web(networks, "80:80", Value::Null), &[]).service?;
        Some((managers.state().network(service.vni)?.name.clone(), service))
    };
    for (networks, expected) in [
        ("foreign old", None),
        ("old docker internal back front", Some("back")),
        ("internal docker", Some("docker")),
        ("internal", Some("internal")),
    ] {
        let found = chosen(&managers, networks);
        assert_eq!(found.as_ref().map(|(name, _)| name.as_str()), expected);
        assert!(found.is_none_or(|(name, it)| it.publish.is_empty() == (name == "internal")));
    }
    let (_, service) = chosen(&managers, "front").unwrap();
    assert!(
        service
            .task_vips()
            .eq([(service.vni, [10, 0, 0, 2].into())])
    );
    let set = Command::SwarmServiceSet(service, Default::default());
    managers.apply(9, &set).unwrap();
    assert_eq!(chosen(&managers, "back front").unwrap().0, "front");
}

#[test]
fn ranges_end_where_their_ports_differ() {
    let ports = "101:201 100:200 102:202 103:203 104:300 100:200:udp 90:90:tcp:host 91:91:sctp";
    let labels = json!({"overlay-dp.bind.103": "127.0.0.1, 0.0.0.0", "overlay-dp.sticky": "True"});
    let copy = derive(managers().state(), &web("front", ports, labels), &[]);
    let service = copy.service.unwrap();
    let ports = service.publish.iter().map(ToString::to_string);
    assert!(ports.eq([
        "100-102:200-202/tcp",
        "103:203/tcp",
        "104:300/tcp",
        "100:200/udp"
    ]));
    let bind = ["127.0.0.1/32", "0.0.0.0/0"].map(|it| it.parse().unwrap());
    assert_eq!(service.swarm.unwrap().bind, [(103, bind.into())].into());
    assert!(service.balancing.sticky && !service.balancing.prefer_local);
    assert!(matches!(&copy.problems[..], [it] if it.problem.contains("91/sctp") && !it.is_fault()));
}

#[test]
fn only_labels_need_the_latest_format() {
    let managers = managers();
    let copy = |labels, replicas: usize| {
        let mut theirs = web("front", "80:80", labels);
        theirs.spec.mode.replicated.get_or_insert_default().replicas = Some(replicas);
        derive(managers.state(), &theirs, &[]).service.unwrap()
    };
    for replicas in [1, 0] {
        let service = copy(Value::Null, replicas);
        assert_eq!(service.effective_balancing().hold, None);
        assert!(overlay_core::format::needed(&service).number() < 12);
    }
    for (value, replicas, hold) in [("1m30s", 1, Some(90)), ("0", 1, None), ("30", 0, None)] {
        let service = copy(json!({HOLD: value}), replicas);
        assert_eq!(service.effective_balancing().hold, hold);
    }
    let service = copy(json!({CHECK: "http:8008/primary"}), 1);
    assert!(service.effective_balancing().is_passing_only);
    assert_eq!(overlay_core::format::needed(&service).number(), 12);
}

#[test]
fn the_copy_says_whether_swarm_wants_a_task() {
    let managers = managers();
    for (condition, tasks, is_wanted) in [
        ("none", &[][..], true),
        ("none", &[("running", "running")], true),
        ("none", &[("running", "complete")], true),
        ("none", &[("shutdown", "complete")], false),
        (
            "on-failure",
            &[("shutdown", "failed"), ("ready", "ready")],
            true,
        ),
        ("on-failure", &[("complete", "running")], true),
        ("on-failure", &[("complete", "complete")], false),
        ("any", &[("shutdown", "complete")], true),
    ] {
        let mut theirs = web("front", "", Value::Null);
        theirs.spec.mode.replicated.get_or_insert_default().replicas = Some(1);
        let template = &mut theirs.spec.task_template;
        template.restart_policy.get_or_insert_default().condition = condition.to_owned();
        assert_eq!(needs_tasks(managers.state(), &theirs), condition != "any");
        let task = |(desired, state): &(&str, &str)| {
            let task = json!({"DesiredState": desired, "Status": {"State": state}});
            serde_json::from_value(task).unwrap()
        };
        let copy = derive(
            managers.state(),
            &theirs,
            &Vec::from_iter(tasks.iter().map(task)),
        );
        let swarm = copy.service.unwrap().swarm.unwrap();
        assert_eq!(swarm.wants_tasks(), is_wanted, "{condition} {tasks:?}");
    }
}

#[test]
fn a_check_outlasts_a_mistake_in_its_label_and_needs_a_vip() {
    let mut managers = managers();
    let theirs = |check| web("front", "", json!({CHECK: check}));
    let good = derive(managers.state(), &theirs("tcp:1"), &[]).service;
    let set = Command::SwarmServiceSet(good.clone().unwrap(), Default::default());
    managers.apply(9, &set).unwrap();
    assert_eq!(derive(managers.state(), &theirs("tcp1"), &[]).service, good);
    let without = derive(managers.state(), &web("front", "", Value::Null), &[]);
    assert!(without.service.unwrap().swarm.unwrap().check.is_none());
    let mut dnsrr = theirs("tcp:1");
    dnsrr.spec.endpoint_spec.as_mut().unwrap().mode = "dnsrr".to_owned();
    let problems = derive(managers.state(), &dnsrr, &[]).problems;
    assert!(matches!(&problems[..], [fault] if fault.problem.contains("only affects a VIP")));
}

#[test]
fn a_label_without_effect_is_a_fault() {
    let managers = managers();
    for (network, key, value, words, is_closed) in [
        ("front", "overlay-dp.bind", "10.1", "stays closed", true),
        ("front", "overlay-dp.bind", "", "stays closed", true),
        (
            "front",
            "overlay-dp.bind.80",
            "::1/129",
            "stays closed",
            true,
        ),
        ("front", "overlay-dp.bind.81", "::", "no such port", false),
        ("front", "overlay-dp.binds", "::", "unknown", false),
        ("front", "overlay-dp.hold", "3m", "0 to 120", false),
        ("front", "overlay-dp.hold", "500ms", "whole seconds", false),
        ("front", "overlay-dp.check", "8008", "tcp:PORT", false),
        (
            "front",
            "overlay-dp.resolve-unready",
            "y",
            "true or false",
            false,
        ),
        (
            "front",
            "overlay-dp.sticky",
            "ture\n",
            "ture\\n: use true or false",
            false,
        ),
        (
            "docker",
            "overlay-dp.bind",
            "::",
            "--ingress overlay-dp docker",
            false,
        ),
        (
            "old",
            "overlay-dp.sticky",
            "true",
            "--ingress overlay-dp old",
            false,
        ),
        (
            "foreign",
            "overlay-dp.sticky",
            "true",
            "overlay-dp:swarm",
            false,
        ),
    ] {
        let labels = json!({key: value, "traefik.enable": "true"});
        let ServiceCopy {
            service, problems, ..
        } = derive(managers.state(), &web(network, "80:80", labels), &[]);
        assert!(
            matches!(&problems[..], [it] if it.is_fault() && it.problem.contains(words)),
            "{problems:?}"
        );
        let bind = service.and_then(|it| it.swarm?.bind.remove(&80));
        assert_eq!(bind == Some(Vec::new()), is_closed, "{key}={value}");
    }
    let mut misplaced = web("front", "80:80", Value::Null);
    misplaced.spec.task_template.container_spec.labels =
        [(STICKY.to_owned(), String::new())].into();
    assert!(
        derive(managers.state(), &misplaced, &[]).problems[0]
            .problem
            .contains("deploy.labels")
    );
}

/// Derives a copy, and has the managers store it as their command `index`.
fn store(
    managers: &mut StateMachine,
    index: u64,
    theirs: &SwarmService,
    tasks: &[ServiceTask],
) -> Service {
    let service = derive(managers.state(), theirs, tasks).service.unwrap();
    let set = Command::SwarmServiceSet(service.clone(), Default::default());
    managers.apply(index, &set).unwrap();
    service
}

#[test]
fn ports_never_cost_a_service_its_copy() {
    let (mut managers, mut other) = (managers(), web("front", "1:80", Value::Null));
    other.spec.name = "other".to_owned();
    store(&mut managers, 10, &other, &[]);
    let ports = Vec::from_iter((1..=70).map(|port| format!("{port}:80"))).join(" ");
    let theirs = web("front", &ports, json!({BIND: "127.0.0.1"}));
    let stored = store(&mut managers, 11, &theirs, &[]);
    assert!(stored.publish.iter().map(|port| port.host_port).eq(2..=65));
    let problems = derive(managers.state(), &theirs, &[]).problems;
    assert!(problems[0].problem.contains("'other'") && problems[1].problem.contains("66:80/tcp"));
}

#[test]
fn removed_ports_stay_bound_until_the_update_is_complete() {
    let mut managers = managers();
    let first = web("front", "1:81 2:82 3:83", json!({BIND: "127.0.0.1"}));
    store(&mut managers, 10, &first, &[]);
    let steps = [
        ("id", "2:70", "", &["1:81/tcp bound", "3:83/tcp bound"][..]),
        (
            "id",
            "2:70",
            "paused",
            &["1:81/tcp bound", "3:83/tcp bound"],
        ),
        (
            "id",
            "1:81",
            "rollback_started",
            &["2:70/tcp", "3:83/tcp bound"],
        ),
        ("id", "1:81", "rollback_completed", &[]),
        ("id", "", "updating", &["1:81/tcp"]),
        ("successor", "", "", &[]),
    ];
    for (index, (id, ports, update, expected)) in (11..).zip(steps) {
        let mut theirs = web("front", ports, Value::Null);
        (theirs.id, theirs.update_status.state) = (id.to_owned(), update.to_owned());
        assert!(!needs_tasks(managers.state(), &theirs), "{index}");
        let service = store(&mut managers, index, &theirs, &[]);
        let bind = &service.swarm.as_ref().unwrap().bind;
        let removed = service.removed_ports().map(|port| {
            format!(
                "{port}{}",
                bind.get(&port.host_port).map_or("", |_| " bound")
            )
        });
        assert_eq!(Vec::from_iter(removed), expected, "{index}");
    }
}

#[test]
fn only_a_change_of_networks_needs_the_tasks() {
    let (mut managers, before) = (managers(), web("front", "80:80", Value::Null));
    store(&mut managers, 10, &before, &[]);
    for (networks, update, expected) in [
        ("front", "updating", false),
        ("front back", "updating", true),
        ("front back", "completed", false),
        ("back", "completed", true),
    ] {
        let mut theirs = web(networks, "80:80", Value::Null);
        theirs.previous_spec = web("front", "80:80", Value::Null).spec;
        theirs.update_status.state = update.to_owned();
        assert_eq!(
            needs_tasks(managers.state(), &theirs),
            expected,
            "{networks}, {update}"
        );
    }
}

#[test]
fn outdated_vips_and_ports_are_differences() {
    let (mut managers, theirs) = (managers(), web("front", "80:80 81:81", Value::Null));
    let stored = store(&mut managers, 10, &theirs, &[]);
    let served = |last: u8| VipRow {
        vni: stored.vni,
        service: stored.name.clone(),
        mac: model::MacAddr([2; 6]),
        ips: vec![[10, 0, 0, last].into()],
        balancing: stored.balancing,
    };
    assert!(differences(managers.state(), &theirs, &[served(2)]).is_empty());
    assert_eq!(
        differences(
            managers.state(),
            &web("front", "80:80 81:90", Value::Null),
            &[served(9)]
        ),
        [
            "service 'web' has the VIP 10.0.0.2 in Swarm, but 10.0.0.9 here",
            "service 'web' publishes 81:90/tcp in Swarm, but not here",
            "service 'web' publishes 81:81/tcp here, but not in Swarm",
        ]
    );
}
