//! Single packets: full, forged and damaged ones.

use proptest::prelude::*;

use super::*;

/// What host 1 gossips to host 0 after meeting three hosts, and host 0 to receive it.
fn a_packet() -> (Swim, Bytes) {
    let mut sender = Swim::new(Id { host: 1, life: 1 }, StdRng::seed_from_u64(1));
    let now = Instant::now();
    for host in [2, 3, 0] {
        sender.apply_and_spread(Member::alive(Id { host, life: 1 }, 0), now);
    }
    sender.gossip();
    let mut packets = std::iter::from_fn(|| sender.poll()).filter_map(|output| match output {
        Output::Send(HostId(0), packet) => Some(packet),
        _ => None,
    });
    let packet = packets.next().unwrap();
    let receiver = Swim::new(Id { host: 0, life: 1 }, StdRng::seed_from_u64(0));
    (receiver, packet)
}

#[test]
fn gossip_makes_no_members_and_nobody_speaks_for_another() {
    let (mut receiver, packet) = a_packet();
    let now = Instant::now();
    let in_anothers_name = receiver.receive(HostId(2), &packet, |_| true, now);
    assert_eq!(in_anothers_name, Err(Rejected));
    assert_eq!(receiver.receive(HostId(1), &packet, |_| true, now), Ok(()));
    let known: Vec<u64> = receiver.states().map(|(id, _)| id.0).collect();
    assert_eq!(known, [1]);
}

#[test]
fn a_backlog_larger_than_a_packet_is_sent_in_full_and_ends() {
    const HOSTS: u64 = 200;
    let id = |n| Id::new(HostId(u64::MAX - n), u64::MAX);
    let mut members = Members::default();
    for n in 0..HOSTS {
        members.enqueue(Member::alive(id(n), 0));
        members.enqueue(Member::alive(id(n), 1));
    }
    let header = Header {
        src: id(HOSTS),
        src_incarnation: 0,
        dst: id(HOSTS + 1),
        message: Message::Gossip,
    };
    let mut sent: BTreeMap<Id, u32> = BTreeMap::new();
    for round in 1..=30 {
        let packet = members.piggyback(&header);
        assert!(packet.len() <= MAX_PACKET);
        for update in Packet::decode(&packet).unwrap().updates {
            assert_eq!(update.incarnation, 1, "the replaced update");
            *sent.entry(update.id).or_default() += 1;
        }
        assert!(round < 5 || sent.len() == HOSTS as usize, "{}", sent.len());
    }
    assert!(!members.has_backlog());
    assert!(
        sent.values()
            .all(|times| *times == config::transmissions(0))
    );
}

#[test]
fn a_packet_with_bytes_left_over_or_for_a_stranger_is_rejected() {
    let (mut receiver, packet) = a_packet();
    let header = Packet::decode(&packet).unwrap().header;
    let encode = |message| {
        Packet::encode(&Header { message, ..header }, None)
            .0
            .to_vec()
    };
    for packet in [
        [&packet[..], &[0]].concat(),
        [encode(Message::Announce), vec![0, 0]].concat(),
        encode(Message::PingReq(Id::new(HostId(9), 1), 0)),
        encode(Message::PingReq(header.dst, 0)),
    ] {
        let taken = receiver.receive(HostId(1), &packet, |host| host.0 < 4, Instant::now());
        assert_eq!(taken, Err(Rejected), "{packet:?}");
        assert!(receiver.poll().is_none());
    }
}

proptest! {
    #[test]
    fn any_packet_is_survived(
        noise: Vec<u8>,
        at in any::<prop::sample::Index>(),
        byte: u8,
        cut in any::<prop::sample::Index>(),
    ) {
        let (mut receiver, packet) = a_packet();
        let now = Instant::now();
        let _ = receiver.receive(HostId(1), &noise, |_| true, now);
        let mut bent = packet.to_vec();
        let at = at.index(bent.len());
        bent[at] = byte;
        let _ = receiver.receive(HostId(1), &bent, |_| true, now);
        let _ = receiver.receive(HostId(1), &packet[..cut.index(packet.len())], |_| true, now);
        let later = now + Duration::from_secs(10);
        receiver.tick(later, |_| Duration::ZERO, |_| all(4));
    }
}
