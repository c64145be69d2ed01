//! The one syntax of all options that take a time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

const UNITS: [(&str, f64); 5] = [
    ("ms", 0.001),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
    ("d", 86_400.0),
];

/// Parses seconds, or a duration as Docker writes it, such as `1h30m`. The limits have the same syntax.
pub fn parse_within(text: &str, least: &str, most: &str) -> Result<Duration> {
    let duration = parse(text)?;
    ensure!(
        (parse(least)?..=parse(most)?).contains(&duration),
        "expected {least} to {most}"
    );
    Ok(duration)
}

/// Parses how long a command may run.
pub fn parse_limit(text: &str) -> Result<Duration> {
    parse_within(text, "1ms", "36500d")
}

fn parse(text: &str) -> Result<Duration> {
    let seconds = text.parse().ok().or_else(|| with_units(text));
    let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration.context("expected seconds, or a duration such as 500ms, 90s, 1h30m or 7d")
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

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::args::Cli;

    #[test]
    fn all_options_take_the_same_forms() {
        for option in [
            "token create --ttl",
            "attach --key-lifetime",
            "service update a --health-interval",
            "top --interval",
            "capture -w - --duration",
            "monitor --duration",
            "swarm status --wait --timeout",
        ] {
            let parse = |time| {
                Cli::try_parse_from(format!("overlay-dp {option}={time}").split(' '))
                    .map(|cli| format!("{cli:?}"))
            };
            for same in ["90", "1m30s", "1.5m"] {
                assert_eq!(parse(same).unwrap(), parse("90s").unwrap());
            }
            for bad in ["", "-1", "1m30", "inf", "99999999999d"] {
                assert!(parse(bad).is_err(), "{option} {bad}");
            }
        }
    }
}
