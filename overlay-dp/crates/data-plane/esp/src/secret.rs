//! The secret part of a security association, and how it is encoded for another host.

use std::fmt;

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand;
use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

/// Length of an AES-256 key, in bytes.
pub const KEY_LEN: usize = 32;
/// Length of the salt in front of each packet's IV, in bytes (RFC 4106 section 4).
pub const SALT_LEN: usize = 4;
const LEN: usize = 4 + KEY_LEN + SALT_LEN;

/// SPIs up to this one are reserved (RFC 4303 section 2.1).
const RESERVED: u32 = 255;

/// An SPI with its key and salt. Wiped when dropped. Only the SPI is printed.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct Secret {
    spi: u32,
    key: [u8; KEY_LEN],
    salt: [u8; SALT_LEN],
}

impl Secret {
    /// Draws a secret from the system's random number generator.
    ///
    /// # Errors
    /// Returns an error if the generator fails.
    pub fn draw() -> Result<Secret, Unspecified> {
        loop {
            let mut bytes = Zeroizing::new([0; LEN]);
            rand::fill(bytes.as_mut())?;
            if let Some(secret) = Secret::from_bytes(&bytes) {
                return Ok(secret);
            }
        }
    }

    /// `None` if the SPI is reserved.
    pub fn new(spi: u32, key: [u8; KEY_LEN], salt: [u8; SALT_LEN]) -> Option<Secret> {
        (spi > RESERVED).then_some(Secret { spi, key, salt })
    }

    /// The SPI, which isn't secret.
    pub fn spi(&self) -> u32 {
        self.spi
    }

    pub(crate) fn key(&self) -> &[u8; KEY_LEN] {
        &self.key
    }

    pub(crate) fn salt(&self) -> [u8; SALT_LEN] {
        self.salt
    }

    fn from_bytes(bytes: &[u8; LEN]) -> Option<Secret> {
        let (spi, rest) = bytes.split_first_chunk()?;
        let (key, salt) = rest.split_first_chunk()?;
        Secret::new(u32::from_be_bytes(*spi), *key, *salt.first_chunk()?)
    }

    fn to_bytes(&self) -> Zeroizing<[u8; LEN]> {
        let mut bytes = Zeroizing::new([0; LEN]);
        bytes[..4].copy_from_slice(&self.spi.to_be_bytes());
        bytes[4..4 + KEY_LEN].copy_from_slice(&self.key);
        bytes[4 + KEY_LEN..].copy_from_slice(&self.salt);
        bytes
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({:#010x})", self.spi)
    }
}

/// As hexadecimal digits.
impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `encode` allocates the full size at once. Growing would leave a copy behind.
        let text = Zeroizing::new(HEX.encode(self.to_bytes().as_slice()));
        serializer.serialize_str(&text)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
        let text = Zeroizing::new(String::deserialize(deserializer)?);
        let wrong = || serde::de::Error::custom("not a security association's secret");
        let mut bytes = Zeroizing::new([0; LEN]);
        if text.len() != 2 * LEN || HEX.decode_mut(text.as_bytes(), &mut bytes[..]).is_err() {
            return Err(wrong());
        }
        Secret::from_bytes(&bytes).ok_or_else(wrong)
    }
}
