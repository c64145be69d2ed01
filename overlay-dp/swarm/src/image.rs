//! Our image on the nodes: where it comes from, and which reference Swarm's tasks use.
//!
//! Swarm pulls a named image before each task, from whatever registry the name implies. For a loaded image, that is
//! a server which nobody meant, and its response would replace our privileged image. Swarm never pulls an id.

use std::time::Duration;

use anyhow::{Result, anyhow};
use overlay_docker::client::{Client, escape, items, text};
use overlay_docker::installation::{NAME, NO_REGISTRY};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::START_TIMEOUT;

/// The tag of the image that the node's agent runs.
const INSTALLED_TAG: &str = "installed";
/// How long a registry may take to say whether it has an image.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a local image has come from.
#[derive(Debug, PartialEq)]
enum Origin<'a> {
    /// It was pulled from the registry in its name, or pushed there.
    Registry,
    /// It was built or loaded.
    Local,
    /// Docker doesn't say. It is the registry's image if that has this reference.
    Unknown(&'a str),
}

/// The reference with which tasks run an image that was built or loaded. `None` for an image from a registry.
pub async fn loaded_reference(client: &Client, name: &str) -> Result<Option<String>> {
    // Unlike an id, the name is the same in both of Docker's image stores, and for each architecture.
    if name.starts_with(NO_REGISTRY) {
        return Ok(Some(name.to_owned()));
    }
    let Some(image) = client.object("images", name).await? else {
        return Ok(None);
    };
    let is_loaded = match origin(name, &image) {
        Origin::Registry => false,
        Origin::Local => true,
        Origin::Unknown(reference) => {
            let path = format!("/distribution/{}/json", escape(reference));
            let found = timeout(REGISTRY_TIMEOUT, client.get::<Value>(&path)).await;
            !matches!(found, Ok(Ok(Some(found))) if found["Descriptor"]["digest"] == image["Id"])
        }
    };
    Ok(is_loaded.then(|| text(&image["Id"]).to_owned()))
}

/// The id of an image. It is pulled if it is missing, or if `pulls` is set. As in Swarm, a local one will do if that fails.
pub async fn id(client: &Client, name: &str, pulls: bool) -> Result<String> {
    let is_loaded = name.starts_with("sha256:") || name.starts_with(NO_REGISTRY);
    let mut pulled = Ok(());
    if !is_loaded && (pulls || client.object("images", name).await?.is_none()) {
        pulled = async { timeout(START_TIMEOUT, client.pull(name)).await? }.await;
    }
    match (client.object("images", name).await?, pulled) {
        (Some(image), _) => Ok(text(&image["Id"]).to_owned()),
        (None, Ok(())) => Err(anyhow!(
            "this node lacks the image {name}: copy it with 'docker load'"
        )),
        (None, Err(error)) => Err(error.context(format!("can't pull the image {name}"))),
    }
}

/// Tags the agent's image. The containerd image store deletes an image whose only tag is built again.
pub async fn retain(client: &Client, id: &str) -> Result<()> {
    let repository = escape(&format!("{NO_REGISTRY}{NAME}"));
    let path = format!("/images/{id}/tag?repo={repository}&tag={INSTALLED_TAG}");
    client.post(&path, &json!({})).await.map(drop)
}

/// Removes the tag of [`retain`].
pub async fn release(client: &Client) {
    // Docker may refuse if the image has no other tag, because this process runs from it.
    let _ = client
        .remove("images", &format!("{NO_REGISTRY}{NAME}:{INSTALLED_TAG}"))
        .await;
}

fn origin<'a>(name: &str, image: &'a Value) -> Origin<'a> {
    if name.contains('@') {
        return Origin::Registry;
    }
    let mut references = items(&image["RepoDigests"]).map(text);
    match references.find(|reference| repository(reference) == repository(name)) {
        None => Origin::Local,
        // The containerd image store lists a digest for each name, which is the image's id.
        Some(reference) if !reference.ends_with(text(&image["Id"])) => Origin::Registry,
        // That is podman's prefix for local images, and port 443 of a node serves its web sites.
        Some(_) if name.starts_with("localhost/") => Origin::Local,
        Some(reference) => Origin::Unknown(reference),
    }
}

/// A reference without its tag or digest, in Docker's short form.
fn repository(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or_default();
    let name = match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    };
    ["index.docker.io/", "docker.io/", "library/"]
        .iter()
        .fold(name, |name, prefix| {
            name.strip_prefix(prefix).unwrap_or(name)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_digest_of_the_same_repository_proves_a_registry() {
        for (name, digest, expected) in [
            ("localhost/dp:1", None, Origin::Local),
            ("sha256:1d", Some("dp@sha256:1d"), Origin::Local),
            ("dp:1", Some("example.com/dp@sha256:d1"), Origin::Local),
            (
                "localhost/dp:1",
                Some("localhost/dp@sha256:1d"),
                Origin::Local,
            ),
            (
                "example.com:5000/dp",
                Some("example.com:5000/dp@sha256:d1"),
                Origin::Registry,
            ),
            (
                "docker.io/library/dp:1",
                Some("dp@sha256:d1"),
                Origin::Registry,
            ),
            ("dp:1@sha256:1d", None, Origin::Registry),
            (
                "dp:1",
                Some("dp@sha256:1d"),
                Origin::Unknown("dp@sha256:1d"),
            ),
        ] {
            let image = json!({"Id": "sha256:1d", "RepoDigests": Vec::from_iter(digest)});
            assert_eq!(origin(name, &image), expected, "{name}");
        }
    }
}
