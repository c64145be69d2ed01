//! Text: serde support for types that are stored and sent as such, and lists in messages.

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

/// Lists the first five items, and says how many more there are.
pub fn first_few(items: impl IntoIterator<Item: std::fmt::Display>, separator: &str) -> String {
    let mut items = items.into_iter();
    let shown = Vec::from_iter(items.by_ref().take(5).map(|item| item.to_string())).join(separator);
    match items.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
