//! DNS names in egress policies, as in Kubernetes' NPEP-133.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// The maximum length of a name, without the final dot (RFC 1035, section 2.3.4).
const MAX_NAME: usize = 253;
const MAX_LABEL: usize = 63;

/// The addresses that a container has resolved, by the pattern that the names match.
pub type Resolved = BTreeMap<DomainPattern, BTreeSet<IpAddr>>;

/// A name such as `api.example.com`, or all names below one, such as `*.example.com`. It is in lower
/// case, and has no final dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DomainPattern(String);

impl DomainPattern {
    /// Returns `None` unless the text is such a pattern, with at least two labels besides the `*`.
    pub fn parse(text: &str) -> Option<DomainPattern> {
        let text = text.trim_suffix('.');
        let name = text.trim_prefix("*.");
        let is_label = |label: &str| {
            let is_valid = |it: u8| it.is_ascii_alphanumeric() || matches!(it, b'-' | b'_');
            (1..=MAX_LABEL).contains(&label.len()) && label.bytes().all(is_valid)
        };
        let is_name = name.contains('.') && name.split('.').all(is_label);
        (is_name && text.len() <= MAX_NAME && name.parse::<IpAddr>().is_err())
            .then(|| DomainPattern(text.to_ascii_lowercase()))
    }

    /// The pattern that matches only this name, if there is one.
    pub fn exactly(name: &str) -> Option<DomainPattern> {
        DomainPattern::parse(name).filter(|_| !name.starts_with('*'))
    }

    /// The only name that it matches, unless it has a wildcard.
    pub fn name(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|name| !name.starts_with('*'))
    }

    /// Whether it matches a name in lower case, without the final dot, in which each dot ends a label.
    /// The `*` stands for one or more labels.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_prefix('*') {
            Some(suffix) => name.len() > suffix.len() && name.ends_with(suffix),
            None => name == self.0,
        }
    }
}

impl fmt::Display for DomainPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_all_names_below_its_domain() {
        let matches = |pattern, name| DomainPattern::parse(pattern).unwrap().matches(name);
        for name in ["www.example.com", "a.b.example.com"] {
            assert!(matches("*.Example.com.", name), "{name}");
            assert!(!matches("example.com", name), "{name}");
        }
        for name in ["example.com", "badexample.com", "www.example.com.evil.org"] {
            assert!(!matches("*.example.com", name), "{name}");
        }
        assert!(matches("API.example.com.", "api.example.com"));
    }

    #[test]
    fn other_patterns_are_refused() {
        let long = format!("{}.com", "a".repeat(64));
        for text in [
            "",
            "*",
            "*.com",
            "com",
            "a*.b.com",
            "a.*.com",
            "a..com",
            "a b.com",
            "ä.com",
            "192.0.2.1",
            "a.com:443",
            &long,
        ] {
            assert_eq!(DomainPattern::parse(text), None, "{text}");
        }
        assert_eq!(DomainPattern::exactly("*.example.com"), None);
    }
}
