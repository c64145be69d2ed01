//! A single namespace, for tests that need no hosts and no router.

use std::ops::Deref;

use anyhow::Result;

use crate::ns::Ns;
use crate::remove::LabId;

/// A namespace that is a lab of its own. Dropping it removes it, with everything that runs in it.
#[derive(Debug)]
pub struct TempNs {
    ns: Ns,
    _id: LabId,
}

impl TempNs {
    /// Creates an empty namespace whose loopback interface is up.
    ///
    /// # Errors
    /// Returns an error if this process isn't root.
    pub fn new(label: &str) -> Result<TempNs> {
        let id = LabId::claim()?;
        let ns = Ns::create(id.as_str(), label)?;
        Ok(TempNs { ns, _id: id })
    }
}

impl Deref for TempNs {
    type Target = Ns;

    fn deref(&self) -> &Ns {
        &self.ns
    }
}
