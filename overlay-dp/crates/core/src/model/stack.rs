//! The Swarm stack or Compose project that a container belongs to.

use serde::{Deserialize, Serialize};

use super::{check_name, is_same_name};

/// An endpoint's stack or Compose project. Its service's name doesn't show that: `a_b_c` may belong
/// to `a`, to `a_b`, or to neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stack {
    /// Docker has yet to return the container's labels, or a release before 0.9.0 has stored the endpoint.
    #[default]
    Unknown,
    /// It belongs to none that a policy could name.
    None,
    /// It belongs to the one with this name: see [`check_name`].
    Named(String),
}

impl Stack {
    /// The stack of a container whose labels are known.
    pub fn new(name: Option<&str>) -> Stack {
        let valid = name.filter(|name| check_name(name).is_ok());
        valid.map_or(Stack::None, |name| Stack::Named(name.to_owned()))
    }

    /// Its name, if it has one.
    pub const fn name(&self) -> Option<&String> {
        match self {
            Stack::Named(name) => Some(name),
            Stack::Unknown | Stack::None => None,
        }
    }

    /// Whether it is known to have this name, in any case.
    pub fn is(&self, name: &str) -> bool {
        self.name().is_some_and(|own| is_same_name(own, name))
    }

    /// Whether it has this name, or is unknown.
    pub fn may_be(&self, name: &str) -> bool {
        *self == Stack::Unknown || self.is(name)
    }
}
