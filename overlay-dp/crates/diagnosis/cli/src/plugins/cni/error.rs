//! Error codes of CNI 1.1 (section 5, "Error"). From 100 on they are the plugin's own.

use std::fmt;

use overlay_api::Unavailable;

#[derive(Debug)]
pub struct Error {
    pub code: u32,
    pub msg: String,
    pub details: String,
}

pub type Result<T> = std::result::Result<T, Error>;

pub const VERSION: u32 = 1;
pub const UNSUPPORTED: u32 = 2;
pub const NO_CONTAINER: u32 = 3;
pub const ENVIRONMENT: u32 = 4;
pub const IO: u32 = 5;
pub const DECODE: u32 = 6;
pub const CONFIG: u32 = 7;
pub const TRY_AGAIN: u32 = 11;
/// STATUS: ADD would fail.
pub const NOT_AVAILABLE: u32 = 50;
/// STATUS: ADD would fail, and the connectivity of existing containers may be limited.
pub const LIMITED: u32 = 51;
/// The agent has refused the request.
pub const REFUSED: u32 = 100;
/// CHECK: the attachment differs from the result of ADD.
pub const CHANGED: u32 = 101;

impl Error {
    pub fn new(code: u32, msg: impl Into<String>) -> Error {
        Error {
            code,
            msg: msg.into(),
            details: String::new(),
        }
    }

    pub fn details(mut self, details: impl fmt::Display) -> Error {
        self.details = details.to_string();
        self
    }

    /// For an error that the agent has returned.
    pub fn refused(error: &anyhow::Error) -> Error {
        let code = match error.is::<Unavailable>() {
            true => TRY_AGAIN,
            false => REFUSED,
        };
        Error::new(code, format!("{error:#}"))
    }
}
