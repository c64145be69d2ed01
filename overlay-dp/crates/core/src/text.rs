//! Text: serde support for types that are stored and sent as such, lists in messages, and durations.

use std::time::Duration;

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

const UNITS: [(&str, f64); 5] = [
    ("ms", 0.001),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
    ("d", 86_400.0),
];

/// Parses seconds, or a duration as Docker writes it, such as `1h30m`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let seconds = text.parse().ok().or_else(|| with_units(text))?;
    Duration::try_from_secs_f64(seconds).ok()
}

fn with_units(mut text: &str) -> Option<f64> {
    let mut seconds = None;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, factor) = UNITS.iter().find(|(unit, _)| rest.starts_with(unit))?;
        *seconds.get_or_insert(0.0) += number.parse::<f64>().ok()? * factor;
        text = &rest[unit.len()..];
    }
    seconds
}

/// Lists the first five items, and says how many more there are.
pub fn first_few(items: impl IntoIterator<Item: std::fmt::Display>, separator: &str) -> String {
    let mut items = items.into_iter();
    let shown = Vec::from_iter(items.by_ref().take(5).map(|item| item.to_string())).join(separator);
    match items.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
