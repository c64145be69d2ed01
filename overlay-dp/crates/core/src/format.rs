//! The encoding of records that are stored or sent: postcard, in one of several formats.
//!
//! postcard encodes neither the names nor the lengths of fields, so both sides must agree on the
//! fields. A field that was added later names its first format, and whether older versions can do
//! without it:
//!
//! ```
//! use overlay_core::format::{self, Format, Hint, Since};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, PartialEq, Serialize, Deserialize)]
//! struct Door {
//!     name: String,
//!     /// An older version would let people in, so older formats can't have a locked door.
//!     #[serde(default, with = "Since::<7>")]
//!     locked: bool,
//!     /// Older versions can do without this, so older formats omit it.
//!     #[serde(default, with = "Hint::<7>")]
//!     colour: String,
//! }
//!
//! let mut door = Door { colour: "red".into(), ..Door::default() };
//! assert!(format::encode(Format::FIRST, &door).is_ok());
//! door.locked = true;
//! assert!(format::encode(Format::FIRST, &door).is_err());
//! assert!(format::encode(Format::LATEST, &door).is_ok());
//! ```
//!
//! Stored records use the oldest format that loses nothing but hints. So an older version can read
//! them as long as no newer feature is used. Hosts use the latest format that both know, which must
//! be [`Format::OLDEST_SPOKEN`] or later.

use std::cell::Cell;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned, ser};
use sha2::{Digest, Sha256};

/// The version of the encoding, which determines the fields of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Format(u16);

impl Format {
    /// The format of release 0.1.0.
    pub const FIRST: Format = Format(6);
    /// The oldest format between hosts, which is that of the previous release. Hosts that only know
    /// earlier ones are refused. Stored records may have any format.
    pub const OLDEST_SPOKEN: Format = Format(12);
    /// The latest format.
    pub const LATEST: Format = Format(12);

    /// Returns `None` if this version of the program doesn't know the format.
    pub fn known(number: u16) -> Option<Format> {
        let format = Format(number);
        (Format::FIRST..=Format::LATEST)
            .contains(&format)
            .then_some(format)
    }

    /// All known formats, latest first.
    pub fn all() -> impl Iterator<Item = Format> {
        (Format::FIRST.0..=Format::LATEST.0).rev().map(Format)
    }

    /// Whether hosts may talk to each other in this format.
    pub fn is_spoken(self) -> bool {
        self >= Format::OLDEST_SPOKEN
    }

    /// The number in files and in protocol names.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// The first release of overlay-dp that knows this format.
    pub const fn release(self) -> &'static str {
        match self.0 {
            ..=6 => "0.1.0",
            7 => "0.2.0",
            8 => "0.3.0",
            9 => "0.4.0",
            10 => "0.5.0",
            11 => "0.8.0",
            _ => "0.9.0",
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Why a record can't be encoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The record uses a feature of this later format.
    #[error("it has a feature of overlay-dp {release}", release = .0.release())]
    Newer(Format),
    /// postcard can't encode the record's type.
    #[error("its type has no encoding: {0}")]
    Postcard(#[from] postcard::SerializerError<!, !>),
}

/// Why bytes can't be decoded. postcard's own messages are only the names of its variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end before the record does.
    #[error("the record is cut short")]
    Truncated,
    /// They hold a value that the record's type doesn't have.
    #[error("the record has an invalid value")]
    Invalid,
    /// The record is marked with the number of a format that this version doesn't know.
    #[error("the record is in the unknown format {0}")]
    Format(u16),
}

thread_local! {
    /// The format of the record that is being encoded or decoded.
    static CURRENT: Cell<Format> = const { Cell::new(Format::LATEST) };
    /// The format that the record needs, if encoding fails because of that.
    static NEEDED: Cell<Option<Format>> = const { Cell::new(None) };
}

fn within<R>(format: Format, job: impl FnOnce() -> R) -> R {
    let before = CURRENT.replace(format);
    let done = job();
    CURRENT.set(before);
    done
}

/// Encodes a record in a format.
///
/// # Errors
/// Fails if the format has no room for something in the record other than a hint.
pub fn encode<T: Serialize + ?Sized>(format: Format, record: &T) -> Result<Vec<u8>, EncodeError> {
    encode_behind(Vec::new(), format, record)
}

/// Same as [`encode`], but appends the record to `head`.
///
/// # Errors
/// Same as [`encode`].
pub fn encode_behind<T: Serialize + ?Sized>(
    mut head: Vec<u8>,
    format: Format,
    record: &T,
) -> Result<Vec<u8>, EncodeError> {
    NEEDED.set(None);
    within(format, || postcard::to_extend(record, &mut head))
        .map_err(|error| NEEDED.take().map_or(error.into(), EncodeError::Newer))?;
    Ok(head)
}

/// Decodes the record at the beginning of `bytes`, and returns it with the remaining bytes.
///
/// # Errors
/// Fails if the bytes are not such a record.
pub fn decode<T: DeserializeOwned>(
    format: Format,
    bytes: &[u8],
) -> Result<(T, &[u8]), DecodeError> {
    within(format, || postcard::take_from_bytes(bytes)).map_err(|error| match error {
        postcard::DeserializerError::Decode(postcard::DecodeError::Pop(_)) => {
            DecodeError::Truncated
        }
        _ => DecodeError::Invalid,
    })
}

/// Encodes a record for storage, in the oldest format that loses nothing but hints.
///
/// Formats after the first are marked by a zero byte and the format's number before the record.
/// This is unambiguous, because no stored record begins with a zero: log entries begin with a term
/// and cluster states with an epoch, and both count from 1.
///
/// # Errors
/// Fails if postcard can't encode the record.
pub fn pack<T: Serialize + ?Sized>(record: &T) -> Result<(Format, Vec<u8>), EncodeError> {
    let mut format = Format::FIRST;
    loop {
        let head = match format {
            Format::FIRST => Vec::new(),
            Format(number) => [&[0], number.to_le_bytes().as_slice()].concat(),
        };
        match encode_behind(head, format, record) {
            Err(EncodeError::Newer(needed)) if needed > format => format = needed,
            packed => return packed.map(|bytes| (format, bytes)),
        }
    }
}

/// Decodes a record from [`pack`], and returns it with the remaining bytes.
///
/// # Errors
/// Fails if the bytes are not such a record, or if this version doesn't know the format.
pub fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    match bytes {
        [0, low, high, record @ ..] => {
            let number = u16::from_le_bytes([*low, *high]);
            let format = Format::known(number).ok_or(DecodeError::Format(number))?;
            decode(format, record)
        }
        _ => decode(Format::FIRST, bytes),
    }
}

/// The oldest format that loses nothing of a record but hints.
pub fn needed<T: Serialize + ?Sized>(record: &T) -> Format {
    pack(record).map_or(Format::LATEST, |(format, _)| format)
}

/// A hash of a record that is the same in all versions that can express the record.
pub fn fingerprint<T: Serialize + ?Sized>(record: &T) -> u64 {
    let hash: [u8; 32] = Sha256::digest(canonical(record)).into();
    u64::from_le_bytes(std::array::from_fn(|at| hash[at]))
}

/// The bytes of a record for hashing. Later formats don't change them.
pub(crate) fn canonical<T: Serialize + ?Sized>(record: &T) -> Vec<u8> {
    // postcard only fails for types that no record contains.
    pack(record).map(|(_, bytes)| bytes).unwrap_or_default()
}

/// For `#[serde(with = "Since::<7>")]`: a field that was added in this format, and that older
/// versions must not ignore. In an older format, the record can only be encoded if the field has
/// its default value.
pub struct Since<const FORMAT: u16>;

impl<const FORMAT: u16> Since<FORMAT> {
    /// Encodes the field, if the format has it.
    ///
    /// # Errors
    /// Fails if the format doesn't have the field, and its value is not the default.
    pub fn serialize<T, S>(field: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        if serializer.is_human_readable() || has(FORMAT) {
            return field.serialize(serializer);
        }
        if *field != T::default() {
            return Err(newer(FORMAT));
        }
        // postcard encodes a unit as no bytes.
        serializer.serialize_unit()
    }

    /// Decodes the field; the default if the format doesn't have it.
    ///
    /// # Errors
    /// Fails if the value can't be decoded.
    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if deserializer.is_human_readable() || has(FORMAT) {
            T::deserialize(deserializer)
        } else {
            Ok(T::default())
        }
    }
}

/// For `#[serde(with = "Hint::<7>")]`: a field that was added in this format, and that older
/// versions can do without. Older formats omit it.
pub struct Hint<const FORMAT: u16>;

impl<const FORMAT: u16> Hint<FORMAT> {
    /// Encodes the field, if the format has it.
    ///
    /// # Errors
    /// Fails if the value can't be encoded.
    pub fn serialize<T: Serialize, S: Serializer>(
        field: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() || has(FORMAT) {
            field.serialize(serializer)
        } else {
            serializer.serialize_unit()
        }
    }

    /// Decodes the field; the default if the format doesn't have it.
    ///
    /// # Errors
    /// Fails if the value can't be decoded.
    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        Since::<FORMAT>::deserialize(deserializer)
    }
}

/// A field that marks an enum variant as added in this format. The variant can't be encoded in
/// older formats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Only<const FORMAT: u16>;

impl<const FORMAT: u16> Serialize for Only<FORMAT> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        require::<FORMAT, S>(&serializer)?;
        serializer.serialize_unit()
    }
}

/// Call this before encoding a value that only this and later formats have, and that hosts with
/// older ones would misread.
///
/// # Errors
/// Fails if an older format is being encoded.
pub fn require<const FORMAT: u16, S: Serializer>(serializer: &S) -> Result<(), S::Error> {
    match serializer.is_human_readable() || has(FORMAT) {
        true => Ok(()),
        false => Err(newer(FORMAT)),
    }
}

impl<'de, const FORMAT: u16> Deserialize<'de> for Only<FORMAT> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <()>::deserialize(deserializer).map(|()| Only)
    }
}

fn newer<E: ser::Error>(format: u16) -> E {
    NEEDED.set(Some(Format(format)));
    E::custom("it has a feature of a later format")
}

fn has(format: u16) -> bool {
    CURRENT.get().0 >= format
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Old {
        id: u64,
        name: String,
    }

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct New {
        id: u64,
        #[serde(default, with = "Since::<7>")]
        labels: Vec<String>,
        #[serde(default, with = "Hint::<7>")]
        note: Option<u8>,
        name: String,
    }

    fn new(labels: &[&str]) -> New {
        New {
            id: 1,
            labels: labels.iter().map(ToString::to_string).collect(),
            note: Some(9),
            name: "a".into(),
        }
    }

    #[test]
    fn an_older_version_reads_what_has_nothing_new() {
        let records = vec![new(&[]), new(&[])];
        let old: Vec<Old> = postcard::from_bytes(&pack(&records).unwrap().1).unwrap();
        assert_eq!(
            old[1],
            Old {
                id: 1,
                name: "a".into()
            }
        );

        let written = postcard::to_vec(&old).unwrap();
        let (read, rest): (Vec<New>, _) = unpack(&written).unwrap();
        assert_eq!(
            (read[1].labels.len(), read[1].note, rest.len()),
            (0, None, 0)
        );
        assert_eq!(read[1].name, "a");
    }

    #[test]
    fn nothing_new_is_lost_on_an_older_version() {
        let record = new(&["a"]);
        let needs = EncodeError::Newer(Format(7));
        assert_eq!(encode(Format::FIRST, &record), Err(needs));
        let (format, packed) = pack(&record).unwrap();
        assert_eq!((format, &packed[..3]), (Format(7), &[0, 7, 0][..]));
        assert_eq!(unpack(&packed).unwrap(), (record, &[][..]));
        assert!(
            unpack::<New>(&[0, 99, 0, 1]).is_err(),
            "a format of the future"
        );
    }

    #[test]
    fn a_new_variant_waits_until_it_is_known() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Word {
            Old(u8),
            New(u8, Only<7>),
        }
        assert_eq!(needed(&Word::Old(1)), Format::FIRST);
        let word = Word::New(1, Only);
        assert!(encode(Format::FIRST, &word).is_err());
        let (format, packed) = pack(&word).unwrap();
        assert_eq!((format, unpack(&packed).unwrap().0), (Format(7), word));
    }

    #[test]
    fn hosts_of_one_version_lose_nothing() {
        let record = new(&[]);
        let sent = encode(Format::LATEST, &record).unwrap();
        assert_eq!(
            decode(Format::LATEST, &sent).unwrap(),
            (record.clone(), &[][..])
        );
        let json = serde_json::to_string(&record).unwrap();
        assert_eq!(serde_json::from_str::<New>(&json).unwrap(), record);
        assert_eq!(
            serde_json::from_str::<New>(r#"{"id":1,"name":"a"}"#)
                .unwrap()
                .note,
            None
        );
    }
}
