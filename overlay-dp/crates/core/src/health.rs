//! Health checks of a service's tasks: what is probed, and how the results decide whether a task is
//! ready.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::text::string_conversions;

/// A service's health check. Each task is probed by the host that it runs on.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HealthCheck {
    /// What is probed.
    pub probe: Probe,
    /// Pause between the end of one probe and the start of the next, in milliseconds.
    pub interval_ms: u32,
    /// Time after which a probe has failed, in milliseconds.
    pub timeout_ms: u32,
    /// Number of consecutive failures after which a task is no longer ready.
    pub retries: u32,
}

/// A user's changes to a health check. What is absent stays, or has its default in a new check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckUpdate {
    /// See [`HealthCheck::probe`].
    pub probe: Option<Probe>,
    /// See [`HealthCheck::interval_ms`]. The default is 5 s.
    pub interval_ms: Option<u32>,
    /// See [`HealthCheck::timeout_ms`]. The default is 3 s.
    pub timeout_ms: Option<u32>,
    /// See [`HealthCheck::retries`]. The default is 3.
    pub retries: Option<u32>,
}

impl CheckUpdate {
    /// The check after these changes. Returns `None` if neither has a probe.
    pub fn apply(&self, old: Option<&HealthCheck>) -> Option<HealthCheck> {
        let pick = |new: Option<u32>, field: fn(&HealthCheck) -> u32| new.or(old.map(field));
        Some(HealthCheck {
            probe: self.probe.as_ref().or(old.map(|it| &it.probe))?.clone(),
            interval_ms: pick(self.interval_ms, |it| it.interval_ms).unwrap_or(5000),
            timeout_ms: pick(self.timeout_ms, |it| it.timeout_ms).unwrap_or(3000),
            retries: pick(self.retries, |it| it.retries).unwrap_or(3),
        })
    }
}

/// What a task must respond to if it is ready.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Probe {
    /// A TCP connection to this port.
    Tcp(u16),
    /// An HTTP request to this port and path. A status below 400 is a success.
    Http(u16, HttpPath),
}

/// The path and query of an HTTP probe, as the user wrote them: a `/` and printable ASCII.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HttpPath(String);

impl HttpPath {
    /// The request target (RFC 9112 section 3.2): the path with those characters percent-encoded
    /// that HTTP libraries refuse or cut off. Existing escapes stay.
    pub fn target(&self) -> String {
        let encode = |c: char| match c {
            '"' | '#' | '<' | '>' | '`' => format!("%{:02X}", u32::from(c)),
            _ => c.to_string(),
        };
        self.0.chars().map(encode).collect()
    }
}

/// Why a health check is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CheckError {
    /// Not a probe.
    #[error("'{0}' is not a health check: use tcp:PORT or http:PORT/PATH")]
    Probe(String),
    /// An interval, a timeout or a number of retries outside the allowed range.
    #[error(
        "a check's interval and timeout must be from 0.1 to 3600 seconds, and its retries from 1 to 100"
    )]
    Range,
}

/// The maximum length of a path, in bytes. Every host stores it.
const MAX_PATH: usize = 255;
/// The allowed intervals and timeouts, in milliseconds.
const TIMES: std::ops::RangeInclusive<u32> = 100..=3_600_000;
/// The maximum pause between probes of a task that isn't ready, because its clients are waiting.
const WAITING: Duration = Duration::from_secs(1);

impl Probe {
    /// The port that is probed.
    pub const fn port(&self) -> u16 {
        match self {
            Probe::Tcp(port) | Probe::Http(port, _) => *port,
        }
    }
}

impl FromStr for Probe {
    type Err = CheckError;

    fn from_str(text: &str) -> Result<Self, CheckError> {
        let bad = || CheckError::Probe(text.to_owned());
        let (kind, rest) = text.split_once(':').ok_or_else(bad)?;
        let (port, path) = match rest.find('/') {
            Some(at) => rest.split_at(at),
            None => (rest, ""),
        };
        let is_path = path.len() <= MAX_PATH && path.bytes().all(|b| b.is_ascii_graphic());
        let port = port.parse::<u16>().ok().filter(|port| *port != 0);
        let port = port.filter(|_| is_path).ok_or_else(bad)?;
        match (kind, path) {
            ("tcp", "") => Ok(Probe::Tcp(port)),
            ("http", "") => Ok(Probe::Http(port, HttpPath("/".to_owned()))),
            ("http", path) => Ok(Probe::Http(port, HttpPath(path.to_owned()))),
            _ => Err(bad()),
        }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Probe::Tcp(port) => write!(f, "tcp:{port}"),
            Probe::Http(port, HttpPath(path)) => write!(f, "http:{port}{path}"),
        }
    }
}

string_conversions!(Probe);

impl HealthCheck {
    /// Checks that the interval, the timeout and the retries are in the allowed range.
    ///
    /// # Errors
    /// Returns [`CheckError::Range`] if one of them isn't.
    pub fn check(&self) -> Result<(), CheckError> {
        let times = [self.interval_ms, self.timeout_ms];
        match times.iter().all(|ms| TIMES.contains(ms)) && (1..=100).contains(&self.retries) {
            true => Ok(()),
            false => Err(CheckError::Range),
        }
    }

    /// The time after which a probe has failed.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.into())
    }
}

/// The result of one task's probes so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    ready: bool,
    failed: u32,
}

impl Health {
    /// The state before the first probe, for a task that was ready or not.
    pub const fn new(ready: bool) -> Health {
        Health { ready, failed: 0 }
    }

    /// Records the result of a probe. Returns whether the task is ready, but only if that has
    /// changed.
    pub fn tried(&mut self, good: bool, check: &HealthCheck) -> Option<bool> {
        self.failed = if good {
            0
        } else {
            self.failed.saturating_add(1)
        };
        let ready = good || (self.ready && self.failed < check.retries);
        (std::mem::replace(&mut self.ready, ready) != ready).then_some(ready)
    }

    /// How long to wait before the next probe.
    pub fn pause(&self, check: &HealthCheck) -> Duration {
        let interval = Duration::from_millis(check.interval_ms.into());
        match self.ready {
            true => interval,
            false => interval.min(WAITING),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check() -> HealthCheck {
        HealthCheck {
            probe: Probe::Tcp(80),
            interval_ms: 5000,
            timeout_ms: 3000,
            retries: 3,
        }
    }

    #[test]
    fn probes_as_people_write_them() {
        for text in ["tcp:80", "http:8080/", "http:1/a?b=c"] {
            assert_eq!(text.parse::<Probe>().unwrap().to_string(), text);
        }
        assert_eq!("http:80".parse(), "http:80/".parse::<Probe>());
        let long = format!("http:80/{}", "a".repeat(MAX_PATH));
        for bad in [
            "",
            "tcp",
            "tcp:0",
            "tcp:65536",
            "tcp:80/x",
            "udp:53",
            "http:/x",
            "http:80/a b",
            &long,
        ] {
            assert!(bad.parse::<Probe>().is_err(), "{bad}");
        }
        let never = HealthCheck {
            retries: 0,
            ..check()
        };
        let hasty = HealthCheck {
            interval_ms: 1,
            ..check()
        };
        assert!(check().check().is_ok() && never.check().is_err() && hasty.check().is_err());
    }

    #[test]
    fn paths_are_stored_as_written_and_sent_encoded() {
        let text = "http:80/a`b%20c?up>0&name=\"db\"#<";
        let probe: Probe = text.parse().unwrap();
        assert_eq!(probe.to_string(), text);
        let sent = "/a%60b%20c?up%3E0&name=%22db%22%23%3C";
        assert!(matches!(probe, Probe::Http(_, path) if path.target() == sent));
    }

    #[test]
    fn one_good_try_makes_ready_and_some_bad_ones_in_a_row_unready() {
        let mut health = Health::new(false);
        let tries = [
            (false, None),
            (true, Some(true)),
            (false, None),
            (false, None),
            (true, None),
            (false, None),
            (false, None),
            (false, Some(false)),
            (false, None),
            (true, Some(true)),
        ];
        for (number, (good, news)) in tries.into_iter().enumerate() {
            assert_eq!(health.tried(good, &check()), news, "{number}");
        }
        assert_eq!(health.pause(&check()), Duration::from_secs(5));
        assert_eq!(Health::new(false).pause(&check()), WAITING);
    }
}
