//! The file in which a node remembers its installation, even after the agent's container is removed.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use overlay_api::Instance;
use overlay_docker::installation::{Release, Underlay};
use serde::{Deserialize, Serialize};

/// The agents' state on every node.
pub const STATE_DIR: &str = "/var/lib/overlay-dp";
/// The file also marks the state directory as our container's rather than a package's. Release 0.5.0 leaves it empty.
const FILE: &str = "/var/lib/overlay-dp/swarm-install";

/// The file's contents.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The id of the node that the state belongs to. It is empty if the agent has stayed after its node has left.
    pub node: Option<String>,
    /// Docker's data directory, for the time at boot when its API isn't served yet.
    pub docker_dir: Option<PathBuf>,
    /// Whether an agent without state may create a cluster.
    pub may_create: bool,
    /// The last agent that has started.
    pub installed: Option<Installed>,
    /// The global service at that time. Its task doesn't undo an upgrade that is under way.
    pub service: Option<String>,
    /// The service before that one. Its task may still run for some seconds beside its successor.
    pub former_service: Option<String>,
    /// The current service's image, if its task has installed the agent. So a tag that moves starts no upgrade.
    pub service_image: Option<String>,
    /// The last replacement that the service's task has had to undo.
    pub failure: Option<Failure>,
}

/// What an agent's container runs.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Installed {
    /// The id of the release's image.
    pub image_id: String,
    /// The image's name and the operator's options.
    pub release: Release,
    /// Which address the agent uses.
    pub underlay: Underlay,
}

/// A failed replacement of a working agent.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// What has failed to start.
    pub attempt: Installed,
    /// When it has.
    pub time: SystemTime,
    /// Why it has.
    pub error: String,
}

impl Record {
    /// Returns `None` if there is no file. An empty or damaged one has the defaults.
    pub fn load() -> Result<Option<Record>> {
        let bytes = crate::read_if_exists(Path::new(FILE))?;
        Ok(bytes.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_default()))
    }

    /// Changes the file, and creates it if it is missing.
    pub fn change(change: impl FnOnce(&mut Record)) -> Result<()> {
        let before = Record::load()?;
        let mut record = before.clone().unwrap_or_default();
        change(&mut record);
        if before.as_ref() == Some(&record) {
            return Ok(());
        }
        let bytes = serde_json::to_vec(&record)?;
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(STATE_DIR);
        created
            .and_then(|()| overlay_storage::replace_file(Path::new(FILE), &bytes))
            .map(drop)
            .with_context(|| format!("can't write {FILE}"))
    }

    /// Removes the file, and the agent's directories if they are empty.
    pub fn remove(instance: &Instance) {
        let _ = fs::remove_file(FILE);
        for dir in instance
            .run_dir()
            .ancestors()
            .take(2)
            .chain([Path::new(STATE_DIR)])
        {
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_release_0_6_0_wrote_is_read() {
        let file = include_str!("../../../../../../tests/released/8dbaa35b/swarm-install");
        let record: Record = serde_json::from_str(file).unwrap();
        assert_eq!(record.node.unwrap(), "hdebzpo1qi0t0vvrh9n4cwziw");
        assert_eq!(record.service.unwrap(), "6ltuyn4kqjtwtac3fobxab1mw");
        assert_eq!(record.docker_dir.unwrap(), Path::new("/var/lib/docker"));
        let installed = record.installed.unwrap();
        assert_eq!(record.service_image, Some(installed.release.image));
        assert_eq!(
            installed.underlay,
            Underlay::Subnet("192.168.50.0/24".parse().unwrap())
        );
    }
}
