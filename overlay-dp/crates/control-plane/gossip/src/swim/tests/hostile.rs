//! A worker that lies about another host, over its own authenticated connections.

use super::*;

const VICTIM: u64 = 1;
const LIAR: usize = 3;

/// What host 3 says: `message`, and updates about hosts.
fn lie(world: &World, to: usize, message: Message, updates: &[Member]) -> Bytes {
    let header = Header {
        src: world.hosts[LIAR].me(),
        src_incarnation: 0,
        dst: world.hosts[to].me(),
        message,
    };
    // Unlike `Packet::encode`, this adds updates to any message.
    let mut packet = postcard::to_vec(&header).unwrap();
    packet.extend((updates.len() as u16).to_be_bytes());
    for member in updates {
        packet.extend(postcard::to_vec(member).unwrap());
    }
    packet.into()
}

/// Four hosts that know each other.
fn cluster() -> World {
    let mut world = World::new(4);
    world.connect_all();
    world.run(Duration::from_secs(1));
    world.seen.clear();
    world
}

impl World {
    fn tell_all(&mut self, message: Message, updates: &[Member]) {
        for to in 0..LIAR {
            let packet = lie(self, to, message, updates);
            let (from, to) = (HostId(LIAR as u64), HostId(to as u64));
            self.wire.push_back((from, to, packet));
        }
        self.settle();
    }
}

fn downs(world: &World) -> Vec<(u64, HostId)> {
    let down = |(at, output): &(u64, Output)| match output {
        Output::Down(host) => Some((*at, *host)),
        _ => None,
    };
    world.seen.iter().filter_map(down).collect()
}

#[test]
fn nobody_can_have_another_host_declared_down_or_kept_alive() {
    for life in [1, 2, u64::MAX] {
        for (incarnation, state) in [
            (0, Liveness::Down),
            (0, Liveness::Suspect),
            (u16::MAX, Liveness::Suspect),
            (u16::MAX, Liveness::Alive),
        ] {
            let id = Id { host: VICTIM, life };
            let updates = [Member::alive(id, incarnation).with(state)];
            let mut world = cluster();
            for _ in 0..50 {
                world.tell_all(Message::Gossip, &updates);
                world.run(Duration::from_millis(30));
            }
            assert_eq!(downs(&world), [], "{updates:?}");
            for at in [0, 2] {
                assert_eq!(
                    world.state(VICTIM, at),
                    Some(Liveness::Alive),
                    "{updates:?}"
                );
            }
            world.cut.insert(VICTIM);
            for _ in 0..50 {
                world.tell_all(Message::Gossip, &updates);
                world.run(Duration::from_millis(30));
            }
            for at in [0, 2] {
                assert_eq!(world.state(VICTIM, at), Some(Liveness::Down), "{updates:?}");
            }
        }
    }
}

#[test]
fn no_message_sets_timers_without_end() {
    let mut world = cluster();
    for round in 0..3000 {
        let states = [Liveness::Alive, Liveness::Suspect, Liveness::Down];
        let updates = (0..4).flat_map(|host| {
            let id = Id { host, life: round };
            states.map(|state| Member::alive(id, round as u16).with(state))
        });
        let updates: Vec<_> = updates.collect();
        world.tell_all(Message::Gossip, &updates);
        world.tell_all(Message::TurnUndead, &updates);
        world.run(Duration::from_millis(1));
    }
    for host in &world.hosts[..LIAR] {
        let timers = host.timers.iter().count();
        assert!(timers < 40, "{timers}");
        assert!(host.me().life <= 5, "{:?}", host.me());
    }
    assert!(!downs(&world).iter().any(|(_, host)| host.0 < LIAR as u64));
}
