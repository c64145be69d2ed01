//! Looks for data in a node's volumes.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::Result;
use overlay_docker_api::{Client, Mount, SERVICE_NAME_LABEL, is_network_file_system};

use super::Findings;

/// The number of files of a volume whose times are read.
const MAX_FILES: usize = 10_000;

/// Adds the running tasks' anonymous volumes that have files, and their mounts of network file systems.
pub async fn inspect_mounts(client: &Client, found: &mut Findings) -> Result<()> {
    let daemon = client.daemon().await?;
    for task in client
        .containers(&[("is-task", "true"), ("status", "running")])
        .await?
    {
        if let Some(service) = task
            .labels
            .get(SERVICE_NAME_LABEL)
            .filter(|_| !task.mounts.is_empty())
            && let Some(container) = client.container(&task.id).await?
        {
            // Unlike statfs, this doesn't wait for a server. A table that can't be read shows no remote mounts.
            let table = fs::read_to_string(format!("/proc/{}/mounts", container.state.pid));
            found
                .remote_mounts
                .insert(service.clone(), remote_mounts(&table.unwrap_or_default()));
        }
        for mount in task.mounts {
            // Docker gives such a volume a random id as its name.
            if mount.name.len() == 64
                && mount.name.bytes().all(|byte| byte.is_ascii_hexdigit())
                && let Some(service) = task.labels.get(SERVICE_NAME_LABEL)
                && let Some(dir) = client.volume_dir(&mount.name).await?
                && !matches!(newest_file(daemon.path(&dir)), Ok(None))
            {
                found
                    .anonymous_volumes
                    .insert((service.clone(), mount.destination));
                found
                    .anonymous_volume_ids
                    .insert((service.clone(), mount.name));
            }
        }
    }
    Ok(())
}

/// The mount points of network file systems in a table like /proc/mounts.
fn remote_mounts(table: &str) -> BTreeSet<String> {
    let remote = table.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let path = fields.next()?;
        is_network_file_system(fields.next()?).then(|| path.replace("\\040", " "))
    });
    remote.collect()
}

/// The last change of a file in these mounts, or `None` if this node has none.
pub async fn last_change(client: &Client, mounts: &[Mount]) -> Result<Option<SystemTime>> {
    let (daemon, mut last) = (client.daemon().await?, None);
    for Mount { kind, source, .. } in mounts {
        let path = match kind.as_str() {
            "volume" => client.volume_dir(source).await?,
            _ => Some(source.into()),
        };
        // A plugin's volume has no directory until it is mounted.
        if let Some(path) = path.filter(|path| path.is_absolute()) {
            last = last.max(newest_file(daemon.path(&path))?);
        }
    }
    Ok(last)
}

/// The last change of a file at or below a path. Files that Docker copies from an image keep their times.
fn newest_file(path: PathBuf) -> io::Result<Option<SystemTime>> {
    let (mut pending, mut budget, mut newest) = (VecDeque::from([path]), MAX_FILES, None);
    while let Some(path) = pending.pop_front() {
        let metadata = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if !metadata.is_dir() || budget == 0 {
            newest = newest.max(Some(metadata.modified()?));
            continue;
        }
        for entry in path.read_dir()?.take(budget) {
            pending.push_back(entry?.path());
            budget -= 1;
        }
    }
    Ok(newest)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_network_file_systems_are_remote() {
        let table = ":/export /shared nfs4 rw 0 0\n/dev/sda1 /data ext4 rw 0 0\n\
                     store:/v /my\\040files fuse.glusterfs rw 0 0\npool /media fuse.mergerfs rw 0 0\n";
        assert_eq!(
            Vec::from_iter(remote_mounts(table)),
            ["/my files", "/shared"]
        );
    }

    #[test]
    fn only_files_count_as_data() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let newest = || newest_file(volume.clone()).unwrap();
        assert_eq!(newest(), None);
        fs::create_dir_all(volume.join("base")).unwrap();
        assert_eq!(newest(), None);
        let time = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (name, seconds) in [("base/rows", 9), ("version", 5)] {
            File::create(volume.join(name))
                .unwrap()
                .set_modified(time(seconds))
                .unwrap();
        }
        assert_eq!(newest(), Some(time(9)));
    }
}
