//! A network's policies belong to its name.

use overlay_core::cluster_state::{MAX_NETWORKS, MergeReport, Takeover, Trust};
use overlay_core::format::{Format, Only};
use overlay_core::policy::DefaultAction;

use super::history::{Branch, policy};
use super::*;

fn default(deny: bool) -> Command {
    let network = "net".to_owned();
    Command::PolicyDefault { network, deny }
}

fn remove_network(name: &str) -> Command {
    Command::NetworkRemoveKeepingPolicies(name.to_owned(), Only)
}

fn remove_policy(name: &str) -> Command {
    let name = name.to_owned();
    Command::PolicyRemove { name }
}

/// Creates the network `net` with the default `deny` and the policy `web`.
fn close(rig: &mut Rig) {
    rig.create(spec("net", &["10.0.1.0/24"])).unwrap();
    rig.apply(default(true)).unwrap();
    rig.apply(policy("web", "net", 80)).unwrap();
}

/// A cluster from which such a network was removed.
fn removed() -> Rig {
    let mut rig = Rig::new(1);
    close(&mut rig);
    rig.apply(remove_network("net")).unwrap();
    rig
}

#[test]
fn the_next_network_gets_them_in_the_update_that_creates_it() {
    let mut rig = removed();
    assert_eq!(rig.state().policies().count(), 0);
    assert_eq!(reloaded(&rig.machine), rig.machine);
    let other = rig.create(spec("other", &["10.0.1.0/24"])).unwrap();
    assert!(!rig.state().denies(other.vni));

    let mut copy = rig.state().clone();
    let network = rig.create(spec("NET", &[])).unwrap();
    copy.update(rig.machine.since(copy.version())).unwrap();
    assert!(copy.denies(network.vni));
    assert_eq!(copy.policy("web").unwrap().vni, network.vni);
    assert_eq!(copy.waiting().count(), 0);
    assert_eq!(reloaded(&rig.machine).id(), rig.machine.id());
}

#[test]
fn the_stricter_default_counts() {
    use DefaultAction::{Allow, Audit, Deny};
    for (former, requested, expected) in [
        (Deny, Audit, Deny),
        (Audit, Deny, Deny),
        (Audit, Allow, Audit),
    ] {
        let mut rig = Rig::new(1);
        let with = |policy_default| NetworkSpec {
            policy_default,
            ..spec("net", &[])
        };
        rig.create(with(former)).unwrap();
        rig.apply(remove_network("net")).unwrap();
        let vni = rig.create(with(requested)).unwrap().vni;
        assert_eq!(rig.state().default_action(vni), expected);
    }
}

#[test]
fn they_keep_their_names_until_they_are_removed() {
    let mut rig = removed();
    rig.create(spec("other", &[])).unwrap();
    let taken = rig.apply(policy("web", "other", 80));
    assert_eq!(taken, Err(Refusal::PolicyExists("web".into())));
    let audit = rig.apply(Command::PolicyAudit("net".into(), Only));
    assert_eq!(audit, Err(Refusal::AuditWouldOpen("net".into(), Only)));
    assert_eq!(format::needed(rig.state()).number(), 12);

    rig.apply(remove_policy("web")).unwrap();
    assert!(rig.state().waiting_for("net").is_some());
    rig.apply(default(false)).unwrap();
    assert_eq!(format::needed(rig.state()), Format::FIRST);
    let vni = rig.create(spec("net", &[])).unwrap().vni;
    assert!(!rig.state().denies(vni) && rig.state().policy("web").is_none());
}

#[test]
fn addresses_within_the_subnet_move_to_the_new_one() {
    for (old, new, before, after) in [
        ("10.0.1.0/24", "10.0.2.0/24", "10.0.1.5", "10.0.2.5"),
        (
            "10.0.1.0/24",
            "10.0.2.0/24",
            "10.0.1.128/25",
            "10.0.2.128/25",
        ),
        ("10.0.1.0/24", "10.8.0.0/16", "10.0.1.0/24", "10.8.0.0/16"),
        ("10.0.1.0/24", "10.0.2.0/24", "10.0.0.0/8", "10.0.0.0/8"),
        ("10.0.1.0/24", "10.0.2.0/24", "192.0.2.7", "192.0.2.7"),
        ("10.0.1.0/24", "10.0.2.0/28", "10.0.1.200", "10.0.1.200"),
        ("fd00:1::/64", "fd00:2::/64", "fd00:1::7", "fd00:2::7"),
        // An office must neither become the containers, nor move on with them.
        ("10.0.1.0/24", "10.0.2.0/24", "10.0.2.0/24", "0.0.2.0/24"),
        ("10.0.2.0/24", "10.0.2.0/24", "0.0.2.0/24", "0.0.2.0/24"),
        ("10.0.2.0/24", "10.0.3.0/24", "0.0.2.0/24", "10.0.2.0/24"),
        ("10.0.2.0/24", "10.0.3.0/24", "0.0.9.7", "0.0.9.7"),
    ] {
        let mut rig = Rig::new(1);
        rig.create(spec("net", &[old])).unwrap();
        let Command::PolicyAdd { spec: mut added } = policy("web", "net", 80) else {
            unreachable!();
        };
        added.rule.from = before.parse().unwrap();
        rig.apply(Command::PolicyAdd { spec: added }).unwrap();
        rig.apply(remove_network("net")).unwrap();
        rig.create(spec("net", &[new])).unwrap();
        let from = &rig.state().policy("web").unwrap().rule.from;
        assert_eq!(from.to_string(), after, "{before} from {old} to {new}");
    }
}

#[test]
fn their_names_count_as_networks() {
    let mut rig = removed();
    for number in 1..MAX_NETWORKS {
        let name = format!("n{number}");
        let closed = NetworkSpec {
            policy_default: DefaultAction::Deny,
            ..spec(&name, &["10.9.0.0/24"])
        };
        rig.create(closed).unwrap();
        rig.apply(remove_network(&name)).unwrap();
    }
    let full = Refusal::TooManyWaiting(MAX_NETWORKS as u32, Only);
    assert_eq!(rig.create(spec("new", &[])), Err(full));
    rig.create(spec("net", &[])).unwrap();
}

/// Recovers `own` with the hosts of `lost`.
fn recover(own: &Rig, lost: &mut Branch) -> (ClusterState, MergeReport) {
    lost.spread();
    let survey = lost.survey(|_| Trust::Signature);
    let (after, report) = own.machine.recovered(Takeover::by(host(1)), &survey);
    (after.state().clone(), report)
}

#[test]
fn a_recovery_takes_in_those_that_only_a_worker_knows() {
    let mut lost = Branch::new(2);
    let backup = lost.rig.clone();
    close(&mut lost.rig);
    lost.rig.apply(remove_network("net")).unwrap();
    let (state, report) = recover(&backup, &mut lost);
    assert!(state.waiting().eq(lost.rig.state().waiting()));
    assert_eq!(report.taken_in, ["policies that wait for network net"]);
}

#[test]
fn a_recovery_applies_them_to_a_network_of_another_history() {
    let mut lost = Branch::new(2);
    let mut own = lost.rig.clone();
    close(&mut lost.rig);
    lost.rig.apply(policy("taken", "net", 443)).unwrap();
    lost.rig.apply(remove_network("net")).unwrap();
    let vni = own.create(spec("net", &["10.0.2.0/24"])).unwrap().vni;
    own.apply(policy("taken", "net", 22)).unwrap();

    let (state, report) = recover(&own, &mut lost);
    assert!(state.denies(vni) && state.waiting().next().is_none());
    assert_eq!(state.policy("web").unwrap().vni, vni);
    assert_eq!(state.policy("taken"), own.state().policy("taken"));
    let line = "policy taken on net: another policy has its name";
    assert_eq!(report.dropped, [line]);
}
