//! The error for an object that can't be removed yet.

use std::fmt;

/// Something still uses the object. Clients recognise this error by its status, 409.
#[derive(Debug)]
pub struct InUse(pub String);

impl fmt::Display for InUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InUse {}
