//! What an operator's monitoring sees of an agent: its log and its metrics.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result};

use crate::lab::Host;

impl Host {
    /// The log of all agents that have run here.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Its agent's metrics, in Prometheus' text format.
    ///
    /// # Errors
    /// Returns an error if the agent doesn't answer.
    pub fn metrics(&self) -> Result<String> {
        let socket = format!("/run/overlay-dp/{}/api.sock", self.instance);
        let mut stream = UnixStream::connect(&socket).context(socket)?;
        stream.write_all(b"GET /v1/metrics HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let (_, body) = text.split_once("\r\n\r\n").context("no head")?;
        Ok(body.to_owned())
    }
}
