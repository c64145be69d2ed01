//! For the fuzzer: a relay that gets any bytes, from a stranger and from a member.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use is::stun::{StunMessage, TransId};
use is::{DefaultSha1HmacProvider, Sha1HmacProvider};
use overlay_core::model::HostId;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::message::{Candidates, Message, Offer, Ping};
use crate::punch::credentials;
use crate::session::{Keying, Session};
use crate::{Command, Link, Paths, Remote, Way};

const MEMBER: HostId = HostId(1);

fn addr(host: u8) -> SocketAddr {
    (Ipv4Addr::new(198, 51, 100, host), 4501).into()
}

fn offer() -> Message {
    let candidates = Candidates {
        local: addr(1),
        public: vec![addr(3)],
    };
    Message::Ping(Ping {
        nonce: 1,
        is_active: true,
        is_wanted: true,
        offer: Some(Offer {
            round: 1,
            candidates,
        }),
    })
}

/// Takes the bytes as a datagram, and as a member's message during connectivity checks.
///
/// # Panics
/// If a datagram without authentication gets an answer.
pub fn input(bytes: &[u8]) {
    let mut now = Instant::now();
    let mut paths = Paths::new(HostId(2), addr(2), StdRng::seed_from_u64(0), now);
    paths.set_relay(true);
    let keying = Keying {
        key: [1; 32],
        instance: 1,
        is_confirmed: true,
    };
    let _ = paths.keyed(MEMBER, &keying, None, now);
    let link = Link::from(Remote::Udp(addr(1)));
    let from = (MEMBER, Way::Direct(link.remote));
    let _ = paths.classify(link, bytes);
    assert!(paths.receive(from, link, bytes, now).is_err());
    let mut commands = std::iter::from_fn(|| paths.poll_command());
    assert!(!commands.any(|command| matches!(command, Command::Send(..))));

    let mut session = Session::new(&keying);
    for sealed in [
        session.seal(MEMBER, &offer()),
        session.seal_bytes(MEMBER, bytes),
    ] {
        let _ = paths.receive(from, link, &sealed, now);
        now += Duration::from_millis(100);
        paths.tick(now);
    }
}

/// Valid messages.
pub fn seeds() -> Vec<Vec<u8>> {
    let request = StunMessage::binding_request("ctld:ctrl", TransId::new(), true, 1, 1, true);
    let (mut check, password) = (vec![0; 256], credentials(false).pass);
    let hmac = |key: &[u8], parts: &[&[u8]]| DefaultSha1HmacProvider.sha1_hmac(key, parts);
    let len = request.to_bytes(Some(password.as_bytes()), &mut check, hmac);
    check.truncate(len.unwrap_or_default());
    let pong = Message::Pong {
        nonce: 1,
        seen: Some(addr(2)),
    };
    let all = [offer(), pong, Message::Check(check)];
    let encode = |message| postcard::to_vec(message).ok();
    all.iter().filter_map(encode).collect()
}
