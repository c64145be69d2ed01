//! Which networks move, and what becomes of them.

use overlay_docker::installation::PLAN_LABEL;
use overlay_docker::{DOCKERS_DRIVER, IPV6_OPTION, SWARM_DRIVER};

use super::*;
use crate::Migration;
use crate::migrate::plan::Plan;
use crate::migrate::review::{describe_unpinned_others, lack_of_addresses};
use crate::survey::Survey;

fn networks() -> Vec<Network> {
    let all = [
        ("back", SWARM_DRIVER),
        ("front", SWARM_DRIVER),
        ("ingress", DOCKERS_DRIVER),
        ("old", DOCKERS_DRIVER),
    ];
    let network = |(name, driver)| json!({"Name": name, "Id": name, "Driver": driver, "Scope": "swarm", "Ingress": name == "ingress"});
    from_value(all.into_iter().map(network).collect()).unwrap()
}

fn to(driver: &str, names: &[&str]) -> Migration {
    Migration {
        networks: names.iter().map(ToString::to_string).collect(),
        driver: driver.to_owned(),
        ..Migration::default()
    }
}

#[test]
fn all_means_the_networks_of_the_other_driver() {
    for (driver, expected) in [(DOCKERS_DRIVER, "back, front"), (SWARM_DRIVER, "old")] {
        assert_eq!(
            Plan::derive(&to(driver, &[]), networks()).unwrap().names(),
            expected
        );
    }
}

#[test]
fn networks_that_have_left_together_arrive_together() {
    let all = Migration {
        pauses: true,
        ..to(DOCKERS_DRIVER, &[])
    };
    let mut plan = Plan::derive(&all, networks()).unwrap();
    plan.choose_temporary_subnets(Vec::new()).unwrap();
    assert_ne!(plan.moves[0].spare, plan.moves[1].spare);
    let temporaries = Vec::from_iter(plan.moves.iter().map(|one| Network {
        scope: "swarm".to_owned(),
        ..plan.temporary_request(one).unwrap()
    }));
    for migration in [to(DOCKERS_DRIVER, &[]), to(DOCKERS_DRIVER, &["front"])] {
        let resumed = Plan::derive(&migration, temporaries.clone()).unwrap();
        assert!(resumed.pauses && resumed.names() == "back, front");
        assert_eq!(resumed.moves[0].wanted, plan.moves[0].wanted);
        assert_eq!(resumed.moves[0].old_id, "back");
    }
}

#[test]
fn the_steps_of_several_networks_are_numbered_once() {
    let migration = to(DOCKERS_DRIVER, &[]);
    let mut plan = Plan::derive(&migration, networks()).unwrap();
    plan.choose_temporary_subnets(Vec::new()).unwrap();
    let text = crate::migrate::describe::plan(&plan, &Survey::default());
    let steps = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("  ")));
    let labels = Vec::from_iter(steps.iter().map(|step| step[..2].trim()));
    assert_eq!(labels, ["1.", "", "2.", "", "3.", ""], "{text}");
    assert!(
        steps[2].contains("create back") && steps[3].contains("create front"),
        "{text}"
    );
}

#[test]
fn the_plan_of_release_0_6_0_is_read() {
    let label = r#"{"Attachable":true,"Driver":"overlay-dp:swarm","Internal":false,"Labels":null,"Name":"shop",
        "IPAM":{"Config":[{"Subnet":"10.0.1.0/24"}],"Driver":"default","Options":null},"Options":{},"Pauses":true}"#;
    let temporary =
        json!([{"Name": "shop-migration", "Scope": "swarm", "Labels": {PLAN_LABEL: label}}]);
    let migration = to(SWARM_DRIVER, &["shop"]);
    let plan = Plan::derive(&migration, from_value(temporary).unwrap()).unwrap();
    assert!(plan.pauses && plan.moves[0].wanted.attachable);
    assert_eq!(plan.moves[0].subnet(), "10.0.1.0/24".parse().ok());
}

#[test]
fn ipv6_is_added_once_and_does_not_block_the_way_back() {
    let (mut all, adding) = (
        networks(),
        Migration {
            adds_ipv6: true,
            ..to(SWARM_DRIVER, &[])
        },
    );
    all[0].enable_ipv6 = true;
    all[0].ipam =
        from_value(json!({"Config": [{"Subnet": "fd00::/64"}, {"Subnet": "10.0.1.0/24"}]}))
            .unwrap();
    let plan = Plan::derive(&adding, all.clone()).unwrap();
    assert_eq!(plan.names(), "front, old");
    assert!(
        plan.moves
            .iter()
            .all(|one| one.wanted.options[IPV6_OPTION] == "true")
    );
    let back = Plan::derive(&to(DOCKERS_DRIVER, &["back"]), all)
        .unwrap()
        .moves
        .remove(0)
        .wanted;
    assert!(!back.enable_ipv6);
    assert_eq!(
        json!(back.ipam),
        json!({"Config": [{"Subnet": "10.0.1.0/24"}]})
    );
}

#[test]
fn the_way_back_needs_an_address_for_each_node() {
    let migration = Migration {
        pauses: true,
        ..to(DOCKERS_DRIVER, &["back"])
    };
    let mut all = networks();
    (all[0].id, all[0].ipam) = (
        "old".to_owned(),
        from_value(json!({"Config": [{"Subnet": "10.9.0.0/29"}]})).unwrap(),
    );
    let mut plan = Plan::derive(&migration, all).unwrap();
    for (homes, fits) in [(["a", "a", "a"], true), (["a", "a", "b"], false)] {
        plan.services = vec![service("web", &homes, &[])];
        assert_eq!(lack_of_addresses(&plan, &plan.moves[0]).is_none(), fits);
    }
}

#[test]
fn the_plan_names_other_services_that_may_lose_their_data() {
    let migration = to(SWARM_DRIVER, &["old"]);
    let mut plan = Plan::derive(&migration, networks()).unwrap();
    let pin = (
        "Spec/TaskTemplate/Placement/Constraints",
        json!(["node.id==a"]),
    );
    let all = [
        service("moving", &["a"], &[volume("rows")]),
        service("pinned", &["a"], &[volume("rows"), pin]),
        service("stateless", &["a"], &[]),
        service("unpinned", &["a"], &[volume("rows")]),
    ];
    (plan.nodes, plan.services) = (nodes().into(), all[..1].into());
    let warning = describe_unpinned_others(&plan, all.map(|one| one.service).into()).unwrap();
    assert!(warning.contains("aren't pinned: unpinned;"), "{warning}");
}

#[test]
fn a_resumed_migration_only_asks_for_a_pin_that_was_lost_or_never_checked() {
    let migration = to(SWARM_DRIVER, &["old"]);
    let mut plan = Plan::derive(&migration, networks()).unwrap();
    let mut all =
        ["deployed", "lost", "shared"].map(|name| service(name, &["a"], &[volume("rows")]));
    for service in &mut all[1..] {
        pass(service, &hops()[..1], &[Stage::Prepare]);
    }
    (plan.nodes, plan.services) = (nodes().into(), all.into());
    assert_eq!(plan.record_homes().len(), 3);
    plan.moves[0].temporary = Some(Network::default());
    plan.homes.insert("lost".to_owned(), Homes::new());
    let risks = plan.record_homes();
    let named = Vec::from_iter(risks.iter().filter_map(|risk| risk.text.split('\'').nth(1)));
    assert_eq!(named, ["deployed", "lost"]);
}
