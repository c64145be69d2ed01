//! `cluster backup` and `cluster restore`.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal as _, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::Method;
use overlay_api::Instance;
use overlay_api::client::{agent_runs, fetch};
use overlay_api::container::is_agents_container;
use overlay_cluster::BACKUP_MAGIC;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use tempfile::NamedTempFile;

use super::print;

/// Maximum size of a backup, in bytes: four times what managers can send each other.
const MAX_SIZE: u64 = 256 << 20;
/// How long a named pipe may be without a reader.
const READER_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a backup goes.
enum Output {
    /// Standard output, which must get nothing else.
    Stdout,
    /// A pipe or a device.
    Stream(File),
    /// A new file, which replaces the path once it is complete. Only its owner may read it.
    Replace(NamedTempFile, PathBuf),
}

/// Writes a backup.
pub(super) async fn backup(instance: &Instance, json: bool, path: &Path) -> Result<()> {
    let failed = || format!("can't write {}", path.display());
    // Open it first: there is no point in getting a backup that can't be saved.
    let output = Output::open(path).with_context(failed)?;
    let bytes = fetch(instance, Method::GET, "/v1/cluster/backup", None::<&()>).await?;
    let is_stdout = matches!(output, Output::Stdout);
    output.write(&bytes).with_context(failed)?;
    if is_stdout {
        return Ok(());
    }
    if is_agents_container() && is_disposable(path) {
        eprintln!(
            "warning: {} is inside the agent's container, and is lost at its next upgrade: use \
             'docker exec overlay-dp overlay-dp cluster backup - > FILE'",
            path.display()
        );
    }
    let size = bytes.len();
    print(json, &serde_json::json!({ "bytes": size }), || {
        format!("{}: {size} bytes", path.display())
    })
}

/// Whether a file in the agent's container is outside the directories that it shares with its node.
fn is_disposable(path: &Path) -> bool {
    fs::canonicalize(path).is_ok_and(|file| {
        file.is_file()
            && !["/var/lib/overlay-dp", "/run"]
                .iter()
                .any(|dir| file.starts_with(dir))
    })
}

impl Output {
    fn open(path: &Path) -> Result<Output> {
        const TERMINAL: &str =
            "a backup holds the cluster's key, and this is a terminal: redirect it";
        let existing = match fs::metadata(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            found => found.ok(),
        };
        if path == "-" || existing.as_ref().is_some_and(is_stdout) {
            ensure!(!io::stdout().is_terminal(), TERMINAL);
            return Ok(Output::Stdout);
        }
        let target = match existing {
            None => std::path::absolute(path)?,
            Some(it) if it.file_type().is_fifo() || it.file_type().is_char_device() => {
                let stream = open_stream(path)?;
                ensure!(!stream.is_terminal(), TERMINAL);
                return Ok(Output::Stream(stream));
            }
            Some(it) => {
                let is_replaceable = it.is_file()
                    && (it.len() == 0 || read_magic(&mut File::open(path)?)? == BACKUP_MAGIC);
                ensure!(
                    is_replaceable,
                    "it exists and is no backup: choose another name"
                );
                // A symbolic link stays one.
                fs::canonicalize(path)?
            }
        };
        let dir = target.parent().context("it is not a file's name")?;
        Ok(Output::Replace(NamedTempFile::new_in(dir)?, target))
    }

    fn write(self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Output::Stdout => io::stdout()
                .write_all(bytes)
                .and_then(|()| io::stdout().flush()),
            Output::Stream(mut stream) => stream.write_all(bytes),
            Output::Replace(mut file, path) => {
                file.write_all(bytes)?;
                file.as_file().sync_all()?;
                file.persist(&path)?;
                path.parent()
                    .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
            }
        }
    }
}

/// Whether this is the file behind standard output, as `/dev/stdout` is.
fn is_stdout(file: &Metadata) -> bool {
    let own = io::stdout().as_fd().try_clone_to_owned();
    let own = own.and_then(|fd| File::from(fd).metadata());
    own.is_ok_and(|own| (own.dev(), own.ino()) == (file.dev(), file.ino()))
}

fn open_stream(path: &Path) -> Result<File> {
    let mut options = OpenOptions::new();
    // With O_CREAT the kernel refuses another user's pipe in /tmp (fs.protected_fifos).
    options.write(true).create(true).truncate(false).mode(0o600);
    options.custom_flags((OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed());
    let begun = Instant::now();
    loop {
        match options.open(path) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => {
                let may_wait = begun.elapsed() < READER_TIMEOUT;
                ensure!(
                    may_wait,
                    "nothing reads from this pipe: start the reader first"
                );
                std::thread::sleep(READER_TIMEOUT / 250);
            }
            opened => {
                let stream = opened?;
                fcntl_setfl(&stream, OFlags::empty())?;
                return Ok(stream);
            }
        }
    }
}

fn read_magic(file: &mut File) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.take(BACKUP_MAGIC.len() as u64)
        .read_to_end(&mut head)?;
    Ok(head)
}

/// Stores a backup, from which the next start creates the cluster again.
pub(super) async fn restore(
    instance: &Instance,
    json: bool,
    path: &Path,
    force: bool,
) -> Result<()> {
    check_no_member(instance, path).await?;
    let backup = read(path).with_context(|| format!("can't read {}", path.display()))?;
    let what = overlay_cluster::describe_backup(&backup)?;
    if !force {
        overlay_cluster::check_backup_is_current(&backup).await?;
    }
    // An agent may have been started meanwhile, and would take the backup for restored.
    check_no_member(instance, path).await?;
    let (dir, target) = (instance.state_dir(), instance.restore_file());
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let stored = created.and_then(|()| overlay_storage::replace_file(&target, &backup));
    stored.with_context(|| format!("can't write {}", target.display()))?;
    print(json, &serde_json::json!({ "backup": what }), || {
        format!(
            "{what}\nThe next 'overlay-dp attach' or 'swarm install' on this host starts the \
             cluster from this backup."
        )
    })
}

async fn check_no_member(instance: &Instance, path: &Path) -> Result<()> {
    let is_inside = fs::canonicalize(path).is_ok_and(|it| it.starts_with(instance.state_dir()));
    let caution = match is_inside {
        true => "; that removes this backup, so first copy it to another directory",
        false => "",
    };
    if agent_runs(instance).await || instance.is_starting() {
        bail!(
            "an agent is running here: stop it first, or to leave its current cluster, run \
             'overlay-dp detach --force'{caution}"
        );
    }
    ensure!(
        overlay_cluster::stored(&instance.cluster_dir())?.is_none(),
        "this host is a member of a cluster: leave it first with 'overlay-dp detach \
         --force'{caution}"
    );
    Ok(())
}

/// Reads a backup, but only the first bytes of anything else.
fn read(path: &Path) -> Result<Vec<u8>> {
    const TOO_LARGE: &str = "it is larger than any backup: give a file that 'cluster backup' wrote";
    let mut file = match path == "-" {
        true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
        false => File::open(path)?,
    };
    ensure!(
        !file.is_terminal(),
        "it is a terminal: redirect a backup to it"
    );
    let mut bytes = read_magic(&mut file)?;
    if bytes == BACKUP_MAGIC {
        ensure!(file.metadata()?.len() <= MAX_SIZE, TOO_LARGE);
        file.take(MAX_SIZE).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= MAX_SIZE, TOO_LARGE);
    }
    Ok(bytes)
}
