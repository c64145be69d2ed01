//! Declares the objects that can be sent back to Docker without losing a field.

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde::{Deserialize, Deserializer};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Labels, or a driver's options.
pub type Labels = BTreeMap<String, String>;

/// Declares structs that keep unknown fields.
///
/// As in Go, a field that is missing, `null` or empty has its default value, which is not sent. Where Docker tells
/// an empty value from a missing one, the field must be an `Option`.
macro_rules! objects {
    ($(
        $(#[$meta:meta])*
        pub struct $name:ident {
            $($(#[$field_meta:meta])* pub $field:ident: $type:ty,)*
        }
    )*) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct $name {
            $(
                $(#[$field_meta])*
                #[serde(deserialize_with = "crate::object::null_as_default")]
                #[serde(skip_serializing_if = "crate::object::is_default")]
                pub $field: $type,
            )*
            /// The other fields, as Docker has sent them.
            #[serde(flatten)]
            pub unknown: serde_json::Map<String, serde_json::Value>,
        }
    )*};
}
pub(crate) use objects;

objects! {
    /// Identifies the last change of one of Swarm's objects.
    pub struct Version {
        /// The change's position in Swarm's log.
        pub index: u64,
    }

    /// A driver or policy that is chosen by its name.
    pub struct Named {
        /// The name.
        pub name: String,
    }
}

impl From<&str> for Named {
    fn from(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }
}

/// Parses one of Docker's timestamps, which are in RFC 3339.
pub fn parse_time(text: &str) -> Option<SystemTime> {
    Some(OffsetDateTime::parse(text, &Rfc3339).ok()?.into())
}

pub(crate) fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests;
