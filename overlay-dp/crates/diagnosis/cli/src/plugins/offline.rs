//! Detaches a container while no agent runs.

use std::path::Path;

use overlay_api::Instance;
use overlay_host::{Error, Netlink, Netns};

/// Deletes a container's interface if its peer belongs to the agent. The next agent finds that the
/// port is gone, and tells the cluster. Does nothing if the network namespace is gone, because the
/// interface went with it.
///
/// # Errors
/// Fails if the kernel refuses.
pub async fn detach(instance: &Instance, netns: &Path, ifname: &str) -> Result<(), Error> {
    let Some(inside) = Netns::open_if_present(netns)? else {
        return Ok(());
    };
    let host = Netlink::new()?;
    let link = host.container_link(&inside, ifname).await?;
    let Some(peer) = link.and_then(|link| link.peer_index) else {
        return Ok(());
    };
    let ours = host.links_owned_by(&instance.owner()).await?;
    if ours.iter().any(|link| link.index == peer) {
        host.delete_container_link(&inside, ifname).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_namespace_that_cant_be_opened_is_not_gone() {
        let (instance, dir) = (Instance::new("test").unwrap(), tempfile::tempdir().unwrap());
        let netns = dir.path().join("netns");
        assert!(detach(&instance, &netns, "eth0").await.is_ok());
        std::os::unix::fs::symlink(&netns, &netns).unwrap();
        assert!(detach(&instance, &netns, "eth0").await.is_err());
    }
}
