//! The errors that clients recognise.

/// Status 503: the request fails now, and may succeed in a moment.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// Status 409: the object can't be removed, because something still uses it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InUse(pub String);

/// The running agent is too old for this program, so the client has not sent the request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(pub String);
