//! Two hosts find out whether their ESP packets arrive, in virtual time.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use overlay_common::wire::ip16;
use overlay_core::model::HostId;
use overlay_esp::frame::{self, Ports};
use overlay_esp::keys::{Keys, Reachability, Timing};
use overlay_esp::secret::Secret;

const PORTS: Ports = Ports {
    data: 4789,
    esp: 4500,
};
const STEP: Duration = Duration::from_millis(100);
const IDS: [HostId; 2] = [HostId(1), HostId(2)];
const WORKS: Reachability = Reachability {
    outbound: Some(true),
    inbound_lost: false,
};

/// Two hosts, and the network between them. Arrays are indexed by the sender.
struct Pair {
    keys: [Keys; 2],
    vteps: [IpAddr; 2],
    now: Duration,
    drawn: u32,
    blocked: [bool; 2],
    /// How long a dummy packet takes longer than a request.
    delay: Duration,
    in_flight: Vec<(Duration, usize, Vec<u8>)>,
    /// Host 1's agent doesn't run.
    is_stopped: bool,
    requests: u32,
    dummies: u32,
}

impl Pair {
    fn new() -> Pair {
        Pair::at(["192.0.2.1", "192.0.2.2"].map(|it| it.parse().unwrap()))
    }

    fn at(vteps: [IpAddr; 2]) -> Pair {
        Pair {
            keys: [0, 1].map(|n| started(IDS[1 - n], vteps[1 - n])),
            vteps,
            now: Duration::ZERO,
            drawn: 1000,
            blocked: [false; 2],
            delay: Duration::ZERO,
            in_flight: Vec::new(),
            is_stopped: false,
            requests: 0,
            dummies: 0,
        }
    }

    fn seen(&self) -> [Reachability; 2] {
        [0, 1].map(|n| self.keys[n].reachability(IDS[1 - n]))
    }

    fn run(&mut self, seconds: u64, mut each_step: impl FnMut(&mut Pair)) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.deliver();
            self.talk(0);
            if !self.is_stopped {
                self.talk(1);
            }
            each_step(self);
            self.now += STEP;
        }
    }

    fn run_without_alarm(&mut self, seconds: u64) {
        self.run(seconds, |pair| pair.assert_no_alarm());
    }

    fn assert_no_alarm(&self) {
        for seen in self.seen() {
            let is_alarm = seen.outbound_lost() || seen.inbound_lost;
            assert!(!is_alarm, "{seen:?} at {:?}", self.now);
        }
    }

    fn talk(&mut self, n: usize) {
        let mut drawn = self.drawn;
        self.drawn += 2;
        let mut draw = || {
            drawn += 1;
            Secret::new(drawn, [0; 32], [0; 4])
        };
        let Some((to, request)) = self.keys[n].poll(self.now, &mut draw) else {
            return;
        };
        self.requests += 1;
        if let Some(vtep) = self.keys[n].probe(to, self.now) {
            self.dummies += 1;
            let dummy = frame::dummy(&self.keys[n].sas().outbound[&vtep]).unwrap();
            let ends = (self.vteps[n], Ipv6Addr::from(vtep).to_canonical());
            let frame = frame::dummy_frame(&dummy, PORTS, ends).unwrap();
            if !self.blocked[n] {
                self.in_flight.push((self.now + self.delay, n, frame));
            }
            self.deliver();
        }
        if self.is_stopped {
            return self.keys[n].failed(to, self.now);
        }
        let response = self.keys[1 - n].asked(IDS[n], &request, self.now, &mut draw);
        self.keys[n].answered(to, &response.unwrap(), self.now);
    }

    fn deliver(&mut self) {
        let all = std::mem::take(&mut self.in_flight).into_iter();
        let (due, later): (Vec<_>, _) = all.partition(|(at, ..)| *at <= self.now);
        self.in_flight = later;
        for (_, from, frame) in due {
            // The key may be gone by now.
            let _ = frame::open(&self.keys[1 - from].sas(), PORTS, &frame, &mut [0; 200]);
        }
    }
}

fn started(peer: HostId, vtep: IpAddr) -> Keys {
    let mut keys = Keys::new(Timing::new(Duration::from_secs(3600)));
    keys.set_peer(peer, ip16(vtep));
    keys.set_active(true);
    keys
}

/// What both hosts must know once these directions are blocked.
fn expected(blocked: [bool; 2]) -> [Reachability; 2] {
    [0, 1].map(|n| Reachability {
        outbound: Some(!blocked[n]),
        inbound_lost: blocked[1 - n],
    })
}

#[test]
fn both_hosts_learn_which_direction_is_blocked_and_when_it_opens() {
    for blocked in [[true, false], [false, true], [true, true]] {
        for phase in 3..20 {
            let mut pair = Pair::new();
            pair.delay = STEP * (phase as u32 % 2);
            pair.run_without_alarm(phase);
            assert_eq!(pair.seen(), [WORKS; 2]);
            pair.blocked = blocked;
            pair.run(21, |_| {});
            // New keys don't clear the alarm.
            pair.keys[0].rotate();
            pair.run(phase, |pair| assert_eq!(pair.seen(), expected(blocked)));
            pair.blocked = [false; 2];
            pair.run(6, |_| {});
            assert_eq!(pair.seen(), [WORKS; 2]);
        }
    }
}

#[test]
fn a_port_that_was_never_open_shows_soon_after_the_first_container() {
    let mut pair = Pair::at(["2001:db8::1", "2001:db8::2"].map(|it| it.parse().unwrap()));
    pair.blocked = [true, false];
    pair.keys[1].set_active(false);
    pair.run_without_alarm(61);
    pair.keys[1].set_active(true);
    pair.run(8, |_| {});
    assert_eq!(pair.seen(), expected([true, false]));
    // Without a container, nothing is lost.
    pair.keys[1].set_active(false);
    pair.run(3, |_| {});
    pair.run_without_alarm(60);
}

#[test]
fn an_open_port_costs_no_further_requests() {
    let mut pair = Pair::new();
    pair.run_without_alarm(5);
    (pair.requests, pair.dummies) = (0, 0);
    pair.run_without_alarm(150);
    assert_eq!((pair.requests, pair.dummies), (20, 20));
}

#[test]
fn a_host_behind_nat_is_not_probed() {
    let mut pair = Pair::at(IDS.map(|id| id.path_addr()));
    pair.run_without_alarm(100);
    assert_eq!((pair.dummies, pair.seen()), (0, Default::default()));
}

#[test]
fn a_stopped_or_restarted_agent_is_no_alarm() {
    for seconds in [0, 60] {
        let mut pair = Pair::new();
        pair.run_without_alarm(10);
        (pair.is_stopped, pair.blocked) = (true, [true; 2]);
        pair.run_without_alarm(seconds);
        pair.keys[1] = started(IDS[0], pair.vteps[0]);
        (pair.is_stopped, pair.blocked) = (false, [false; 2]);
        pair.run_without_alarm(60);
        assert_eq!(pair.seen().map(|it| it.outbound), [Some(true); 2]);
    }
}

#[test]
fn slow_workers_and_rotations_are_no_alarm() {
    for period in [1, 3, 10, 45, 1000] {
        let mut pair = Pair::new();
        pair.delay = Duration::from_secs(3);
        let mut steps = 0;
        pair.run(60, |pair| {
            steps += 1;
            if steps % period == 0 {
                pair.keys[steps / period % 2].rotate();
            }
            pair.assert_no_alarm();
        });
    }
}

#[test]
fn lost_probes_are_no_alarm_while_other_packets_arrive() {
    let mut pair = Pair::new();
    pair.run_without_alarm(3);
    pair.blocked = [true, false];
    pair.run(60, |pair| {
        let (sender, mut text) = (pair.keys[0].sas(), [0; 4]);
        let sa = &sender.outbound[&ip16(pair.vteps[1])];
        let sealed = sa.seal(1, &mut text).unwrap();
        let receiver = &pair.keys[1].sas().inbound[&sa.spi()];
        let opened = receiver.open(&sealed.header, sealed.iv, (&text, &sealed.icv), &mut [0; 4]);
        assert_eq!(opened, Ok(()));
        pair.assert_no_alarm();
    });
}

#[test]
fn a_dummy_frame_has_complete_outer_headers() {
    let hex = |src: &str, dst: &str| {
        let ends = (src.parse().unwrap(), dst.parse().unwrap());
        let ports = frame::Ports { data: 1, esp: 2 };
        let frame = frame::dummy_frame(&[0xab, 0xcd], ports, ends)?;
        Some(String::from_iter(
            frame.iter().map(|it| format!("{it:02x}")),
        ))
    };
    let (marker, udp) = ("064f56500400060000000000", "c0000002000a0000abcd");
    let v4 = format!("{marker}08004500001e00004000401126cd0a0000010a000002{udp}");
    assert_eq!(hex("10.0.0.1", "10.0.0.2"), Some(v4));
    let v6 = format!("{marker}86dd60000000000a1140{:032x}{:032x}{udp}", 1, 2);
    assert_eq!(hex("::1", "::2"), Some(v6));
    assert_eq!(hex("::1", "10.0.0.2"), None);
}
