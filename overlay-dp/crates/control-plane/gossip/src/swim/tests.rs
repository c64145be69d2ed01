//! A cluster in virtual time: hosts, a clock, and links that can be cut.

use std::time::Duration;

use rand::SeedableRng;

use super::config::{MAX_PACKET, NOTICE_INTERVAL, RECONNECT_INTERVAL};
use super::packet::Header;
use super::*;

mod compatibility;
mod hostile;
mod packets;

struct World {
    now: Instant,
    hosts: Vec<Swim>,
    /// Hosts that are cut off from all others.
    cut: BTreeSet<u64>,
    /// The host that neither receives packets nor runs its timers.
    asleep: Option<usize>,
    wire: VecDeque<(HostId, HostId, Bytes)>,
    seen: Vec<(u64, Output)>,
}

fn all(count: u64) -> BTreeSet<HostId> {
    (0..count).map(HostId).collect()
}

impl World {
    fn new(count: u64) -> World {
        let host = |n| Swim::new(Id { host: n, life: 1 }, StdRng::seed_from_u64(n));
        World {
            now: Instant::now(),
            hosts: (0..count).map(host).collect(),
            cut: BTreeSet::new(),
            asleep: None,
            wire: VecDeque::new(),
            seen: Vec::new(),
        }
    }

    fn connect(&mut self, a: usize, b: usize) {
        let (a_id, b_id) = (self.hosts[a].me(), self.hosts[b].me());
        self.hosts[a].connected(b_id, self.now);
        self.hosts[b].connected(a_id, self.now);
        self.settle();
    }

    /// Lets each two hosts greet each other, as all hosts of a cluster do.
    fn connect_all(&mut self) {
        for a in 0..self.hosts.len() {
            (0..a).for_each(|b| self.connect(a, b));
        }
    }

    /// Delivers all packets, and the replies to them.
    fn settle(&mut self) {
        let count = self.hosts.len() as u64;
        loop {
            for (n, host) in self.hosts.iter_mut().enumerate() {
                while let Some(output) = host.poll() {
                    match output {
                        Output::Send(to, packet) => {
                            assert!(packet.len() <= MAX_PACKET);
                            self.wire.push_back((HostId(n as u64), to, packet));
                        }
                        Output::Silent { host: silent, .. } => host.warn(silent, &all(count)),
                        output => self.seen.push((n as u64, output)),
                    }
                }
            }
            let Some((from, to, packet)) = self.wire.pop_front() else {
                return;
            };
            let hears = self.asleep != Some(to.0 as usize);
            if hears && !self.cut.contains(&from.0) && !self.cut.contains(&to.0) {
                let known = |id: HostId| id.0 < count;
                let _ = self.hosts[to.0 as usize].receive(from, &packet, known, self.now);
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        let count = self.hosts.len() as u64;
        while let Some(next) = self
            .hosts
            .iter()
            .enumerate()
            .filter(|(n, _)| self.asleep != Some(*n))
            .filter_map(|(_, host)| host.deadline())
            .min()
            .filter(|next| *next <= end)
        {
            self.now = next.max(self.now);
            for (n, host) in self.hosts.iter_mut().enumerate() {
                if self.asleep != Some(n) {
                    host.tick(self.now, |_| Duration::ZERO, |_| all(count));
                }
            }
            self.settle();
        }
        self.now = end;
    }

    fn state(&self, of: u64, at: usize) -> Option<Liveness> {
        self.hosts[at]
            .states()
            .find(|(id, _)| id.0 == of)
            .map(|(_, state)| state)
    }
}

#[test]
fn a_dead_host_is_noticed_in_seconds_and_noticed_again_when_it_is_back() {
    let mut world = World::new(4);
    world.connect_all();
    world.run(Duration::from_secs(5));
    for at in 0..4 {
        let others: Vec<u64> = (0..4).filter(|of| *of != at).collect();
        for of in others {
            assert_eq!(
                world.state(of, at as usize),
                Some(Liveness::Alive),
                "{of} at {at}"
            );
        }
    }
    world.seen.clear();
    world.cut.insert(3);
    world.run(Duration::from_secs(9));
    for at in 0..3 {
        assert_eq!(world.state(3, at), Some(Liveness::Down), "at {at}");
    }
    let down = |n: u64, output: &Output| n < 3 && matches!(output, Output::Down(id) if id.0 == 3);
    assert_eq!(
        world
            .seen
            .iter()
            .filter(|(n, output)| down(*n, output))
            .count(),
        3
    );

    // Back with the same process: it takes up a new life when it hears that it was considered down.
    world.seen.clear();
    world.cut.clear();
    world.connect(0, 3);
    world.run(Duration::from_secs(5));
    for at in 0..3 {
        assert_eq!(world.state(3, at), Some(Liveness::Alive), "at {at}");
    }
    let life = world.hosts[3].me().life;
    assert!((2..6).contains(&life), "{life}");
}

#[test]
fn a_forgotten_host_is_not_missed_and_can_come_back() {
    let mut world = World::new(2);
    world.connect(0, 1);
    world.seen.clear();
    for (n, host) in world.hosts[..2].iter_mut().enumerate() {
        host.forget(HostId(1 - n as u64));
        host.forget(HostId(77));
        assert_eq!(host.states().count(), 0);
    }
    world.run(Duration::from_secs(5));
    assert!(world.seen.is_empty(), "{:?}", world.seen);
    world.connect(0, 1);
    assert_eq!(world.state(1, 0), Some(Liveness::Alive));
    assert_eq!(world.hosts[1].me().life, 1, "nobody took it for dead");
}

#[test]
fn who_is_suspected_hears_it_from_whom_suspects_it_and_answers_at_once() {
    let mut world = World::new(2);
    world.connect(0, 1);
    world.run(Duration::from_secs(1));
    // Host 1 is cut off until it is suspected.
    world.cut.insert(1);
    while world.state(1, 0) != Some(Liveness::Suspect) {
        world.run(Duration::from_millis(5));
    }
    world.cut.clear();
    world.run(NOTICE_INTERVAL);
    assert_eq!(world.state(1, 0), Some(Liveness::Alive));
    assert_eq!(world.hosts[0].accusations(), 1);
    assert_eq!(world.hosts[1].me().life, 1, "it was never down");
    world.run(Duration::from_secs(5));
    let down = |(_, output): &(u64, Output)| matches!(output, Output::Down(_));
    assert!(!world.seen.iter().any(down));
}

#[test]
fn two_hosts_find_each_other_again() {
    let mut world = World::new(2);
    world.connect(0, 1);
    world.cut.insert(1);
    world.run(Duration::from_secs(3));
    let both = |world: &World| [world.state(1, 0), world.state(0, 1)];
    assert_eq!(both(&world), [Some(Liveness::Down); 2]);
    world.cut.clear();
    world.run(2 * RECONNECT_INTERVAL);
    assert_eq!(both(&world), [Some(Liveness::Alive); 2]);
}

#[test]
fn who_was_asleep_takes_nobody_for_dead() {
    let mut world = World::new(3);
    world.connect(0, 1);
    world.connect(0, 2);
    world.run(Duration::from_secs(2));
    world.seen.clear();
    // Host 0 is stopped and misses what is sent to it. When it goes on, its overdue timers come
    // first.
    world.asleep = Some(0);
    world.run(Duration::from_secs(1));
    world.asleep = None;
    let now = world.now;
    world.hosts[0].tick(now, |_| Duration::ZERO, |_| all(3));
    world.settle();
    world.run(Duration::from_secs(3));
    let down = |(n, output): &(u64, Output)| *n == 0 && matches!(output, Output::Down(_));
    assert!(!world.seen.iter().any(down), "{:?}", world.seen);
    assert_eq!(world.state(0, 1), Some(Liveness::Alive));
}
