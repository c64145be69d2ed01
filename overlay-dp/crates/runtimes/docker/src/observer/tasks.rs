//! Reads and watches the file in which Docker keeps this node's tasks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Observer;
use crate::client::worker::{TASKS_FILE, read_tasks};
use crate::model::{Input, Outcome};

/// How often the file's modification time is read.
const STAT_INTERVAL: Duration = Duration::from_millis(200);
/// The same while there is no such file, as outside a swarm.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

impl Observer {
    /// Reads the tasks with these ids.
    pub async fn tasks(&self, ids: BTreeSet<String>) -> Result<Outcome> {
        let path = self.tasks_file().await?;
        let read = move || {
            read_tasks(&path, ids).with_context(|| format!("can't read {}", path.display()))
        };
        spawn_blocking(read).await?.map(Outcome::Tasks)
    }

    /// Reports writes to the file of the daemon that runs now. Never returns.
    pub(super) async fn watch_tasks(&self, submit: impl Fn(Input)) {
        let mut last = None;
        loop {
            let stat = async {
                anyhow::Ok(
                    tokio::fs::metadata(self.tasks_file().await?)
                        .await?
                        .modified()?,
                )
            };
            let modified = stat.await.ok();
            if std::mem::replace(&mut last, modified) != modified {
                submit(Input::TasksChanged);
            }
            sleep(modified.map_or(IDLE_INTERVAL, |_| STAT_INTERVAL)).await;
        }
    }

    async fn tasks_file(&self) -> Result<PathBuf> {
        if let Some(known) = self.tasks_file.lock().clone() {
            return Ok(known);
        }
        let file = self.client.info().await?.docker_root_dir.join(TASKS_FILE);
        let path = self.client.daemon().await?.path(&file);
        Ok(self.tasks_file.lock().insert(path).clone())
    }
}
