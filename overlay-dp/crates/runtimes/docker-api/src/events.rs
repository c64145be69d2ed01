//! Docker's event stream, which has one JSON object in each line.

use std::collections::HashMap;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::Deserialize;

/// An open event stream.
pub struct Events {
    body: Incoming,
    /// The beginning of the next line.
    text: Vec<u8>,
}

impl Events {
    pub(crate) fn new(body: Incoming) -> Events {
        let text = Vec::new();
        Events { body, text }
    }

    /// Waits for one or more events. Returns `None` once the stream has ended.
    pub async fn receive(&mut self) -> Option<Vec<Event>> {
        loop {
            let frame = self.body.frame().await?.ok()?;
            self.text.extend(frame.data_ref().into_iter().flatten());
            let events = take_events(&mut self.text);
            if !events.is_empty() {
                return Some(events);
            }
        }
    }
}

/// One event.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Event {
    /// The kind of object, such as `container`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// What has happened, such as `update`.
    pub action: String,
    /// `swarm` for a change that Swarm's managers have committed, and `local` otherwise.
    #[serde(rename = "scope")]
    pub scope: String,
    /// The object.
    pub actor: Actor,
}

/// The object that an event is about.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "Attributes")]
    pub attributes: HashMap<String, String>,
}

/// The events in all complete lines, which are removed from `text`.
pub fn take_events(text: &mut Vec<u8>) -> Vec<Event> {
    let Some(end) = text.iter().rposition(|byte| *byte == b'\n') else {
        return Vec::new();
    };
    let lines: Vec<u8> = text.drain(..=end).collect();
    let lines = lines.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| serde_json::from_slice(line).ok())
        .collect()
}
