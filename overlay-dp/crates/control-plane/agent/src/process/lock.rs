//! The locks that allow only one agent per instance and network namespace.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use overlay_api::Instance;
use overlay_api::container::{STANDBY_MESSAGE, is_agents_container};
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};

/// How long the locks may outlive a killed agent. A child process that it was just starting has copies
/// of its descriptors until `exec`.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The locks that an agent holds while it runs. The kernel releases them when it dies.
pub struct Lock {
    _instance: OwnedFd,
    /// Allows only one agent per network namespace. Abstract Unix sockets belong to a namespace.
    _namespace: UnixListener,
}

/// Locks the instance and the network namespace. In the container of `swarm install`, this waits for as long as
/// another agent runs: an upgrade starts the new container first, to shorten the time without an agent.
pub async fn lock(instance: &Instance) -> Result<Lock> {
    let held = if is_agents_container() {
        wait_for_instance(instance).await?
    } else {
        lock_instance(instance)?
    };
    let namespace = retry(lock_namespace).inspect_err(|_| {
        // No agent of this instance has been here, so its directory is new.
        if !instance.pin_dir().exists() {
            let _ = fs::remove_dir_all(instance.run_dir());
        }
    })?;
    Ok(Lock {
        _instance: held,
        _namespace: namespace,
    })
}

async fn wait_for_instance(instance: &Instance) -> Result<OwnedFd> {
    let mut is_first = true;
    loop {
        if let Some(held) = try_lock_instance(instance)? {
            return Ok(held);
        }
        if std::mem::take(&mut is_first) {
            tracing::info!("{STANDBY_MESSAGE}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn lock_namespace() -> Result<UnixListener> {
    let address = SocketAddr::from_abstract_name(Instance::NAMESPACE_LOCK)?;
    UnixListener::bind_addr(&address).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => anyhow!(
            "another instance's agent is running in this network namespace, and there can be only \
             one: to run several hosts on one machine, give each its own network namespace"
        ),
        _ => anyhow!("can't lock the network namespace: {error}"),
    })
}

/// Locks only the instance.
pub fn lock_instance(instance: &Instance) -> Result<OwnedFd> {
    retry(|| {
        try_lock_instance(instance)?.with_context(|| {
            format!(
                "an agent is already running here (instance '{}'): see 'overlay-dp status'",
                instance.name()
            )
        })
    })
}

/// Blocks the thread, which has nothing else to do without the lock.
fn retry<T>(try_lock: impl Fn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match try_lock() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Returns `None` if another process has the lock.
fn try_lock_instance(instance: &Instance) -> Result<Option<OwnedFd>> {
    let dir = instance.run_dir();
    let mut builder = fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o711)
        .create(&dir)
        .with_context(|| format!("can't make {}", dir.display()))?;
    // The files in there have their own permissions. Earlier agents made the directory accessible
    // to root only.
    for dir in dir.ancestors().take(2) {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o711))
            .with_context(|| format!("can't set the permissions of {}", dir.display()))?;
    }
    let path = instance.lock_file();
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = open(&path, flags, Mode::from_raw_mode(0o600))
        .with_context(|| format!("can't open {}", path.display()))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("can't lock {}", path.display())),
    }
}
