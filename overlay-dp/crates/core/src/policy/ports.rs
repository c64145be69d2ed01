//! The ports in policies.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize, Serializer};

use super::{PolicyError, PolicyProtocol};
use crate::format;
use crate::text::string_conversions;

/// The maximum number of ranges in one policy.
pub(super) const MAX_RANGES: usize = 32;

/// A range of TCP or UDP ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PortRange {
    /// The first port.
    pub first: u16,
    /// The last port, inclusive.
    pub last: u16,
}

/// One or more ranges in ascending order, as in `80,443,8000-8010`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct PortList(Vec<PortRange>);

/// The value of `--port`, which may include the protocol, as in `443/tcp`.
#[derive(Clone, Debug)]
pub struct PortOption {
    ports: PortList,
    protocols: Vec<PolicyProtocol>,
}

impl PortRange {
    /// All ports, and the 0 of packets without any.
    pub const ALL: PortRange = PortRange {
        first: 0,
        last: u16::MAX,
    };

    /// The range of a single port.
    pub const fn one(port: u16) -> PortRange {
        PortRange {
            first: port,
            last: port,
        }
    }

    /// Whether a port is in the range.
    pub const fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }

    /// The lowest port that is in both ranges.
    pub fn first_shared(self, other: PortRange) -> Option<u16> {
        let first = self.first.max(other.first);
        (first <= self.last.min(other.last)).then_some(first)
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

impl FromStr for PortRange {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<PortRange, PolicyError> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = first.parse().ok().zip(last.parse().ok());
        let range = range.map(|(first, last)| PortRange { first, last });
        let range = range.filter(|range| range.first > 0 && range.first <= range.last);
        range.ok_or_else(|| PolicyError::Ports(text.to_owned()))
    }
}

string_conversions!(PortRange);

impl PortList {
    /// The ranges.
    pub fn ranges(&self) -> &[PortRange] {
        &self.0
    }

    /// Whether a port is in one of the ranges.
    pub fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|range| range.contains(port))
    }
}

impl From<PortRange> for PortList {
    fn from(range: PortRange) -> PortList {
        PortList(vec![range])
    }
}

impl fmt::Display for PortList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(PortRange::to_string)).join(","))
    }
}

impl FromStr for PortList {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<PortList, PolicyError> {
        let mut ranges = text
            .split(',')
            .map(|range| range.trim().parse())
            .collect::<Result<Vec<_>, _>>()?;
        ranges.sort_unstable();
        ranges.dedup();
        (ranges.len() <= MAX_RANGES)
            .then_some(PortList(ranges))
            .ok_or(PolicyError::TooManyPorts)
    }
}

string_conversions!(PortList);

impl Serialize for PortList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.len() > 1 {
            format::require::<10, S>(&serializer)?;
        }
        serializer.collect_str(self)
    }
}

impl PortOption {
    /// Combines the option with the value of `--proto`.
    ///
    /// # Errors
    /// Fails unless they name exactly one protocol.
    pub fn with_protocol(
        mut self,
        protocol: Option<PolicyProtocol>,
    ) -> Result<(PolicyProtocol, PortList), PolicyError> {
        self.protocols.extend(protocol);
        self.protocols.dedup();
        match self.protocols[..] {
            [] => Err(PolicyError::NoPorts),
            [protocol] => Ok((protocol, self.ports)),
            _ => Err(PolicyError::SeveralProtocols),
        }
    }
}

impl FromStr for PortOption {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<PortOption, PolicyError> {
        let (mut ranges, mut protocols) = (Vec::new(), Vec::new());
        for part in text.split(',') {
            let (range, protocol) = part.split_once('/').unzip();
            ranges.push(range.unwrap_or(part));
            protocols.extend(protocol.map(str::parse::<PolicyProtocol>).transpose()?);
        }
        Ok(PortOption {
            ports: ranges.join(",").parse()?,
            protocols,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_needs_format_10() {
        let list = |text: &str| text.parse::<PortList>().unwrap();
        assert_eq!(
            format::pack(&list("80,80")),
            format::pack(&PortRange::one(80))
        );
        let (needed, bytes) = format::pack(&list("443, 80")).unwrap();
        assert_eq!(needed.number(), 10);
        assert_eq!(
            format::unpack::<PortList>(&bytes).unwrap().0.to_string(),
            "80,443"
        );
    }
}
