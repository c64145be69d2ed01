use overlay_core::cluster_state::{Command, SignedUpdate, StateUpdate, Version};
use overlay_core::format::{Format, Only};
use overlay_core::model::{Endpoint, HostId, Network, Vni};
use proptest::prelude::*;

use super::*;
use crate::swim::Id;
use crate::testing::{ME, PEER, RETENTION, THIRD, World, at, endpoint};
use crate::view::ClusterView;
use crate::wire::{FollowerMessage, LeaderMessage, LogEntry, MAX_FRAME, Reflected, encode};

/// `world`'s host leads and `PEER` follows. Nothing gets lost in between.
struct Stream {
    world: World,
    view: ClusterView,
    leader: Leader,
    follower: Follower,
    frames: usize,
    /// Whether `world`'s host leads the managers.
    leads: bool,
}

impl Stream {
    fn new(world: World) -> Stream {
        let state = world.view.state().clone();
        let mut view = ClusterView::new(PEER, state, 1, RETENTION, world.now);
        view.resume(world.view.state_id().signature, &[]);
        view.set_interest(world.view.state().networks().map(|n| n.vni).collect());
        Stream {
            view,
            leader: Leader::new(PEER, Format::LATEST),
            follower: Follower::new(ME, Format::LATEST),
            world,
            frames: 0,
            leads: true,
        }
    }

    /// Leader and follower in a network in which the leader may have `count` endpoints.
    fn with_network(count: u32) -> (Stream, Network) {
        let mut world = World::new();
        let net = world.network("net");
        world.grant(ME, net.vni, count);
        world.hear();
        (Stream::new(world), net)
    }

    /// The leader's next frame.
    fn lead(&mut self) -> Option<Vec<u8>> {
        let since = |have| self.world.managers.signed_update_for(have);
        let (me, view) = (Id::new(ME, 7), &self.world.view);
        let frame = self
            .leader
            .poll(me, view, self.leads, since, self.world.now)?;
        assert!(frame.len() <= MAX_FRAME);
        self.frames += 1;
        Some(frame)
    }

    fn take(&mut self, frame: &[u8]) -> Result<Option<Id>, Fault> {
        self.follower.receive(frame, &mut self.view, self.world.now)
    }

    fn ask(&mut self) {
        while let Some(frame) = self.follower.poll(Id::new(PEER, 8), &self.view) {
            self.leader.receive(&frame).unwrap();
        }
    }

    fn pump(&mut self) {
        self.ask();
        while let Some(frame) = self.lead() {
            self.take(&frame).unwrap();
            self.ask();
        }
    }

    fn publish(&mut self, net: &Network, offset: u32) -> Endpoint {
        let endpoint = endpoint(net, offset);
        self.world.view.own.publish(endpoint.clone());
        endpoint
    }

    fn names(&self, vni: Vni) -> Vec<String> {
        let all = self.view.endpoints(vni).into_iter();
        all.map(|(_, endpoint)| endpoint.name).collect()
    }
}

#[test]
fn greetings_are_returned_once() {
    let (mut stream, _) = Stream::with_network(1);
    let hello = stream
        .follower
        .poll(Id::new(PEER, 8), &stream.view)
        .unwrap();
    assert_eq!(
        stream.lead(),
        None,
        "nothing before the follower's greeting"
    );
    assert_eq!(stream.leader.receive(&hello), Ok(Some(Id::new(PEER, 8))));
    assert!(!stream.view.is_up(ME));
    let hello = stream.lead().unwrap();
    assert_eq!(stream.take(&hello), Ok(Some(Id::new(ME, 7))));
    assert!(stream.view.is_up(ME));
    stream.pump();
}

#[test]
fn changes_follow_what_was_missing() {
    let (mut stream, net) = Stream::with_network(9);
    stream.publish(&net, 2);
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e2"]);
    stream.publish(&net, 3);
    stream.world.view.own.withdraw(net.vni, "e2");
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e3"]);
    let frames = stream.frames;
    stream.pump();
    assert_eq!(stream.frames, frames, "nothing to say");

    // Unsubscribed for a while.
    stream.view.set_interest([].into());
    stream.pump();
    assert_eq!(stream.leader.deadline(), None);
    stream.publish(&net, 4);
    stream.pump();
    assert_eq!(stream.frames, frames);
    stream.view.set_interest([net.vni].into());
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e3", "e4"]);
}

#[test]
fn a_restarted_owner_keeps_what_it_had_until_it_settles() {
    let (mut stream, net) = Stream::with_network(9);
    stream.world.view.own.settle();
    stream.publish(&net, 2);
    stream.publish(&net, 3);
    stream.pump();
    let state = stream.world.view.state().clone();
    stream.world.view = ClusterView::new(ME, state, 2, RETENTION, stream.world.now);
    stream.leader = Leader::new(PEER, Format::LATEST);
    stream.follower = Follower::new(ME, Format::LATEST);
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e2", "e3"]);
    stream.publish(&net, 3);
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e2", "e3"]);
    stream.world.view.own.settle();
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e3"]);
}

#[test]
fn much_comes_in_parts() {
    let mut world = World::new();
    let net = world.network_of("10.128.0.0/16");
    world.grant(ME, net.vni, 9000);
    world.hear();
    let mut stream = Stream::new(world);
    for offset in 2..8000 {
        stream.publish(&net, offset);
    }
    stream.pump();
    assert_eq!(stream.names(net.vni).len(), 7998);
    assert!(stream.frames > 3);
    // Changes of the maximum size.
    let frames = stream.frames;
    for offset in 2..250 {
        let mut endpoint = endpoint(&net, offset);
        endpoint.aliases = (0..64).map(|i| format!("{i:x>63}")).collect();
        stream.world.view.own.publish(endpoint);
    }
    stream.pump();
    assert!(stream.frames > frames + 3);
    let all = stream.view.endpoints(net.vni);
    assert_eq!(
        all.iter().filter(|(_, e)| e.aliases.len() == 64).count(),
        248
    );
    assert_eq!(stream.view.refused(), 0);
}

#[test]
fn parts_that_are_under_way_when_interest_changes_do_no_harm() {
    let mut world = World::new();
    let net = world.network_of("10.128.0.0/16");
    world.grant(ME, net.vni, 9000);
    world.hear();
    let mut stream = Stream::new(world);
    for offset in 2..8000 {
        stream.publish(&net, offset);
    }
    stream.ask();
    let (hello, first, second) = (stream.lead(), stream.lead(), stream.lead());
    stream.take(&hello.unwrap()).unwrap();
    stream.take(&first.unwrap()).unwrap();
    stream.view.set_interest([].into());
    stream.ask();
    stream.view.set_interest([net.vni].into());
    stream.ask();
    stream.take(&second.unwrap()).unwrap();
    stream.pump();
    assert_eq!(stream.names(net.vni).len(), 7998);
}

#[test]
fn interest_that_is_back_before_anybody_noticed_is_asked_for() {
    let (mut stream, net) = Stream::with_network(9);
    stream.publish(&net, 2);
    stream.pump();
    stream.view.set_interest([].into());
    stream.view.set_interest([net.vni].into());
    assert_eq!(stream.names(net.vni), [""; 0]);
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e2"]);
}

#[test]
fn who_is_back_is_asked_for_what_was_forgotten() {
    let (mut stream, net) = Stream::with_network(9);
    stream.publish(&net, 2);
    stream.pump();
    stream.view.down(ME, stream.world.now);
    stream.view.forget(ME);
    stream.pump();
    assert_eq!(stream.names(net.vni), [""; 0]);
    stream.view.up(ME);
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e2"]);
}

#[test]
fn a_digest_brings_back_what_was_forgotten() {
    let (mut stream, net) = Stream::with_network(9);
    stream.publish(&net, 2);
    stream.pump();
    stream.view.forget(ME);
    assert_eq!(stream.names(net.vni), [""; 0]);
    let frames = stream.frames;
    stream.pump();
    assert_eq!(stream.frames, frames);
    stream.world.now = stream.leader.deadline().unwrap();
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e2"]);
    let frames = stream.frames;
    stream.world.now = stream.leader.deadline().unwrap();
    stream.pump();
    assert_eq!(stream.frames, frames + 1, "a digest, and nothing differs");
}

#[test]
fn the_state_comes_from_managers_and_gaps_are_closed() {
    let (mut stream, _) = Stream::with_network(1);
    stream.pump();
    let before = stream.view.state().version();
    let (a, b) = (stream.world.network("a"), stream.world.network("b"));
    stream.world.hear();
    stream.pump();
    assert!(stream.view.state().network(b.vni).is_some());
    assert_eq!(stream.view.state(), stream.world.view.state());

    // Changes with a gap before them: the follower says which version it has.
    stream
        .world
        .agree(Command::NetworkRemove { name: "b".into() });
    stream.world.hear();
    let version = stream.world.view.state().version();
    let index = version.index - 1;
    let gap = StateUpdate::Changes {
        after: Version {
            index: 90,
            ..version
        },
        version: Version {
            index: 91,
            ..version
        },
        changes: vec![],
    };
    assert!(before.index < index);
    let part = encode(Format::LATEST, &SignedUpdate::from(gap)).unwrap();
    let frame = encode(
        Format::LATEST,
        &LeaderMessage::ClusterState { part, last: true },
    )
    .unwrap();
    stream.take(&frame).unwrap();
    stream.pump();
    assert!(stream.view.state().network(b.vni).is_none());
    assert!(stream.view.state().network(a.vni).is_some());

    // The leader is no longer a manager, so its word on the cluster state doesn't count.
    let (promote, demote) = (true, false);
    for (id, manager) in [(THIRD, promote), (ME, demote)] {
        stream.world.agree(Command::SetRole { id, manager });
    }
    stream.world.hear();
    let news = stream.world.managers.since(stream.view.state().version());
    stream.view.take_state(news, stream.world.now).unwrap();
    stream.world.network("c");
    let news = stream.world.managers.since(stream.view.state().version());
    let part = encode(Format::LATEST, &SignedUpdate::from(news)).unwrap();
    let frame = encode(
        Format::LATEST,
        &LeaderMessage::ClusterState { part, last: true },
    )
    .unwrap();
    stream.take(&frame).unwrap();
    assert!(stream.view.state().network_named("c").is_none());
    assert_eq!(stream.view.refused(), 1);
    stream.world.hear();
    let frames = stream.frames;
    stream.pump();
    assert_eq!(stream.frames, frames, "and it says none");
}

#[test]
fn who_does_not_lead_the_managers_only_checks_the_state() {
    let (mut stream, _) = Stream::with_network(1);
    stream.pump();
    stream.leads = false;
    // The follower hears of the first change from the leader, and of the second from nobody.
    for told in [true, false] {
        let before = stream.view.state_id();
        stream.world.network(&format!("told-{told}"));
        stream.world.hear();
        if told {
            let news = stream.world.managers.signed_update_for(before);
            stream.view.take_state(news, stream.world.now).unwrap();
        }
        let frames = stream.frames;
        stream.pump();
        assert_eq!(stream.frames, frames, "it leaves this to the leader");
        stream.world.now = stream.leader.deadline().unwrap();
        stream.pump();
        assert_eq!(stream.frames, frames + if told { 1 } else { 2 });
        assert_eq!(stream.view.state(), stream.world.view.state());
    }
}

#[test]
fn who_breaks_the_rules_is_given_up() {
    let protocol = |result: Result<Option<Id>, Fault>| matches!(result, Err(Fault::Protocol(_)));
    let tell = |frame: &LeaderMessage| encode(Format::LATEST, frame).unwrap();
    let ask = |frame: &FollowerMessage| encode(Format::LATEST, frame).unwrap();
    let fresh = || Stream::with_network(1).0;

    let mut stream = fresh();
    assert!(protocol(stream.take(&tell(&LeaderMessage::Digest(0)))));
    assert!(protocol(
        stream.take(&tell(&LeaderMessage::Hello(Id::new(THIRD, 1))))
    ));
    let hello = tell(&LeaderMessage::Hello(Id::new(ME, 1)));
    assert!(stream.take(&hello).is_ok());
    assert!(protocol(stream.take(&hello)));
    assert_eq!(stream.take(&[]), Err(Fault::Malformed));
    assert_eq!(stream.take(&[0xff; 64]), Err(Fault::Malformed));
    assert_eq!(stream.take(&vec![2; MAX_FRAME + 1]), Err(Fault::Malformed));
    let mut long = tell(&LeaderMessage::Digest(0));
    long.push(0);
    assert_eq!(stream.take(&long), Err(Fault::Malformed));

    let mut leader = Leader::new(PEER, Format::LATEST);
    let hello = |host: HostId, release: &str| FollowerMessage::Hello {
        swim: Id::new(host, 1),
        state: Version::default().into(),
        release: release.to_owned(),
    };
    assert!(protocol(
        leader.receive(&ask(&FollowerMessage::Subscribe(vec![])))
    ));
    assert!(protocol(leader.receive(&ask(&hello(ME, "1")))));
    for release in ["\x1b[2J", "0.2.0 or so", &"9".repeat(33)] {
        assert!(protocol(leader.receive(&ask(&hello(PEER, release)))));
    }
    assert!(leader.receive(&ask(&hello(PEER, "1.2"))).is_ok());
    assert_eq!(leader.release(), "1.2");
    assert!(protocol(leader.receive(&ask(&hello(PEER, "1")))));
    assert_eq!(leader.receive(b"noise"), Err(Fault::Malformed));
    let many = |from: u32| {
        let vnis = (from..from + 4096).filter_map(Vni::new);
        FollowerMessage::Subscribe(vnis.map(|vni| (vni, at(0, 0))).collect())
    };
    assert!(leader.receive(&ask(&many(1))).is_ok());
    assert!(protocol(leader.receive(&ask(&many(2)))));
}

#[test]
fn what_was_not_asked_for_is_passed_over() {
    let (mut stream, net) = Stream::with_network(9);
    stream.pump();
    let elsewhere = Vni::new(9999).unwrap();
    let up = LogEntry::Up(std::sync::Arc::new(endpoint(&net, 2)));
    for vni in [elsewhere, net.vni] {
        let changes = LeaderMessage::Changes {
            vni,
            incarnation: u64::MAX,
            first: u64::MAX,
            changes: vec![up.clone(), LogEntry::Settled],
        };
        stream
            .take(&encode(Format::LATEST, &changes).unwrap())
            .unwrap();
        let part = LeaderMessage::Snapshot {
            vni,
            at: at(u64::MAX, u64::MAX),
            first: false,
            settled: true,
            endpoints: vec![],
            groups: None,
            last: true,
        };
        stream
            .take(&encode(Format::LATEST, &part).unwrap())
            .unwrap();
    }
    stream.publish(&net, 3);
    stream.pump();
    assert_eq!(stream.names(net.vni), ["e3"]);
    assert_eq!(stream.view.endpoints(elsewhere), []);
}

/// Every kind of frame that a leader sends.
fn frames() -> Vec<Vec<u8>> {
    let (mut stream, net) = Stream::with_network(9);
    let mut frames = Vec::new();
    for round in 2..6 {
        stream.publish(&net, round);
        stream.world.network(&format!("n{round}"));
        stream.world.hear();
        stream.ask();
        while let Some(frame) = stream.lead() {
            stream.take(&frame).unwrap();
            frames.push(frame);
            stream.ask();
        }
        stream.world.now = stream.leader.deadline().unwrap();
    }
    frames
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_frame_is_survived(
        noise: Vec<u8>,
        which in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        bytes: [u8; 3],
        cut in any::<prop::sample::Index>(),
    ) {
        let (mut stream, net) = Stream::with_network(9);
        stream.publish(&net, 2);
        stream.pump();
        let frames = frames();
        let frame = which.get(&frames);
        let mut bent = frame.clone();
        let at = at.index(bent.len());
        for (place, byte) in bent[at..].iter_mut().zip(bytes) {
            *place = byte;
        }
        for frame in [&noise[..], &bent, &frame[..cut.index(frame.len())]] {
            let _ = stream.take(frame);
            let _ = stream.leader.receive(frame);
            stream.ask();
            while stream.lead().is_some() {}
        }
        for (_, endpoint) in stream.view.endpoints(net.vni) {
            prop_assert!(stream.view.state().check(ME, &endpoint).is_ok());
        }
    }
}

#[test]
fn only_the_reflector_is_believed_about_other_hosts() {
    let mut world = World::new();
    let net = world.network("net");
    let offset = world.grant(THIRD, net.vni, 1)[0].first;
    let (host, replace) = (crate::testing::host(HostId(4)), None);
    world.agree(Command::HostAdd { host, replace });
    world.hear();
    let mut stream = Stream::new(world);
    stream.pump();
    stream.view.up(THIRD);
    let news = vec![Reflected::Log {
        host: THIRD,
        vni: net.vni,
        at: at(1, 1),
        settled: true,
        endpoints: vec![endpoint(&net, offset).into()],
        groups: None,
    }];
    let message = LeaderMessage::Reflected {
        part: encode(Format::LATEST, &news).unwrap(),
        last: true,
        since: Only,
    };
    let hello = LeaderMessage::Hello(Id::new(HostId(4), 1));
    let frames = [hello, message].map(|message| encode(Format::LATEST, &message).unwrap());
    let mut of_worker = Follower::new(HostId(4), Format::LATEST);
    for frame in &frames {
        let taken = of_worker.receive(frame, &mut stream.view, stream.world.now);
        taken.unwrap();
    }
    assert_eq!((stream.names(net.vni).len(), stream.view.refused()), (0, 1));
    stream.take(&frames[1]).unwrap();
    assert_eq!(stream.names(net.vni), [format!("e{offset}")]);
}
