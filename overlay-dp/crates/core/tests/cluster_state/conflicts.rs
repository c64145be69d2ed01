//! Examples of conflicts between two histories. Host 1 is the manager, which was put back to a
//! snapshot and has gone on alone. Host 2 has followed the history that the manager has lost.

use overlay_core::cluster_state::{MergeReport, Takeover, Trust};

use super::history::{Branch, policy, publish, service};
use super::*;

/// Both histories, which begin with the network `net`.
struct Fork {
    own: Branch,
    lost: Branch,
    vni: Vni,
}

impl Fork {
    fn new() -> Fork {
        let mut own = Branch::new(3);
        let vni = own.rig.create(spec("net", &["10.0.0.0/24"])).unwrap().vni;
        own.spread();
        own.off.extend(own.running.pop_last());
        let mut lost = own.clone();
        own.running.remove(&id(2));
        lost.running.remove(&id(1));
        Fork { own, lost, vni }
    }

    fn recover(mut self) -> (ClusterState, MergeReport) {
        self.own.spread();
        self.lost.spread();
        self.own.running.append(&mut self.lost.running);
        let survey = self.own.survey(|_| Trust::Signature);
        let (after, report) = self
            .own
            .rig
            .machine
            .recovered(Takeover::by(host(1)), &survey);
        (after.state().clone(), report)
    }
}

#[test]
fn the_network_with_running_containers_wins() {
    let network = |name, subnet, number| NetworkSpec {
        vni: Some(vni(number)),
        ..spec(name, &[subnet])
    };
    let rivals = [
        network("a", "10.2.0.0/24", 2),
        network("b", "10.2.0.0/24", 1),
        network("b", "10.1.0.0/16", 2),
    ];
    for (rival, user) in rivals.iter().flat_map(|it| [(it, 1), (it, 2)]) {
        let mut fork = Fork::new();
        let own = fork.own.rig.create(network("a", "10.1.0.0/24", 1)).unwrap();
        let lost = fork.lost.rig.create(rival.clone()).unwrap();
        let (branch, winner, loser) = match user {
            1 => (&mut fork.own, own, lost),
            _ => (&mut fork.lost, lost, own),
        };
        branch.run(id(user), winner.vni);
        // The idle network is that of the later version.
        let idle = if user == 1 {
            &mut fork.lost
        } else {
            &mut fork.own
        };
        idle.rig.index += 10;
        idle.rig.apply(policy("idle", &loser.name, 80)).unwrap();

        let (state, report) = fork.recover();
        let networks: Vec<_> = state.networks().filter(|it| it.name != "net").collect();
        assert_eq!(networks, [&winner]);
        assert_eq!(state.policies().count(), 0);
        let name = |it: &Network| format!("network {} (VNI {}, {})", it.name, it.vni, it.subnet);
        let (loser, winner) = (name(&loser), name(&winner));
        let line = format!("{loser}, with its services and policies: conflicts with {winner}");
        assert_eq!(report.dropped, [line]);
    }
}

#[test]
fn a_port_is_published_by_one_service() {
    let mut fork = Fork::new();
    fork.own.rig.apply(service("a", "net", Some(80))).unwrap();
    fork.lost.rig.apply(service("b", "net", Some(80))).unwrap();
    fork.lost.run(id(2), fork.vni);
    let (state, report) = fork.recover();
    assert!(state.service("a").is_none() && state.service("b").is_some());
    let line = "service a on net: service b publishes one of its ports";
    assert_eq!(report.dropped, [line]);
}

#[test]
fn a_range_conflicts_with_the_ports_in_it() {
    for (port, is_kept) in [
        (79, true),
        (80, false),
        (85, false),
        (89, false),
        (90, true),
    ] {
        let mut fork = Fork::new();
        fork.own.rig.apply(service("a", "net", Some(port))).unwrap();
        fork.lost.rig.apply(service("b", "net", None)).unwrap();
        fork.lost.rig.apply(publish("b", 80, 10)).unwrap();
        fork.lost.run(id(2), fork.vni);
        let (state, _) = fork.recover();
        assert_eq!(state.service("a").is_some(), is_kept, "{port}");
        assert_eq!(state.service("b").unwrap().publish[0].count.get(), 10);
    }
}

#[test]
fn an_update_is_not_undone_by_a_host_with_containers() {
    let mut fork = Fork::new();
    for branch in [&mut fork.own, &mut fork.lost] {
        branch.rig.apply(service("web", "net", Some(80))).unwrap();
    }
    fork.own.run(id(1), fork.vni);
    fork.lost.rig.index += 10;
    fork.lost.rig.apply(publish("web", 443, 1)).unwrap();
    let updated = fork.lost.rig.state().service("web").cloned();
    let (state, report) = fork.recover();
    assert_eq!(state.service("web"), updated.as_ref());
    let line = "service web on net: this version gives way to a later one";
    assert_eq!(report.dropped, [line]);
}

#[test]
fn a_vip_yields_to_a_container() {
    let mut fork = Fork::new();
    let vni = fork.vni;
    fork.own.rig.index += 10;
    fork.own.rig.apply(service("web", "net", None)).unwrap();
    assert_eq!(fork.own.rig.state().service("web").unwrap().vip, Some(2));
    fork.lost.run(id(2), vni);
    let (state, report) = fork.recover();
    assert_eq!(state.owner(vni, 2), Some(id(2)));
    assert_eq!(state.service("web").unwrap().vip, Some(4));
    let line = "the VIP of service web on net: it is in use, so the service gets another";
    assert_eq!(report.dropped, [line]);
}

#[test]
fn an_address_that_two_hosts_use_stays_with_the_later_history() {
    let mut fork = Fork::new();
    let vni = fork.vni;
    fork.own.run(id(1), vni);
    fork.lost.rig.index += 10;
    fork.lost.run(id(2), vni);
    let (state, report) = fork.recover();
    assert_eq!(state.owner(vni, 2), Some(id(2)));
    let line = "address 10.0.0.2 of network net on host host1: another host uses it too, so that \
                endpoint is detached";
    assert_eq!(report.dropped, [line]);
}

#[test]
fn two_policies_of_one_name_both_go_on_protecting_containers() {
    let mut fork = Fork::new();
    fork.own.rig.apply(policy("web", "net", 80)).unwrap();
    fork.own.rig.ask_ip(1, fork.vni, "10.0.0.2").unwrap();
    fork.own.run(id(1), fork.vni);
    fork.lost.rig.apply(policy("web", "net", 443)).unwrap();
    fork.lost.run(id(2), fork.vni);
    let rule = |branch: &Branch| branch.rig.state().policy("web").unwrap().rule.clone();
    let rules = [rule(&fork.own), rule(&fork.lost)];
    let (state, report) = fork.recover();
    let kept = ["web", "web-2"].map(|name| state.policy(name).unwrap().rule.clone());
    assert_eq!(kept, rules);
    let line = "policy web on net, as web-2: another policy has its name";
    assert_eq!(report.taken_in, [line]);
}

/// Both histories have two policies and the service `api`. Then the lost one removes that, and the policy `web`.
fn fork_with_removals() -> Fork {
    let mut fork = Fork::new();
    for branch in [&mut fork.own, &mut fork.lost] {
        branch.rig.apply(policy("web", "net", 80)).unwrap();
        branch.rig.apply(policy("tls", "net", 443)).unwrap();
        branch.rig.apply(service("api", "net", Some(80))).unwrap();
        branch.spread();
    }
    let (name, api) = ("web".to_owned(), "api".to_owned());
    for command in [
        Command::PolicyRemove { name },
        Command::ServiceRemove { name: api },
    ] {
        fork.lost.rig.apply(command).unwrap();
    }
    fork.lost.spread();
    fork
}

#[test]
fn what_a_host_has_seen_being_removed_stays_removed() {
    let mut fork = fork_with_removals();
    fork.lost.run(id(2), fork.vni);
    let (state, report) = fork.recover();
    assert!(state.policy("web").is_none() && state.service("api").is_none());
    let lines = [
        "service api on net: it was removed",
        "policy web on net: it was removed",
    ];
    assert_eq!(report.dropped, lines);
    assert_eq!(report.brought_back, [""; 0]);
}

#[test]
fn a_removed_network_stays_removed_unless_containers_run_in_it() {
    for has_containers in [false, true] {
        let mut fork = Fork::new();
        if has_containers {
            fork.own.run(id(1), fork.vni);
        }
        let name = "net".to_owned();
        fork.lost.rig.index += 10;
        fork.lost
            .rig
            .apply(Command::NetworkRemove { name })
            .unwrap();
        let (state, report) = fork.recover();
        assert_eq!(state.network_named("net").is_some(), has_containers);
        let what = "network net (VNI 4096, 10.0.0.0/24)";
        if has_containers {
            assert_eq!(report.brought_back, [what]);
        } else {
            assert_eq!(report.dropped, [format!("{what}: it was removed")]);
        }
    }
}

#[test]
fn what_the_other_history_has_never_had_is_kept_and_listed() {
    let mut fork = Fork::new();
    fork.own.rig.apply(policy("web", "net", 80)).unwrap();
    fork.lost.rig.index += 10;
    fork.lost.run(id(2), fork.vni);
    let (state, report) = fork.recover();
    assert!(state.policy("web").is_some());
    assert_eq!(report.brought_back, ["policy web on net"]);
}

#[test]
fn a_returning_host_revokes_what_the_recovery_has_brought_back() {
    let state = fork_with_removals().merge_later(|own, _| {
        assert!(own.rig.state().policy("web").is_some());
    });
    assert!(state.policy("web").is_none() && state.service("api").is_none());
}

#[test]
fn a_returning_host_does_not_open_a_network() {
    let mut fork = Fork::new();
    let default = |deny| Command::PolicyDefault {
        network: "net".to_owned(),
        deny,
    };
    for branch in [&mut fork.own, &mut fork.lost] {
        branch.rig.apply(default(true)).unwrap();
        branch.rig.apply(policy("last", "net", 80)).unwrap();
        branch.spread();
    }
    fork.lost.rig.apply(default(false)).unwrap();
    let vni = fork.vni;
    let name = "last".to_owned();
    fork.lost.rig.apply(Command::PolicyRemove { name }).unwrap();
    let state = fork.merge_later(|_, _| {});
    assert!(state.denies(vni) && state.policy("last").is_some());
}

#[test]
fn a_returning_host_does_not_bring_back_one_that_was_removed_before_the_recovery() {
    let Fork {
        mut own, mut lost, ..
    } = Fork::new();
    own.rig.apply(Command::HostRemove { id: id(3) }).unwrap();
    own.spread();
    let survey = own.survey(|_| Trust::Signature);
    own.rig.machine = own.rig.machine.recovered(Takeover::by(host(1)), &survey).0;

    lost.rig.apply(policy("web", "net", 80)).unwrap();
    lost.spread();
    let survey = lost.survey(|_| Trust::Signature);
    let (command, report) = own.rig.machine.merge_command(&survey).unwrap();
    own.rig.apply(command).unwrap();
    assert_eq!(report.taken_in, ["policy web on net"]);
    assert_eq!(own.rig.state().host(id(3)), None);
}

impl Fork {
    /// Recovers without host 2, and lets `go_on` change the cluster before host 2 returns.
    fn merge_later(mut self, go_on: impl FnOnce(&mut Branch, &mut Branch)) -> ClusterState {
        self.lost.spread();
        let survey = self.own.survey(|_| Trust::Signature);
        let takeover = Takeover::by(host(1));
        self.own.rig.machine = self.own.rig.machine.recovered(takeover, &survey).0;
        self.own.spread();
        go_on(&mut self.own, &mut self.lost);
        self.own.running.append(&mut self.lost.running);
        let survey = self.own.survey(|_| Trust::Signature);
        let (command, _) = self.own.rig.machine.merge_command(&survey).unwrap();
        self.own.rig.apply(command).unwrap();
        self.own.rig.state().clone()
    }
}

#[test]
fn a_returning_host_can_not_remove_those_that_joined_since() {
    let mut fork = Fork::new();
    fork.lost.run(id(2), fork.vni);
    let state = fork.merge_later(|own, lost| {
        let (host, replace) = (host(9), None);
        own.rig.apply(Command::HostAdd { host, replace }).unwrap();
        lost.running.get_mut(&id(2)).unwrap().removed.insert(id(9));
    });
    assert!(state.host(id(9)).is_some());
}

#[test]
fn a_returning_host_takes_nothing_from_one_that_does_not_answer() {
    let mut fork = Fork::new();
    let vni = fork.vni;
    let old = fork.lost.rig.create(spec("old", &["10.1.0.0/24"])).unwrap();
    fork.lost.run(id(2), old.vni);
    fork.lost.run(id(2), vni);
    let state = fork.merge_later(|own, _| {
        let new = own.rig.create(spec("new", &["10.1.0.0/24"])).unwrap();
        own.run(id(3), new.vni);
        own.run(id(3), vni);
    });
    assert!(state.network_named("new").is_some() && state.network_named("old").is_none());
    assert_eq!(state.owner(vni, 2), Some(id(3)));
}

#[test]
fn without_signatures_running_containers_still_win() {
    let mut fork = Fork::new();
    let (vni, lost) = (fork.vni, &mut fork.lost);
    fork.own.rig.create(spec("web", &["10.1.0.0/24"])).unwrap();
    fork.own.rig.ask_ip(1, vni, "10.0.0.2").unwrap();
    lost.rig.index += 10;
    let web = lost.rig.create(spec("web", &["10.2.0.0/24"])).unwrap();
    lost.run(id(2), web.vni);
    lost.run(id(2), vni);
    lost.spread();
    let survey = lost.survey(Trust::Member);
    let machine = &fork.own.rig.machine;
    let (after, _) = machine.recovered(Takeover::by(host(1)), &survey);
    assert_eq!(after.state().network_named("web"), Some(&web));
    assert_eq!(after.state().owner(vni, 2), Some(id(2)));
}

#[test]
fn a_network_deleted_after_the_recovery_returns_only_for_running_containers() {
    for has_containers in [false, true] {
        let mut fork = Fork::new();
        let (own, lost) = (&mut fork.own.rig, &mut fork.lost);
        own.machine = own.machine.clone().restored(host(1));
        let name = "net".to_owned();
        own.apply(Command::NetworkRemove { name }).unwrap();

        lost.rig.apply(policy("web", "net", 80)).unwrap();
        if has_containers {
            lost.run(id(2), fork.vni);
        }
        lost.spread();
        let survey = lost.survey(|_| Trust::Signature);
        let (command, _) = own.machine.merge_command(&survey).unwrap();
        own.apply(command).unwrap();
        assert_eq!(own.state().network(fork.vni).is_some(), has_containers);
        assert_eq!(own.state().policy("web").is_some(), has_containers);
    }
}
