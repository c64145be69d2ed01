//! Checksum probes.

use overlay_api::ChecksumState;

use super::*;

const UNSOUND: Path = Path {
    checksums: Some(Says::Unsound),
    ..GOOD
};
const UNANSWERED: Path = Path {
    checksums: None,
    ..GOOD
};

impl World {
    /// When checksum probes were sent.
    fn checksums_sent(&self) -> Vec<Duration> {
        let checksums = self.sent.iter().filter(|(_, probe)| probe.checksum);
        checksums.map(|(at, _)| *at).collect()
    }
}

#[test]
fn they_go_at_first_contact_and_then_every_half_minute() {
    let mut world = World::with(GOOD, 1500);
    assert_eq!(world.report().checksums, ChecksumState::Unknown);
    let time = world.until(ms(1_000), |report| report.checksums == ChecksumState::Ok);
    assert!(time <= ms(20), "{time:?}");
    world.run(ms(300_000));
    let sent = world.checksums_sent();
    assert!((10..=12).contains(&sent.len()), "{sent:?}");
    let gaps = sent.windows(2).map(|pair| pair[1] - pair[0]);
    for gap in gaps {
        assert!((ms(27_000)..=ms(33_100)).contains(&gap), "{gap:?}");
    }
    assert_eq!(world.report().lost, 0);
    assert!(world.core.with_broken_checksums().is_empty());
    // They have no padding: headers and message are all there is.
    let checksums = world.sent.iter().filter(|(_, probe)| probe.checksum);
    assert!(
        checksums
            .clone()
            .all(|(_, probe)| probe.size == 20 + 8 + 24)
    );
}

#[test]
fn three_unsound_ones_in_a_row_are_a_broken_path() {
    let mut world = World::with(UNSOUND, 1500);
    world.core.take_changed();
    let time = world.until(ms(2_000), |report| {
        report.checksums == ChecksumState::Broken
    });
    assert!((ms(200)..=ms(230)).contains(&time), "{time:?}");
    assert_eq!(world.checksums_sent().len(), 3);
    assert_eq!(world.core.with_broken_checksums(), [A]);
    assert!(world.core.take_changed().contains(&A));
    // The first sound answer shows that the path works again.
    world.run(ms(60_000));
    assert_eq!(world.report().checksums, ChecksumState::Broken);
    world.path = GOOD;
    world.core.take_changed();
    let time = world.until(ms(10_000), |report| report.checksums == ChecksumState::Ok);
    assert!(time < ms(6_000), "{time:?}");
    assert_eq!(world.core.take_changed(), [A]);
    assert!(world.core.with_broken_checksums().is_empty());
}

#[test]
fn one_or_two_unsound_ones_are_an_accident() {
    let mut world = World::with(GOOD, 1500);
    world.run(ms(10_000));
    for bad in [1, 2] {
        let before = world.checksums_sent().len();
        world.path = UNSOUND;
        while world.checksums_sent().len() < before + bad {
            world.run(ms(10));
        }
        // Wait for the answer to the last one.
        world.run(ms(2));
        world.path = GOOD;
        world.run(ms(5_000));
        assert_eq!(world.checksums_sent().len(), before + bad + 1, "{bad}");
        assert_eq!(world.report().checksums, ChecksumState::Ok, "{bad}");
    }
}

#[test]
fn a_new_route_is_probed_at_once() {
    let mut world = World::with(GOOD, 1500);
    world.run(ms(5_000));
    let before = world.checksums_sent().len();
    world.core.watch(A, 1500, world.now);
    world.run(ms(10));
    assert_eq!(world.checksums_sent().len(), before + 1);
    // A VTEP that was silent is also asked at once.
    world.path.up = false;
    world.until(ms(10_000), |report| report.path == DataPath::Silent);
    let before = world.checksums_sent().len();
    world.run(ms(100_000));
    assert_eq!(world.checksums_sent().len(), before);
    assert_eq!(world.report().checksums, ChecksumState::Ok, "as it was");
    world.path = UNSOUND;
    world.until(ms(3_000), |report| {
        report.checksums == ChecksumState::Broken
    });
}

#[test]
fn a_silent_vtep_is_not_broken() {
    let mut world = World::with(UNSOUND, 1500);
    world.until(ms(2_000), |report| {
        report.checksums == ChecksumState::Broken
    });
    world.path.up = false;
    world.until(ms(10_000), |report| report.path == DataPath::Silent);
    assert!(world.core.with_broken_checksums().is_empty());
    world.path.up = true;
    world.until(ms(3_000), |report| report.path == DataPath::Answers);
    assert_eq!(world.core.with_broken_checksums(), [A]);
    world.core.forget(A);
    assert!(world.core.with_broken_checksums().is_empty());
}

#[test]
fn unanswered_probes_are_repeated_a_few_times_and_are_no_fault() {
    let mut world = World::with(UNANSWERED, 1500);
    world.run(ms(100_000));
    let report = world.report();
    assert_eq!(report.checksums, ChecksumState::Unknown);
    // Unanswered checksum probes don't count as loss.
    assert_eq!((report.path, report.lost), (DataPath::Answers, 0));
    let sent = world.checksums_sent().len();
    assert!((9..=12).contains(&sent), "{sent}");
    world.path = GOOD;
    world.until(ms(35_000), |report| report.checksums == ChecksumState::Ok);
}

#[test]
fn loss_changes_nothing() {
    let mut world = World::with(UNSOUND, 1500);
    world.path.loss_percent = 30;
    world.until(ms(20_000), |report| {
        report.checksums == ChecksumState::Broken
    });
    world.path.checksums = Some(Says::Sound);
    world.until(ms(40_000), |report| report.checksums == ChecksumState::Ok);
    for _ in 0..600 {
        world.run(ms(1_000));
        assert_eq!(world.report().checksums, ChecksumState::Ok);
    }
}

#[test]
fn an_answer_of_the_other_kind_is_none() {
    let mut world = World::with(GOOD, 1500);
    world.run(ms(10_000));
    world.path.up = false;
    world.run(ms(100));
    world.core.watch(A, 1500, world.now);
    world.run(ms(10));
    let checksums = world.sent.iter().rev().find(|(_, probe)| probe.checksum);
    let (_, probe) = *checksums.unwrap();
    let before = world.core.counters();
    let nonce = probe.nonce;
    let says = Says::Here;
    world
        .core
        .answer(A, Answer { nonce, says }, probe.size, world.now);
    assert_eq!(world.core.counters().unknown, before.unknown + 1);
    let says = Says::Unsound;
    world
        .core
        .answer(A, Answer { nonce, says }, probe.size, world.now);
    assert_eq!(world.core.counters().answers, before.answers + 1);
    assert_eq!(
        world.report().checksums,
        ChecksumState::Ok,
        "one is not enough"
    );
}

#[test]
fn hundreds_of_vteps_are_all_asked_beside_the_regular_probes() {
    let mut world = World::new(UNSOUND);
    let vteps: Vec<IpAddr> = (0..200_u32)
        .map(|n| IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + n)))
        .collect();
    for vtep in &vteps {
        world.core.watch(*vtep, 1500, world.now);
    }
    world.run(ms(60_000));
    assert_eq!(world.core.with_broken_checksums().len(), 200);
    world.sent.clear();
    world.run(ms(60_000));
    // The probes that show which VTEPs answer keep the larger share.
    let (checksums, all) = (world.checksums_sent().len(), world.sent.len());
    assert!(checksums * 3 < all, "{checksums} of {all}");
}

#[test]
fn nobody_asks_where_nobody_leaves_checksums() {
    let mut world = World {
        core: ProbeSchedule::new(false),
        ..World::new(UNSOUND)
    };
    world.core.watch(A, 1500, world.now);
    world.run(ms(60_000));
    assert!(world.checksums_sent().is_empty());
    assert_eq!(world.report().checksums, ChecksumState::Unknown);
}
