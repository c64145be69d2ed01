//! The keys that two hosts share, and the authentication of their messages.
//!
//! A sealed message is a counter, the message, and a truncated HMAC-SHA-256 of the sender's id and
//! both. The id keeps a message from being returned to its sender.

use std::fmt;
use std::time::Instant;

use hmac::{Hmac, KeyInit as _, Mac};
use overlay_core::model::HostId;
use sha2::Sha256;

use crate::message::Message;

const TAG_LEN: usize = 16;

/// The result of a handshake.
#[derive(Clone, Copy)]
pub struct Keying {
    /// A secret that only the two hosts have.
    pub key: [u8; 32],
    /// A random number that the other host's agent has drawn at its start.
    pub instance: u64,
    /// Whether the other host is known to have the key already.
    pub is_confirmed: bool,
}

impl fmt::Debug for Keying {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keying(..)")
    }
}

pub struct Session {
    pub id: u32,
    /// See [`Keying::is_confirmed`].
    pub is_confirmed: bool,
    /// When it ends, if it is to be replaced.
    pub expiry: Option<Instant>,
    mac: Hmac<Sha256>,
    sent: u64,
    highest: u64,
    /// Bit `n` says whether counter `highest - n` was received. Routes overtake each other.
    received: u128,
}

impl Session {
    pub fn new(keying: &Keying) -> Session {
        let mut block = [0; 64];
        block[..keying.key.len()].copy_from_slice(&keying.key);
        let mac = Hmac::<Sha256>::new(&block.into());
        let id = mac.clone().chain_update(b"session").finalize().into_bytes();
        Session {
            id: u32::from_be_bytes([id[0], id[1], id[2], id[3]]),
            is_confirmed: keying.is_confirmed,
            expiry: None,
            mac,
            sent: 0,
            highest: 0,
            received: 1,
        }
    }

    pub fn seal(&mut self, from: HostId, message: &Message) -> Vec<u8> {
        // postcard only fails for types that no message has.
        self.seal_bytes(from, &postcard::to_vec(message).unwrap_or_default())
    }

    pub fn seal_bytes(&mut self, from: HostId, message: &[u8]) -> Vec<u8> {
        self.sent += 1;
        let mut bytes = [&self.sent.to_be_bytes(), message].concat();
        let tag = self.mac_of(from, &bytes).finalize().into_bytes();
        bytes.extend(&tag[..TAG_LEN]);
        bytes
    }

    /// Returns `None` if the message is forged, replayed, malformed, or of another session.
    pub fn open(&mut self, from: HostId, sealed: &[u8]) -> Option<Message> {
        let (bytes, tag) = sealed.split_last_chunk::<TAG_LEN>()?;
        let (counter, message) = bytes.split_first_chunk()?;
        self.mac_of(from, bytes).verify_truncated_left(tag).ok()?;
        self.take(u64::from_be_bytes(*counter))?;
        self.is_confirmed = true;
        postcard::from_bytes(message).ok()
    }

    fn mac_of(&self, from: HostId, bytes: &[u8]) -> Hmac<Sha256> {
        let mac = self.mac.clone().chain_update(from.0.to_be_bytes());
        mac.chain_update(bytes)
    }

    fn take(&mut self, counter: u64) -> Option<()> {
        let shift = |bits: u128, by: u64| bits.checked_shl(u32::try_from(by).ok()?);
        if counter > self.highest {
            self.received = shift(self.received, counter - self.highest).unwrap_or(0);
            self.highest = counter;
        }
        let bit = shift(1, self.highest - counter).filter(|bit| self.received & bit == 0)?;
        self.received |= bit;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(key: u8) -> Session {
        Session::new(&Keying {
            key: [key; 32],
            instance: 0,
            is_confirmed: false,
        })
    }

    #[test]
    fn a_message_is_accepted_once_and_only_from_its_sender() {
        let (mut sender, mut receiver) = (session(1), session(1));
        let message = Message::Check(vec![7]);
        let sealed: Vec<_> = (0..200).map(|_| sender.seal(HostId(1), &message)).collect();
        assert_eq!(session(2).open(HostId(1), &sealed[0]), None);
        assert_eq!(receiver.open(HostId(2), &sealed[0]), None);
        for at in 0..sealed[0].len() {
            let mut changed = sealed[0].clone();
            changed[at] ^= 1;
            assert_eq!(receiver.open(HostId(1), &changed), None);
        }
        assert!(!receiver.is_confirmed);
        for at in [1, 0, 199, 100] {
            assert_eq!(receiver.open(HostId(1), &sealed[at]), Some(message.clone()));
            assert_eq!(receiver.open(HostId(1), &sealed[at]), None);
        }
        assert_eq!(receiver.open(HostId(1), &sealed[2]), None, "too old");
    }
}
