//! The images of a node.

use anyhow::{Result, bail};
use hyper::Method;
use serde::Deserialize;
use serde_json::Value;

use crate::client::{Client, Kind, check, escape};
use crate::containers::Config;
use crate::object::null_as_default;

/// An image, as in `docker image inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    /// Its id, which begins with `sha256:`.
    pub id: String,
    /// Its references of the form `NAME@DIGEST`.
    #[serde(deserialize_with = "null_as_default")]
    pub repo_digests: Vec<String>,
    /// What its containers inherit.
    #[serde(deserialize_with = "null_as_default")]
    pub config: Config,
}

impl Client {
    /// Returns `None` if this node has no such image.
    pub async fn image(&self, name: &str) -> Result<Option<Image>> {
        self.inspect(Kind::Image, name).await
    }

    /// Gives an image a further name.
    pub async fn tag_image(&self, id: &str, repository: &str, tag: &str) -> Result<()> {
        let path = format!("/images/{id}/tag?repo={}&tag={tag}", escape(repository));
        let (status, body) = self.change(Method::POST, &path, None).await?;
        check(status, &body)
    }

    /// Asks the registry in a reference for the image's digest.
    pub async fn registry_digest(&self, reference: &str) -> Result<Option<String>> {
        let path = format!("/distribution/{}/json", escape(reference));
        let found: Value = self.get(&path).await?.unwrap_or_default();
        Ok(found["Descriptor"]["digest"].as_str().map(str::to_owned))
    }

    /// Pulls an image. There is no time limit.
    pub async fn pull(&self, image: &str) -> Result<()> {
        // Without a tag, Docker would pull all of them.
        let has_tag = image
            .rsplit('/')
            .next()
            .is_some_and(|name| name.contains(':'));
        let tag = if has_tag { "" } else { "&tag=latest" };
        let path = format!("/images/create?fromImage={}{tag}", escape(image));
        let (status, body) = self.exchange(Method::POST, &path, None).await?;
        check(status, &body)?;
        for message in serde_json::Deserializer::from_slice(&body).into_iter::<Value>() {
            if let Some(error) = message?["errorDetail"]["message"].as_str() {
                bail!("{error}");
            }
        }
        Ok(())
    }
}
