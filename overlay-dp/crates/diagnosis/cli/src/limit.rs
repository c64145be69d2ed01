//! `--rate` and `--burst`, in the notation of `tc`.

use anyhow::{Result, anyhow, bail};
use clap::Args;
use overlay_common::rate::MAX_BURST_NS;
use overlay_core::policy::RateLimit;

/// How much a container may send and receive.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct LimitArgs {
    /// Limit what the container may send, in bits per second, such as 100mbit; packets above are
    /// dropped
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Burst that the limit allows after a pause, such as 1mb [default: a quarter of a second's
    /// worth]
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "rate")]
    burst: Option<u64>,
    /// Limit what the container may receive, like --rate
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    ingress_rate: Option<u64>,
    /// Burst that --ingress-rate allows, like --burst
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "ingress_rate")]
    ingress_burst: Option<u64>,
}

impl LimitArgs {
    /// The limit for what it sends.
    pub fn limit(self) -> Option<RateLimit> {
        enforceable(self.rate?, self.burst)
    }

    /// The limit for what it receives.
    pub fn ingress_limit(self) -> Option<RateLimit> {
        enforceable(self.ingress_rate?, self.ingress_burst)
    }
}

/// The limit for a rate in bytes per second and a burst in bytes; `None` if the rate is 0. Says on
/// standard error if the data path needs another burst. That is no error, because earlier releases
/// accepted any burst.
pub fn enforceable(rate: u64, burst: Option<u64>) -> Option<RateLimit> {
    let mut limit = RateLimit::new(rate, burst)?;
    let most = u128::from(rate) * u128::from(MAX_BURST_NS) / 1_000_000_000;
    limit.burst = limit.burst.min(most.try_into().unwrap_or(u64::MAX));
    if let Some(asked) = burst.filter(|asked| *asked != limit.burst) {
        let why = match asked < limit.burst {
            true => "GSO packets would not fit in a smaller one",
            false => "that is the most for this rate",
        };
        eprintln!(
            "warning: the burst is {} bytes, not {asked}: {why}",
            limit.burst
        );
    }
    Some(limit)
}

/// Returns bytes per second.
fn parse_rate(text: &str) -> Result<u64> {
    let units = [
        ("gbit", 1_000_000_000),
        ("mbit", 1_000_000),
        ("kbit", 1000),
        ("bit", 1),
    ];
    let bits = parse(text, &units).ok_or_else(|| {
        anyhow!("'{text}' is not a rate: use bits per second, such as 500kbit, 100mbit or 1gbit")
    })?;
    if bits < 8000 {
        bail!("the rate must be at least 8kbit");
    }
    Ok(bits / 8)
}

/// Returns bytes.
fn parse_size(text: &str) -> Result<u64> {
    let units = [("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30), ("b", 1)];
    parse(text, &units).ok_or_else(|| {
        anyhow!(
            "'{text}' is not a size: use bytes, such as 256kb or \
                                               1mb"
        )
    })
}

/// Parses a number with an optional unit.
fn parse(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let unit = units.iter().find(|(unit, _)| text.ends_with(unit));
    let (number, factor) = match unit {
        Some((unit, factor)) => (text.strip_suffix(unit)?, *factor),
        None => (text.as_str(), 1),
    };
    let number: f64 = number.trim().parse().ok()?;
    let value = number * factor as f64;
    (0.0..1e15).contains(&value).then_some(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_sizes_are_those_of_tc() {
        assert_eq!(parse_rate("100mbit").unwrap(), 12_500_000);
        assert_eq!(parse_rate("1.5Gbit").unwrap(), 187_500_000);
        assert_eq!(parse_rate("80000").unwrap(), 10_000);
        assert_eq!(parse_size("1mb").unwrap(), 1 << 20);
        assert_eq!(parse_size("4096").unwrap(), 4096);
        for text in ["", "fast", "-1mbit", "10", "1e30gbit", "nan"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_burst_is_the_one_that_is_enforced() {
        for (asked, burst) in [(1000, 128 << 10), (1 << 20, 1 << 20), (4 << 20, 1_099_511)] {
            assert_eq!(enforceable(1000, Some(asked)).unwrap().burst, burst);
        }
    }
}
