//! `--if-not-exists`, which every `create` and `add` takes.

use anyhow::Result;
use clap::Args;
use overlay_api::Instance;
use overlay_api::client::post;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Lets a script run again.
#[derive(Clone, Copy, Debug, Args)]
pub struct Repeat {
    /// Succeed without a change if an equal one exists; if it differs, fail and say how
    #[arg(long)]
    if_not_exists: bool,
}

impl Repeat {
    /// Sends the request that creates an object at `path`.
    pub async fn create<A: DeserializeOwned>(
        self,
        instance: &Instance,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A> {
        let uri = match self.if_not_exists {
            true => &format!("{path}?if_not_exists=true"),
            false => path,
        };
        post(instance, uri, body).await
    }
}
