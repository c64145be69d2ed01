//! Objects as plain JSON, for those that are written back and must keep the fields that we don't know.

use anyhow::{Context as _, Result};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::swarm::check;
use super::{Client, filters};

/// A string, or an empty one for anything else.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The items of an array, or none for anything else.
pub fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map_or(&[][..], Vec::as_slice).iter()
}

/// A user's text as a part of a path.
pub fn escape(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

impl Client {
    /// Lists the objects of a kind, such as `tasks`, that match Docker's filters.
    pub async fn list(&self, kind: &str, wanted: Value) -> Result<Vec<Value>> {
        let all: Option<Option<_>> = self.get(&format!("/{kind}?{}", filters(&wanted))).await?;
        Ok(all
            .with_context(|| format!("can't list Docker's {kind}"))?
            .unwrap_or_default())
    }

    /// Reads an object by its id or name. Returns `None` if it doesn't exist.
    pub async fn object(&self, kind: &str, name: &str) -> Result<Option<Value>> {
        let suffix = if matches!(kind, "containers" | "images") {
            "/json"
        } else {
            ""
        };
        self.get(&format!("/{kind}/{}{suffix}", escape(name))).await
    }

    /// Sends a request that changes something, and returns the response.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let (status, response) = self.change(Method::POST, path, Some(body)).await?;
        check(status, &response)?;
        Ok(serde_json::from_slice(&response).unwrap_or_default())
    }

    /// Stores the `Spec` of one of Swarm's objects. Fails if the object has changed since it was read.
    pub async fn update(&self, kind: &str, object: &Value) -> Result<()> {
        let path = format!(
            "/{kind}/{}/update?version={}",
            text(&object["ID"]),
            object["Version"]["Index"]
        );
        self.post(&path, &object["Spec"]).await.map(drop)
    }

    /// Removes an object, even a running container. Succeeds if it doesn't exist.
    pub async fn remove(&self, kind: &str, name: &str) -> Result<()> {
        match self
            .change(
                Method::DELETE,
                &format!("/{kind}/{}?force=1", escape(name)),
                None,
            )
            .await?
        {
            (404, _) => Ok(()),
            (status, response) => check(status, &response),
        }
    }
}
