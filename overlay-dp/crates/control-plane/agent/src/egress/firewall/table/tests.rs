use overlay_core::model::SubnetAlias;

use super::super::rules::EgressInterface;
use super::*;

fn table(rules: &Rules) -> Table {
    build(rules, &Needs::of([rules], Transit::default()), 4789)
}

fn hooks(rules: &Rules) -> String {
    let chains = table(rules).chains.into_iter();
    Vec::from_iter(chains.filter_map(|(name, chain)| chain.base.map(|_| name))).join(" ")
}

fn with_router(is_aliased: bool) -> Rules {
    let subnet = "10.0.1.0/24".parse().unwrap();
    let router = EgressInterface {
        ifname: "ovr-4096".to_owned(),
        subnets: vec![subnet],
        aliases: Vec::from_iter(is_aliased.then(|| SubnetAlias::preferred(subnet))),
        has_egress: !is_aliased,
    };
    Rules {
        routers: vec![router],
        ..Rules::default()
    }
}

#[test]
fn only_the_needed_hooks_are_registered() {
    assert_eq!(hooks(&Rules::default()), "");
    assert_eq!(
        hooks(&with_router(false)),
        "admission guard leaving passing routing to-outside"
    );
    let swarm = Rules {
        published: vec![("8080:80".parse().unwrap(), Vec::new())],
        ..with_router(true)
    };
    assert_eq!(
        hooks(&swarm),
        "admission arriving guard leaving opened own passing to-outside"
    );
    assert_eq!(table(&swarm).chains["published"].rules.len(), 2);
}

#[test]
fn other_packets_leave_after_one_test_of_each_interface() {
    let chains = table(&with_router(false)).chains;
    assert_eq!(chains[GUARD].rules[0], from_elsewhere().accept());
    assert_eq!(chains["routing"].rules[0], from_elsewhere().accept());
    assert_eq!(
        chains[ADMIT].rules[0],
        Rule::new().is_not(OutputName, routers()).accept()
    );
    assert_eq!(
        ["passing", LEAVING, TO_OUTSIDE].map(|name| chains[name].rules.len()),
        [2, 2, 1]
    );
}
