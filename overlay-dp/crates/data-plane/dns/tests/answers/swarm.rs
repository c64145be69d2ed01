//! Corrections of Docker's answers. The client is on `back` (10.0.1.0/24) and `shared` (10.0.2.0/24), and the
//! number 203 stands for 10.0.2.3.

use std::net::IpAddr;
use std::time::Instant;

use hickory_proto::rr::Record;
use overlay_core::model::{SWARM_LABEL, SwarmService, TaskSpec};
use overlay_dns::{ConfirmedAnswers, Question, ServiceName, addresses_in};

use super::*;

fn ip(number: u32) -> IpAddr {
    [10, 0, (number / 100) as u8, (number % 100) as u8].into()
}

fn task(service: &str, number: u32, vip: u32, aliases: &[&str]) -> Endpoint {
    Endpoint {
        service: Some(service.to_owned()),
        swarm_vip: Some(ip(vip)),
        task_spec: Some(Box::new(TaskSpec {
            aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
            first_vip: Some(ip(vip)),
            ..TaskSpec::default()
        })),
        ..endpoint(
            number / 100,
            &format!("{service}.{number}"),
            &[&ip(number).to_string()],
        )
    }
}

fn swarm(tasks: &[Endpoint]) -> Names {
    let mut names = Names::new();
    for (number, name) in [(1, "back"), (2, "shared")] {
        let mut network = network(number, name, &format!("10.0.{number}.0/24"));
        network
            .labels
            .insert(SWARM_LABEL.into(), format!("swarm/{name}"));
        names.network_set(network);
    }
    for task in tasks {
        names.endpoint_up(A, task);
    }
    names
}

/// The addresses in a response. There are none if we have nothing to say. `linked` is the alias of a link.
fn respond(
    names: &Names,
    name: &str,
    with: impl Fn(&mut ServiceName<'_>, &Question) -> Option<Vec<u8>>,
) -> Vec<u32> {
    let question = Question::for_addresses(&format!("{name}.")).remove(0);
    let service = ServiceName::find(names, &[vni(1), vni(2)], &question, |name| name == "linked");
    let response = service
        .and_then(|mut service| with(&mut service, &question))
        .unwrap_or_default();
    let found = addresses_in(&question, &response);
    (100..1000)
        .filter(|number| found.iter().any(|(own, _)| *own == ip(*number)))
        .collect()
}

fn corrected(names: &Names, name: &str, dockers: &[u32]) -> Vec<u32> {
    respond(names, name, |service, question| {
        correct(service, question, dockers)
    })
}

fn corrected_in_order(names: &Names, name: &str, dockers: &[u32]) -> Vec<u32> {
    respond(names, name, |service, question| {
        service.assume_usual_order();
        correct(service, question, dockers)
    })
}

fn correct(service: &ServiceName<'_>, question: &Question, dockers: &[u32]) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(&question.to_vec()).unwrap();
    for number in dockers {
        let name = message.queries[0].name().clone();
        message.add_answer(Record::from_rdata(name, 600, ip(*number).into()));
    }
    let response = message.to_vec().unwrap();
    service.correct((!dockers.is_empty()).then_some(&response), 0)
}

#[test]
fn lost_tasks_are_added_in_the_network_that_docker_has_chosen() {
    let mut names = swarm(&[
        task("blog", 111, 110, &["DB"]),
        task("shop", 211, 210, &["db"]),
    ]);
    names.endpoint_up(B, &task("blog", 112, 110, &["db"]));
    assert_eq!(corrected(&names, "tasks.db", &[111]), [111, 112]);
    assert_eq!(corrected(&names, "tasks.db", &[211]), [211]);
    assert_eq!(
        corrected(&names, "db", &[902]),
        [902],
        "on another driver's network"
    );
    assert_eq!(
        corrected(&names, "db", &[150]),
        [110, 150],
        "beside a container with that alias"
    );
    assert_eq!(corrected(&names, "db.back", &[]), [110]);
    assert!(
        corrected(&names, "db", &[]).is_empty(),
        "either network would be a guess"
    );
    names.set_host_down(B, true);
    assert_eq!(corrected(&names, "tasks.blog", &[]), [111]);
}

#[test]
fn links_and_whole_names_come_first() {
    let mut names = swarm(&[task("api", 111, 110, &["linked"])]);
    for name in ["linked", "linked.back"] {
        assert!(corrected(&names, name, &[]).is_empty());
    }
    assert_eq!(
        corrected(&names, "api.back", &[150]),
        [150],
        "a container's alias"
    );
    names.endpoint_up(A, &task("proxy", 121, 120, &["api.back"]));
    assert_eq!(corrected(&names, "api.back", &[120]), [120]);
    assert_eq!(corrected(&names, "api.back", &[]), [120]);
}

#[test]
fn an_alias_leads_only_to_the_tasks_that_have_it() {
    let (blue, mut old) = (
        task("blue", 111, 110, &["api"]),
        task("green", 121, 120, &[]),
    );
    let mut names = swarm(&[blue, old.clone()]);
    let copy = SwarmService {
        aliases: vec![(vni(1), "api".to_owned())],
        ..SwarmService::default()
    };
    names.swarm_service_set("green", None, Some(&copy));
    assert_eq!(corrected(&names, "api", &[110]), [110]);
    names.endpoint_up(A, &task("green", 122, 120, &["api"]));
    assert_eq!(corrected(&names, "api", &[110]), [110, 122]);
    assert_eq!(corrected(&names, "api", &[110, 120]), [110, 120]);
    old.task_spec.as_mut().unwrap().is_withdrawn = true;
    names.endpoint_up(A, &old);
    assert_eq!(corrected(&names, "api", &[110]), [110, 120]);
    // The task of an older agent has its service's aliases.
    names.endpoint_up(
        A,
        &Endpoint {
            task_spec: None,
            ..old
        },
    );
    assert_eq!(corrected(&names, "tasks.api", &[]), [111, 121, 122]);
}

#[test]
fn only_the_vip_of_a_service_without_the_name_is_removed() {
    let (blue, green) = (
        task("blue", 111, 110, &[]),
        task("green", 121, 120, &["api"]),
    );
    let mut names = swarm(&[blue.clone(), green.clone()]);
    assert_eq!(corrected(&names, "api", &[110]), [120]);
    assert_eq!(corrected(&names, "api", &[110, 120, 130]), [120, 130]);
    assert!(corrected(&names, "dropped", &[110]).is_empty());
    assert_eq!(corrected(&names, "_unannounced", &[110]), [110]);
    assert!(corrected(&names, "dropped.example.org", &[110]).is_empty());
    let dockers = ["Back", "renamed"].map(str::to_owned);
    for (name, expected) in [
        ("blue.renamed", true),
        ("blue.back", false),
        ("renamed", false),
    ] {
        assert_eq!(
            names.has_other_suffix(name, &[vni(1)], &dockers),
            expected,
            "{name}"
        );
    }
    assert!(names.has_other_suffix("blue.renamed", &[vni(1)], &[]));
    names.endpoint_down(A, &blue);
    assert_eq!(
        corrected(&names, "api", &[110, 120]),
        [120],
        "after the service's removal"
    );
    names.endpoint_up(A, &endpoint(1, "plain", &["10.0.1.10"]));
    assert_eq!(corrected(&names, "api", &[110, 120]), [110, 120]);
    let moved = swarm(&[Endpoint {
        swarm_vip: Some(ip(140)),
        ..green
    }]);
    assert_eq!(
        corrected(&moved, "green", &[120]),
        [140],
        "Swarm has changed the VIP"
    );
}

#[test]
fn the_tasks_replace_a_former_vip_if_the_new_one_also_leads_to_others() {
    let old = Endpoint {
        swarm_vip: Some(ip(140)),
        ..task("green", 121, 120, &["api"])
    };
    let mut names = swarm(&[old]);
    assert_eq!(corrected(&names, "api", &[120]), [140]);
    names.endpoint_up(A, &task("green", 122, 140, &[]));
    assert_eq!(corrected(&names, "api", &[120]), [121]);
}

#[test]
fn we_answer_alone_only_if_nobody_else_could_have_the_name() {
    let mut host = task("shop", 211, 210, &[]);
    host.task_spec.as_mut().unwrap().hostname = Some("db".to_owned());
    for (other, expected) in [
        (task("shop", 211, 210, &[]), &[110][..]),
        (task("shop", 211, 210, &["db"]), &[]),
        (endpoint(2, "plain", &["10.0.2.9"]), &[]),
        (host, &[]),
    ] {
        let names = swarm(&[task("blog", 111, 110, &["db"]), other]);
        assert_eq!(
            respond(&names, "db", |service, _| service.respond_alone(0)),
            expected
        );
        assert_eq!(proven(&names, "db"), expected);
    }
}

fn proven(names: &Names, name: &str) -> Vec<u32> {
    respond(names, name, |service, _| {
        ConfirmedAnswers::default().prove(service, Instant::now(), 0)
    })
}

#[test]
fn docker_is_asked_while_it_may_know_other_tasks() {
    let mut names = swarm(&[task("web", 111, 110, &["api"])]);
    names.endpoint_up(B, &task("web", 112, 110, &["api"]));
    let plain = endpoint(2, "plain", &["10.0.2.9"]);
    names.endpoint_up(B, &plain);
    assert_eq!(
        proven(&names, "tasks.web"),
        [0; 0],
        "beside a plain container"
    );
    names.endpoint_down(B, &plain);
    assert_eq!(proven(&names, "tasks.web"), [111, 112]);
    names.set_host_down(B, true);
    assert_eq!(
        proven(&names, "tasks.web"),
        [0; 0],
        "with a task whose agent is down"
    );
    names.set_host_down(B, false);
    assert_eq!(proven(&names, "api"), [110]);
    names.endpoint_up(B, &task("web", 112, 110, &[]));
    assert_eq!(
        proven(&names, "api"),
        [0; 0],
        "with a VIP that leads to a task without the alias"
    );
}

#[test]
fn a_restarted_agent_learns_an_old_vip_from_its_withdrawn_task() {
    let mut old = task("web", 102, 110, &[]);
    (old.unready, old.task_spec.as_mut().unwrap().is_withdrawn) = (true, true);
    let names = swarm(&[old, task("web", 103, 120, &[])]);
    assert_eq!(corrected(&names, "web", &[110, 120]), [120]);
}

#[test]
fn a_service_keeps_its_name_from_its_first_ready_task_while_swarm_wants_one() {
    let mut names = swarm(&[]);
    let mut copy = SwarmService {
        vips: [(vni(1), ip(110))].into(),
        aliases: vec![(vni(1), "db".to_owned())],
        ..SwarmService::default()
    };
    names.swarm_service_set("Blue", None, Some(&copy));
    let mut first = Endpoint {
        unready: true,
        swarm_vip: None,
        ..task("Blue", 111, 110, &["db"])
    };
    names.endpoint_up(A, &first);
    assert!(corrected(&names, "blue", &[]).is_empty(), "it is starting");
    first.unready = false;
    names.endpoint_up(A, &first);
    names.endpoint_down(A, &first);
    for name in ["blue", "blue.back", "db"] {
        assert_eq!(corrected(&names, name, &[]), [110], "{name}");
        assert_eq!(
            respond(&names, name, |service, _| service.respond_alone(0)),
            [110]
        );
    }
    assert!(corrected(&names, "tasks.blue", &[]).is_empty());
    assert_eq!(
        corrected(&names, "db", &[150]),
        [150],
        "a container has the alias"
    );
    names.endpoint_up(A, &task("green", 211, 210, &["db"]));
    assert_eq!(
        corrected(&names, "db", &[]),
        [210],
        "an alias prefers ready tasks"
    );
    let before = copy.clone();
    copy.want_no_tasks();
    names.swarm_service_set("Blue", Some(&before), Some(&copy));
    assert!(corrected(&names, "blue", &[]).is_empty());
    names.swarm_service_set("Blue", Some(&copy), Some(&before));
    assert!(corrected(&names, "blue", &[]).is_empty(), "it starts again");
}

#[test]
fn a_name_stays_with_the_first_network_that_has_had_it() {
    let tasks = [
        task("own", 111, 110, &["db"]),
        task("foreign", 211, 210, &["db"]),
    ];
    for (lost, dockers, expected) in [
        (Some(0), &[210][..], 110),
        (Some(0), &[], 110),
        (None, &[210], 110),
        (Some(1), &[110], 110),
        (Some(0), &[150], 150),
    ] {
        let mut names = swarm(&tasks);
        for task in &tasks {
            let copy = SwarmService {
                vips: [(task.vni, task.swarm_vip.unwrap())].into(),
                aliases: vec![(task.vni, "db".to_owned())],
                ..SwarmService::default()
            };
            names.swarm_service_set(task.service.as_ref().unwrap(), None, Some(&copy));
        }
        if let Some(index) = lost {
            names.endpoint_down(A, &tasks[index]);
        }
        assert_eq!(
            corrected_in_order(&names, "db", dockers),
            [expected],
            "{lost:?} {dockers:?}"
        );
    }
}

#[test]
fn a_label_gives_starting_tasks_their_names() {
    let mut starting = Endpoint {
        unready: true,
        swarm_vip: None,
        ..task("etcd", 112, 110, &[])
    };
    starting.task_spec.as_mut().unwrap().hostname = Some("e2".to_owned());
    let mut names = swarm(&[task("etcd", 111, 110, &[]), starting]);
    for resolves_unready in [true, false] {
        let copy = SwarmService {
            resolves_unready,
            ..SwarmService::default()
        };
        names.swarm_service_set("etcd", None, Some(&copy));
        let own = Vec::from_iter(resolves_unready.then_some(112));
        for name in ["e2", "e2.back", "etcd.112"] {
            assert_eq!(corrected(&names, name, &[]), own, "{name}");
        }
        assert_eq!(corrected(&names, "tasks.etcd", &[111])[1..], own);
        assert_eq!(corrected(&names, "etcd", &[]), [110]);
    }
}
