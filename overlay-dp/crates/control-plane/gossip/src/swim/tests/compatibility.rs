//! What hosts of two releases must agree on: the bytes of packets, and which update prevails.

use super::*;

#[test]
fn each_message_keeps_its_encoding() {
    let [src, dst, third] = [1, 3, 5].map(|host| Id {
        host,
        life: host + 1,
    });
    let updates = [Liveness::Alive, Liveness::Suspect, Liveness::Down]
        .map(|state| Member::alive(third, 300).with(state));
    let encoded_updates = [0, 3, 5, 6, 172, 2, 0, 5, 6, 172, 2, 1, 5, 6, 172, 2, 2];
    let messages: [(Message, &[u8]); 10] = [
        (Message::Ping(200), &[0, 200]),
        (Message::Ack(200), &[1, 200]),
        (Message::PingReq(third, 200), &[2, 5, 6, 200]),
        (Message::IndirectPing(third, 200), &[3, 5, 6, 200]),
        (Message::IndirectAck(third, 200), &[4, 5, 6, 200]),
        (Message::ForwardedAck(third, 200), &[5, 5, 6, 200]),
        (Message::Announce, &[6]),
        (Message::Feed, &[7]),
        (Message::Gossip, &[8]),
        (Message::TurnUndead, &[10]),
    ];
    for (message, encoded_message) in messages {
        let mut bytes = [&[1, 2, 172, 2, 3, 4], encoded_message].concat();
        let mut carried = Vec::new();
        if !matches!(message, Message::Announce | Message::TurnUndead) {
            bytes.extend(encoded_updates);
            carried.extend(updates);
        }
        let header = Header {
            src,
            src_incarnation: 300,
            dst,
            message,
        };
        assert_eq!(Packet::encode(&header, updates).0, bytes, "{message:?}");
        let decoded = Packet::decode(&bytes).unwrap();
        assert_eq!((decoded.header, decoded.updates), (header, carried));
    }
}

#[test]
fn a_later_life_prevails_then_down_then_a_later_incarnation_then_a_suspicion() {
    let in_one_life = [
        (0, Liveness::Alive),
        (0, Liveness::Suspect),
        (300, Liveness::Alive),
        (300, Liveness::Suspect),
        (0, Liveness::Down),
    ];
    let ascending = [1, u64::MAX].into_iter().flat_map(|life| {
        let id = Id { host: 7, life };
        in_one_life.map(|(incarnation, state)| Member::alive(id, incarnation).with(state))
    });
    let ascending: Vec<(usize, Member)> = ascending.enumerate().collect();
    for (first_rank, first) in &ascending {
        for (second_rank, second) in &ascending {
            let mut members = Members::default();
            assert!(members.apply(*first));
            let prevails = second_rank > first_rank;
            assert_eq!(members.apply(*second), prevails, "{first:?}, {second:?}");
        }
    }
}
