//! Serde support for types that are stored and sent as their text.

/// Implements the conversions that `#[serde(try_from = "String", into = "String")]` needs, with the
/// type's `FromStr` and `Display`.
macro_rules! string_conversions {
    ($name:ty) => {
        impl TryFrom<String> for $name {
            type Error = <$name as std::str::FromStr>::Err;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }
    };
}

pub(crate) use string_conversions;
