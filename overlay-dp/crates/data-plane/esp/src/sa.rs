//! Security associations: keys in use, each for one direction.
//!
//! An IV is three zeros, a [subspace](overlay_common::esp::SUBSPACES) and the sequence number. It
//! is part of the nonce, so the ICV also proves the subspace.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use overlay_common::counters::DropReason;
use overlay_common::esp::{HEADER_LEN, ICV_LEN, IV_LEN, SUBSPACE_IN_IV, SUBSPACES};
use overlay_common::wire::Ip16;
use parking_lot::Mutex;

use crate::secret::{SALT_LEN, Secret};
use crate::window::Window;

/// The subspace of [dummy packets](crate::frame::dummy).
pub(crate) const DUMMY_SUBSPACE: u8 = 0;

/// AES-GCM as used by ESP (RFC 4106). The key is wiped when dropped.
struct Cipher {
    key: LessSafeKey,
    salt: [u8; SALT_LEN],
}

impl Cipher {
    fn new(secret: &Secret) -> Option<Cipher> {
        let key = UnboundKey::new(&AES_256_GCM, secret.key()).ok()?;
        Some(Cipher {
            key: LessSafeKey::new(key),
            salt: secret.salt(),
        })
    }

    fn nonce(&self, iv: [u8; IV_LEN]) -> Nonce {
        let mut nonce = [0; SALT_LEN + IV_LEN];
        nonce[..SALT_LEN].copy_from_slice(&self.salt);
        nonce[SALT_LEN..].copy_from_slice(&iv);
        Nonce::assume_unique_for_key(nonce)
    }
}

/// What a subspace keeps, in a cache line of its own, because each is used by another worker.
#[derive(Default)]
#[repr(align(64))]
struct Apart<T>(T);

/// For sending to another host, with a secret that it has given to this one.
pub struct Outbound {
    spi: u32,
    cipher: Cipher,
    /// Number of sequence numbers used in each subspace.
    taken: [Apart<AtomicU64>; SUBSPACES as usize],
}

/// What protects a packet, apart from its ciphertext.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// The SPI and the sequence number.
    pub header: [u8; HEADER_LEN],
    /// The IV, which is never used twice (RFC 4106 section 3.1).
    pub iv: [u8; IV_LEN],
    /// The integrity check value.
    pub icv: [u8; ICV_LEN],
}

impl Outbound {
    /// Starts at the first sequence number, so a secret may only be used for one of these:
    /// otherwise IVs would repeat. `None` if the cipher refuses the secret.
    pub fn new(secret: &Secret) -> Option<Outbound> {
        Some(Outbound {
            spi: secret.spi(),
            cipher: Cipher::new(secret)?,
            taken: Default::default(),
        })
    }

    /// The SPI, chosen by the receiver.
    pub fn spi(&self) -> u32 {
        self.spi
    }

    /// Number of packets sealed.
    pub fn packets(&self) -> u64 {
        let taken = |Apart(taken): &Apart<AtomicU64>| taken.load(Ordering::Relaxed);
        let each = self.taken.iter().map(taken);
        each.map(|taken| taken.min(u32::MAX.into())).sum()
    }

    /// The next sequence number in the subspace of dummy packets.
    pub(crate) fn next_dummy_number(&self) -> u64 {
        let Apart(taken) = &self.taken[usize::from(DUMMY_SUBSPACE)];
        taken.load(Ordering::Relaxed) + 1
    }

    /// Seals `text` in place, with the next sequence number of `subspace`.
    ///
    /// # Errors
    /// Returns [`DropReason::NoKey`] if no number is left. Sending must then wait for another key.
    pub fn seal(&self, subspace: u8, text: &mut [u8]) -> Result<Sealed, DropReason> {
        let subspace = subspace % SUBSPACES;
        let Apart(taken) = &self.taken[usize::from(subspace)];
        let taken = taken.fetch_add(1, Ordering::Relaxed);
        let number = u32::try_from(taken + 1).map_err(|_| DropReason::NoKey)?;
        let header = (u64::from(self.spi) << 32 | u64::from(number)).to_be_bytes();
        let iv = (u64::from(subspace) << 32 | u64::from(number)).to_be_bytes();
        let (nonce, aad) = (self.cipher.nonce(iv), Aad::from(header));
        let tag = self.cipher.key.seal_in_place_separate_tag(nonce, aad, text);
        let tag = tag.map_err(|_| DropReason::NoKey)?;
        let icv = *tag.as_ref().first_chunk().ok_or(DropReason::NoKey)?;
        Ok(Sealed { header, iv, icv })
    }
}

/// For receiving from another host, with a secret that this one has given to it.
pub struct Inbound {
    spi: u32,
    /// The only VTEP that may send with it.
    peer: Ip16,
    cipher: Cipher,
    subspaces: [Apart<Mutex<Received>>; SUBSPACES as usize],
}

/// The genuine packets of one subspace.
#[derive(Default)]
struct Received {
    window: Window,
    packets: u64,
}

impl Inbound {
    /// Starts with nothing received. `None` if the cipher refuses the secret.
    pub fn new(secret: &Secret, peer: Ip16) -> Option<Inbound> {
        Some(Inbound {
            spi: secret.spi(),
            peer,
            cipher: Cipher::new(secret)?,
            subspaces: Default::default(),
        })
    }

    /// The SPI, chosen by this host.
    pub fn spi(&self) -> u32 {
        self.spi
    }

    /// The only VTEP that may send with it.
    pub fn peer(&self) -> &Ip16 {
        &self.peer
    }

    /// Number of genuine packets received.
    pub fn packets(&self) -> u64 {
        self.subspaces.iter().map(|it| it.0.lock().packets).sum()
    }

    /// Number of packets that the sender is known to have sealed, including those that were lost.
    pub fn sent(&self) -> u64 {
        let highest = |it: &Apart<Mutex<Received>>| u64::from(it.0.lock().window.highest());
        self.subspaces.iter().map(highest).sum()
    }

    /// The highest sequence number received in the subspace of dummy packets.
    pub(crate) fn highest_dummy_number(&self) -> u32 {
        let Apart(received) = &self.subspaces[usize::from(DUMMY_SUBSPACE)];
        received.lock().window.highest()
    }

    /// Opens `sealed` into `text`, which must have the same length.
    ///
    /// # Errors
    /// Returns [`DropReason::Replay`] if the packet came before or is too old, and
    /// [`DropReason::BadIcv`] if it isn't genuine.
    pub fn open(
        &self,
        header: &[u8; HEADER_LEN],
        iv: [u8; IV_LEN],
        (sealed, icv): (&[u8], &[u8; ICV_LEN]),
        text: &mut [u8],
    ) -> Result<(), DropReason> {
        let [_, _, _, _, number @ ..] = *header;
        let number = u32::from_be_bytes(number);
        // Other implementations may have any IV, but only one sequence of numbers. A packet's
        // subspace then is still always the same, so none is accepted twice.
        let Apart(received) = &self.subspaces[usize::from(iv[SUBSPACE_IN_IV] % SUBSPACES)];
        if !received.lock().window.may_take(number) {
            return Err(DropReason::Replay);
        }
        let (nonce, aad) = (self.cipher.nonce(iv), Aad::from(header));
        self.cipher
            .key
            .open_separate_gather(nonce, aad, sealed, icv, text)
            .map_err(|_| DropReason::BadIcv)?;
        // Only genuine packets may advance the window.
        let mut received = received.lock();
        if !received.window.take(number) {
            return Err(DropReason::Replay);
        }
        received.packets += 1;
        Ok(())
    }
}

/// All security associations in use, as the workers look them up.
#[derive(Default)]
pub struct Sas {
    /// By the receiver's VTEP.
    pub outbound: HashMap<Ip16, Arc<Outbound>>,
    /// By SPI.
    pub inbound: HashMap<u32, Arc<Inbound>>,
}
