//! For `#[serde(with = "signature")]`: the managers' signature as hex in the state file.

use overlay_core::cluster_state::Signature;
use serde::{Deserializer, Serializer, de, ser};

use crate::hex;

pub fn serialize<S: Serializer>(it: &Option<Signature>, serializer: S) -> Result<S::Ok, S::Error> {
    let bytes = postcard::to_vec(it).map_err(ser::Error::custom)?;
    hex::serialize(&bytes, serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Signature>, D::Error> {
    postcard::from_bytes(&hex::deserialize(from)?).map_err(de::Error::custom)
}
