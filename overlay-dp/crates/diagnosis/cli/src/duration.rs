//! The one syntax of all options that take a time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_core::text::parse_duration;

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
    parse_duration(text).context("expected seconds, or a duration such as 500ms, 90s, 1h30m or 7d")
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
