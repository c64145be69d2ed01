//! Our image on the nodes: where it comes from, and which reference Swarm's tasks use.
//!
//! Swarm pulls a named image before each task, from whatever registry the name implies. For a loaded image, that is
//! a server which nobody meant, and its response would replace our privileged image. Swarm never pulls an id.

use std::time::Duration;

use anyhow::{Result, anyhow};
use overlay_docker::installation::{NAME, NO_REGISTRY};
use overlay_docker_api::{Client, Image, Kind};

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
    let Some(image) = client.image(name).await? else {
        return Ok(None);
    };
    let is_loaded = match origin(name, &image) {
        Origin::Registry => false,
        Origin::Local => true,
        Origin::Unknown(reference) => {
            let found = timeout(REGISTRY_TIMEOUT, client.registry_digest(reference)).await;
            !matches!(found, Ok(Ok(Some(found))) if found == image.id)
        }
    };
    Ok(is_loaded.then_some(image.id))
}

/// The id of an image. It is pulled if it is missing, or if `pulls` is set. As in Swarm, a local one will do if that fails.
pub async fn id(client: &Client, name: &str, pulls: bool) -> Result<String> {
    let is_loaded = name.starts_with("sha256:") || name.starts_with(NO_REGISTRY);
    let mut pulled = Ok(());
    if !is_loaded && (pulls || client.image(name).await?.is_none()) {
        pulled = async { timeout(START_TIMEOUT, client.pull(name)).await? }.await;
    }
    match (client.image(name).await?, pulled) {
        (Some(image), _) => Ok(image.id),
        (None, Ok(())) => Err(anyhow!(
            "this node lacks the image {name}: copy it with 'docker load'"
        )),
        (None, Err(error)) => Err(error.context(format!("can't pull the image {name}"))),
    }
}

/// The name of the image from which `docker run` has started this command, if it has.
pub async fn of_this_command(client: &Client) -> Result<Option<String>> {
    // Docker makes the beginning of the container's id its hostname.
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let id = hostname.trim();
    if std::process::id() != 1 || id.len() != 12 {
        return Ok(None);
    }
    let own = client
        .container(id)
        .await?
        .filter(|own| own.id.starts_with(id));
    Ok(own.map(|own| own.config.image))
}

/// Tags the agent's image. The containerd image store deletes an image whose only tag is built again.
pub async fn retain(client: &Client, id: &str) -> Result<()> {
    client
        .tag_image(id, &format!("{NO_REGISTRY}{NAME}"), INSTALLED_TAG)
        .await
}

/// Removes the tag of [`retain`].
pub async fn release(client: &Client) {
    // Docker may refuse if the image has no other tag, because this process runs from it.
    let _ = client
        .remove(Kind::Image, &format!("{NO_REGISTRY}{NAME}:{INSTALLED_TAG}"))
        .await;
}

fn origin<'a>(name: &str, image: &'a Image) -> Origin<'a> {
    if name.contains('@') {
        return Origin::Registry;
    }
    let mut references = image.repo_digests.iter();
    match references.find(|reference| repository(reference) == repository(name)) {
        None => Origin::Local,
        // The containerd image store lists a digest for each name, which is the image's id.
        Some(reference) if !reference.ends_with(&image.id) => Origin::Registry,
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
        .fold(name, |name, prefix| name.trim_prefix(prefix))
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
            let image = Image {
                id: "sha256:1d".to_owned(),
                repo_digests: Vec::from_iter(digest.map(str::to_owned)),
                ..Image::default()
            };
            assert_eq!(origin(name, &image), expected, "{name}");
        }
    }
}
