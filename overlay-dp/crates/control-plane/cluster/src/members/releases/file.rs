//! `releases.json`: the release that each other host was last heard with.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::HostRelease;
use crate::members::Members;
use crate::state;

/// The shortest time between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The only writer of the file.
pub struct ReleaseFile {
    dir: PathBuf,
    members: Arc<Members>,
    /// What the file has.
    saved: Arc<Mutex<Vec<HostRelease>>>,
}

impl ReleaseFile {
    /// Gives the stored records to `members`. A damaged file is ignored, because hosts greet again.
    pub fn open(dir: &Path, members: &Arc<Members>) -> Arc<ReleaseFile> {
        let bytes = fs::read(state::releases_path(dir)).unwrap_or_default();
        let saved: Vec<HostRelease> = serde_json::from_slice(&bytes).unwrap_or_default();
        members.releases.merge(saved.clone());
        Arc::new(ReleaseFile {
            dir: dir.to_owned(),
            members: members.clone(),
            saved: Arc::new(saved.into()),
        })
    }

    /// Saves the records whenever they have changed.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.members.releases.changed.notified().await;
            while let Err(error) = self.save().await {
                tracing::warn!(%error, "can't save the releases of other hosts");
                sleep(RETRY_INTERVAL).await;
            }
            sleep(SAVE_INTERVAL).await;
        }
    }

    /// Writes the records if they have changed, unless this host has left the cluster.
    pub async fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.clone().lock_owned().await;
        let (dir, records) = (self.dir.clone(), self.members.release_records());
        let write = move || {
            if records != *saved && state::path(&dir).exists() {
                overlay_storage::replace_file(
                    &state::releases_path(&dir),
                    &serde_json::to_vec(&records)?,
                )?;
                *saved = records;
            }
            Ok(())
        };
        spawn_blocking(write).await?
    }
}
