use overlay_core::cluster_state::{
    Command, LeaseRequest, NetworkSpec, Reply, StateUpdate, Version,
};
use overlay_core::model::{MacAddr, SWARM_LABEL};

use super::*;
use crate::testing::{ME, PEER, RETENTION, THIRD, World, at, endpoint, host};
use crate::wire::LogEntry;

fn up(host: HostId, endpoint: &Endpoint) -> Event {
    let endpoint = endpoint.clone();
    Event::EndpointUp { host, endpoint }
}

fn down(host: HostId, endpoint: &Endpoint) -> Event {
    let endpoint = endpoint.clone();
    Event::EndpointDown { host, endpoint }
}

#[test]
fn an_endpoint_is_told_when_the_state_allows_it_and_as_long_as_it_does() {
    let mut world = World::new();
    let net = world.network("net");
    world.hear();
    world.attach(&[&net]);
    assert_eq!(world.events(), [Event::NetworkAdded(net.clone())]);
    let first = world.grant(PEER, net.vni, 1)[0];
    let e = endpoint(&net, first.first);
    world.snapshot(PEER, net.vni, at(1, 1), &[&e]);
    assert_eq!(world.events(), [], "not a participant");
    assert_eq!(world.view.wanted(PEER).count(), 0);

    world.hear();
    assert_eq!(world.view.wanted(PEER).count(), 1);
    assert_eq!(world.view.unheard(net.vni), [PEER]);
    world.snapshot(PEER, net.vni, at(1, 1), &[&e]);
    assert_eq!(world.events(), [up(PEER, &e)]);
    assert_eq!(world.view.unheard(net.vni), []);

    // Published ahead of the cluster state, it waits for its grant. One at an address that isn't
    // granted waits forever.
    let second = world.grant(PEER, net.vni, 1)[0];
    let ahead = endpoint(&net, second.first);
    let foreign = endpoint(&net, second.first + 9);
    let both = [&ahead, &foreign].map(|e| LogEntry::Up(Arc::new(e.clone())));
    let taken = world.view.changes(PEER, net.vni, 1, 2, both.to_vec());
    assert_eq!((taken, world.events()), (Ok(()), vec![]));
    world.hear();
    assert_eq!(world.events(), [up(PEER, &ahead)]);
    assert_eq!(world.view.endpoints(net.vni).len(), 2);

    world.give_back(PEER, net.vni, second);
    world.hear();
    assert_eq!(world.events(), [down(PEER, &ahead)]);
    world.give_back(PEER, net.vni, first);
    world.hear();
    assert_eq!(world.events(), [down(PEER, &e)]);
    assert_eq!(world.view.wanted(PEER).count(), 0);
}

#[test]
fn a_starting_host_is_incomplete_until_it_has_settled() {
    let mut world = World::new();
    let net = world.network("net");
    world.grant(PEER, net.vni, 1);
    world.hear();
    world.attach(&[&net]);
    let view = &mut world.view;
    view.snapshot(PEER, net.vni, at(1, 0), false, (Vec::new(), None));
    assert_eq!(view.unheard(net.vni), []);
    assert_eq!(view.incomplete(net.vni), [PEER]);
    let settled = view.changes(PEER, net.vni, 1, 1, vec![LogEntry::Settled]);
    assert_eq!((settled, view.incomplete(net.vni)), (Ok(()), vec![]));
}

#[test]
fn a_claimed_mac_comes_and_goes() {
    let mut world = World::new();
    let net = world.network("net");
    let range = world.grant(PEER, net.vni, 1)[0];
    world.hear();
    world.attach(&[&net]);
    world.events();
    let mac = MacAddr([2, 0, 0, 0, 0, 7]);
    let e = Endpoint {
        mac,
        ..endpoint(&net, range.first)
    };
    world.snapshot(PEER, net.vni, at(1, 1), &[&e]);
    assert_eq!(world.events(), []);
    world.agree(Command::Grant {
        host: PEER,
        vni: net.vni,
        want: LeaseRequest::Mac(mac),
    });
    world.hear();
    assert_eq!(world.events(), [up(PEER, &e)]);
    let seen = world.managers.state().version();
    world.agree(Command::Return {
        host: PEER,
        vni: net.vni,
        ranges: vec![],
        macs: vec![mac],
        seen,
    });
    world.hear();
    assert_eq!(world.events(), [down(PEER, &e)]);
}

#[test]
fn an_address_that_changes_hands_goes_down_before_it_comes_up() {
    for (from, to) in [(PEER, THIRD), (THIRD, PEER)] {
        let mut world = World::new();
        let net = world.network("net");
        let range = world.grant(from, net.vni, 1)[0];
        world.grant(from, net.vni, 1);
        world.grant(to, net.vni, 1);
        world.hear();
        world.attach(&[&net]);
        let e = endpoint(&net, range.first);
        world.snapshot(from, net.vni, at(1, 1), &[&e]);
        world.snapshot(to, net.vni, at(1, 1), &[&e]);
        world.events();
        world.give_back(from, net.vni, range);
        assert_eq!(world.grant(to, net.vni, 1), [range]);
        world.hear();
        assert_eq!(world.events(), [down(from, &e), up(to, &e)]);
    }
}

#[test]
fn interest_decides_what_is_kept_and_what_is_told() {
    let mut world = World::new();
    let (a, b) = (world.network("a"), world.network("b"));
    let mut endpoints = Vec::new();
    for net in [&a, &b] {
        let range = world.grant(PEER, net.vni, 1)[0];
        endpoints.push(endpoint(net, range.first));
    }
    world.hear();
    world.attach(&[&a]);
    world.events();
    let [in_a, in_b] = &endpoints[..] else {
        unreachable!()
    };
    world.snapshot(PEER, a.vni, at(1, 1), &[in_a]);
    world.snapshot(PEER, b.vni, at(1, 1), &[in_b]);
    assert_eq!(world.events(), [up(PEER, in_a)]);
    assert_eq!(world.view.endpoints(b.vni), []);

    // In a network that is only looked at, it is known but not reported. Attaching the network
    // reports it at once.
    world.view.look(b.vni);
    world.snapshot(PEER, b.vni, at(1, 1), &[in_b]);
    assert_eq!(world.events(), []);
    assert_eq!(world.view.endpoints(b.vni), [(PEER, in_b.clone())]);
    world.attach(&[&b]);
    assert_eq!(world.events(), [down(PEER, in_a), up(PEER, in_b)]);
    assert_eq!(world.view.endpoints(a.vni), []);
    world.attach(&[]);
    assert_eq!(world.events(), [down(PEER, in_b)]);
    assert_eq!(world.view.endpoints(b.vni).len(), 1);
    world.view.look_away(b.vni);
    world.view.look_away(b.vni);
    assert_eq!(world.view.endpoints(b.vni), []);
    assert_eq!(world.view.wanted(PEER).count(), 0);
}

#[test]
fn a_removed_host_takes_its_endpoints_with_it_and_strangers_have_none() {
    let mut world = World::new();
    let net = world.network("net");
    let range = world.grant(PEER, net.vni, 1)[0];
    world.hear();
    world.attach(&[&net]);
    let e = endpoint(&net, range.first);
    world.snapshot(PEER, net.vni, at(1, 1), &[&e]);
    world.snapshot(HostId(9), net.vni, at(1, 1), &[&e]);
    world.view.up(HostId(9));
    assert_eq!(
        world.events(),
        [Event::NetworkAdded(net.clone()), up(PEER, &e)]
    );
    world.agree(Command::HostRemove { id: PEER });
    world.hear();
    assert_eq!(world.events(), [down(PEER, &e), Event::MemberLeft(PEER)]);
    assert!(!world.view.is_peer(PEER));

    world.agree(Command::SetRole {
        id: THIRD,
        manager: true,
    });
    world.agree(Command::HostRemove { id: ME });
    world.hear();
    assert_eq!(world.events(), [Event::Expelled]);
}

#[test]
fn a_network_that_is_another_one_now_takes_its_endpoints_along() {
    let mut world = World::new();
    let net = world.network("net");
    world.hear();
    world.attach(&[&net]);
    world.events();
    world.agree(Command::NetworkRemove { name: "net".into() });
    let spec = NetworkSpec {
        name: "other".into(),
        vni: Some(net.vni),
        ..NetworkSpec::default()
    };
    let avoid = Vec::new();
    let made = world.agree(Command::NetworkCreate { spec, avoid });
    let Reply::Network(other) = made else {
        panic!("{made:?}")
    };
    let range = world.grant(PEER, other.vni, 1)[0];
    world.hear();
    let changed = [
        Event::NetworkRemoved(net),
        Event::NetworkAdded(other.clone()),
    ];
    assert_eq!(world.events(), changed);
    let e = endpoint(&other, range.first);
    world.snapshot(PEER, other.vni, at(1, 1), &[&e]);
    assert_eq!(world.events(), [up(PEER, &e)]);
}

#[test]
fn a_snapshot_of_the_state_does_what_the_changes_would() {
    let mut world = World::new();
    let (net, gone) = (world.network("net"), world.network("gone"));
    let kept = world.grant(PEER, net.vni, 1)[0];
    let lost = world.grant(PEER, net.vni, 1)[0];
    world.hear();
    world.attach(&[&net]);
    world.events();
    let (kept, taken) = (endpoint(&net, kept.first), endpoint(&net, lost.first));
    world.snapshot(PEER, net.vni, at(1, 1), &[&kept, &taken]);
    world.events();

    world.give_back(PEER, net.vni, lost);
    world.agree(Command::NetworkRemove {
        name: "gone".into(),
    });
    let added = world.network("added");
    world.agree(Command::HostRemove { id: THIRD });
    let late = world.view.state().version();
    let StateUpdate::Changes { version, .. } = world.managers.since(late) else {
        panic!("few changes")
    };
    let gap = StateUpdate::Changes {
        after: version,
        version: Version {
            index: 99,
            ..version
        },
        changes: vec![],
    };
    assert!(world.view.take_state(gap, world.now).is_err());
    let state = Arc::new(world.managers.state().clone());
    assert!(world.view.replace_state(state.clone(), world.now));
    assert!(!world.view.replace_state(state, world.now));
    let expected = [
        Event::MemberLeft(THIRD),
        Event::NetworkRemoved(gone),
        Event::NetworkAdded(added),
        down(PEER, &taken),
    ];
    assert_eq!(world.events(), expected);

    // A restored cluster has a later epoch, and is newer however low its index is.
    let restored = world.managers.clone().restored(host(ME));
    let state = restored.state().clone();
    assert!(state.version().index < world.view.state().version().index);
    let news = StateUpdate::Snapshot(state);
    assert_eq!(world.view.take_state(news, world.now), Ok(true));
    assert_eq!(world.events(), []);
    let old = world.managers.since(Version::default());
    assert_eq!(world.view.take_state(old, world.now), Ok(false));
}

#[test]
fn endpoints_outlive_their_hosts_agent_until_they_are_forgotten() {
    let mut world = World::new();
    let net = world.network("net");
    let range = world.grant(PEER, net.vni, 1)[0];
    world.hear();
    world.attach(&[&net]);
    world.events();
    let (now, e) = (world.now, endpoint(&net, range.first));
    world.view.up(PEER);
    world.snapshot(PEER, net.vni, at(1, 1), &[&e]);
    world.view.expire(now + 2 * RETENTION);
    assert_eq!(world.events(), [Event::MemberUp(host(PEER)), up(PEER, &e)]);
    world.view.down(PEER, now);
    let now = now + RETENTION / 2;
    world.view.retain(PEER, now);
    world.view.expire(now + RETENTION - Duration::from_secs(1));
    assert_eq!(world.events(), [Event::MemberDown(PEER)]);
    world.view.expire(now + RETENTION);
    let lost = [Event::MemberUnreachable(PEER), down(PEER, &e)];
    assert_eq!(world.events(), lost);
    assert!(world.view.up(PEER), "it must be asked again");
    assert!(!world.view.up(PEER));
    assert_eq!(world.events(), [Event::MemberUp(host(PEER))]);
    let resynced = || Event::MemberResynced {
        host: PEER,
        vni: net.vni,
    };
    world.snapshot(PEER, net.vni, at(1, 1), &[&e]);
    assert_eq!(world.events(), [up(PEER, &e), resynced()]);
    world.view.forget(PEER);
    world.view.forget(PEER);
    assert_eq!(world.events(), lost);
    // After a restart, it may yet announce the endpoint until it has settled.
    (world.view).snapshot(PEER, net.vni, at(2, 0), false, (Vec::new(), None));
    assert_eq!(world.events(), []);
    world.snapshot(PEER, net.vni, at(2, 1), &[]);
    assert_eq!(world.events(), [resynced()]);
}

#[test]
fn an_endpoint_that_keeps_its_addresses_changes_without_going_down() {
    let mut world = World::new();
    let net = world.network("net");
    let range = world.grant(PEER, net.vni, 1)[0];
    world.hear();
    world.attach(&[&net]);
    world.view.up(PEER);
    let mut endpoint = endpoint(&net, range.first);
    world.snapshot(PEER, net.vni, at(1, 1), &[&endpoint]);
    world.events();
    endpoint.unready = true;
    world.snapshot(PEER, net.vni, at(1, 2), &[&endpoint]);
    let host = PEER;
    assert_eq!(world.events(), [Event::EndpointChanged { host, endpoint }]);
}

#[test]
fn only_changes_of_hosts_are_told_as_such() {
    let mut world = World::new();
    let net = world.network("net");
    world.grant(PEER, net.vni, 1);
    world.hear();
    let told = |world: &mut World| {
        let events = std::iter::from_fn(|| world.view.poll_event());
        events.filter(|event| *event == Event::HostsChanged).count()
    };
    assert_eq!(told(&mut world), 0);
    world.agree(Command::HostRemove { id: THIRD });
    world.hear();
    assert_eq!(told(&mut world), 1, "not again for the neighbours");
}

#[test]
fn swarms_latest_assignment_of_an_address_counts_whoever_has_the_lease() {
    let mut world = World::new();
    let net = world.create(NetworkSpec {
        name: "net".into(),
        labels: [(SWARM_LABEL.to_owned(), "swarm/net".to_owned())].into(),
        ..NetworkSpec::default()
    });
    let offset = world.grant(PEER, net.vni, 1)[0].first;
    world.grant(THIRD, net.vni, 1);
    world.hear();
    world.attach(&[&net]);
    world.events();
    let [stale, new, own] = [1, 2, 3].map(|time| Endpoint {
        assigned: Some(time),
        ..endpoint(&net, offset)
    });
    world.snapshot(PEER, net.vni, at(1, 1), &[&stale]);
    world.snapshot(THIRD, net.vni, at(1, 1), &[&new]);
    assert_eq!(
        world.events(),
        [up(PEER, &stale), down(PEER, &stale), up(THIRD, &new)]
    );

    world.snapshot(PEER, net.vni, at(2, 1), &[]);
    world.snapshot(PEER, net.vni, at(2, 2), &[&stale]);
    assert_eq!(
        world.events(),
        [],
        "a node has returned with its stale task"
    );
    assert_eq!(world.view.endpoints(net.vni), [(THIRD, new.clone())]);
    assert_eq!(world.view.latest_assignment(net.vni, new.ips[0]), Some(2));

    world.view.publish(own.clone());
    assert_eq!(world.events(), [down(THIRD, &new)]);
    world.view.withdraw(net.vni, &own.name);
    assert_eq!(world.events(), [up(THIRD, &new)]);
}

#[test]
fn other_networks_need_a_lease_whatever_an_endpoint_says() {
    let mut world = World::new();
    let net = world.network("net");
    let offset = world.grant(PEER, net.vni, 1)[0].first;
    world.hear();
    let forged = Endpoint {
        assigned: Some(1),
        ..endpoint(&net, offset)
    };
    assert!(world.view.state().check(THIRD, &forged).is_err());
}

#[test]
fn a_host_of_the_network_may_lag_while_it_is_down_or_starting() {
    let mut world = World::new();
    let net = world.network("net");
    for host in [ME, PEER] {
        world.grant(host, net.vni, 1);
    }
    world.hear();
    world.view.up(PEER);
    world.view.down(THIRD, world.now);
    assert!(!world.view.may_have_lagging_host(net.vni));
    world.view.down(PEER, world.now);
    assert!(world.view.may_have_lagging_host(net.vni));

    world.attach(&[&net]);
    world.view.up(PEER);
    let nothing = (Vec::new(), None);
    world.view.snapshot(PEER, net.vni, at(2, 0), false, nothing);
    assert!(world.view.may_have_lagging_host(net.vni));
    world.snapshot(PEER, net.vni, at(2, 1), &[]);
    assert!(!world.view.may_have_lagging_host(net.vni));
}
