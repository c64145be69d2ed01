//! Tells the service manager (`sd_notify`) what the agent is doing, that it needs more time, and
//! when services that wait for it may start. Without a service manager, this does nothing.

use std::fs;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use overlay_api::Instance;
use sd_notify::NotifyState;

use super::{Expelled, Signals};

/// Time limit for each step of a start. If it takes longer, it hangs, and the service manager may
/// end it.
const STEP: Duration = Duration::from_secs(300);

/// How long a failed start waits before it ends, if the previous one failed for the same reason.
const REST: Duration = Duration::from_secs(10);

/// How long the event loop may be unresponsive before the service manager restarts the agent.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the descriptors in the service manager's store.
const STORED: &str = "resolver";

/// Whether a service manager runs the agent.
pub fn is_there() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Reports that a step of the start begins.
pub fn begins(step: &str) {
    begins_within(step, STEP);
}

/// Reports that a step begins which may take up to `limit`.
pub fn begins_within(step: &str, limit: Duration) {
    let limit = u32::try_from(limit.as_micros()).unwrap_or(u32::MAX);
    tell(&[
        NotifyState::Status(step),
        NotifyState::ExtendTimeoutUsec(limit),
    ]);
}

/// Lets services start that wait for the agent.
pub fn ready(status: &str) {
    tell(&[NotifyState::Status(status), NotifyState::Ready]);
}

/// Reports that the agent is attached.
pub fn attached(instance: &Instance, name: &str) {
    let _ = fs::remove_file(instance.failure_file());
    ready(&format!("attached as {name}"));
}

/// Starts the service manager's watchdog, and resets it each time that `ping` returns. The unit can't
/// start it, because an agent that still waits for its uplink may have reported that it is ready.
pub async fn feed_watchdog<F: Future>(ping: impl Fn() -> F) {
    let timeout = u32::try_from(WATCHDOG_TIMEOUT.as_micros()).unwrap_or(u32::MAX);
    tell(&[NotifyState::WatchdogUsec(timeout)]);
    while is_there() {
        ping().await;
        tell(&[NotifyState::Watchdog]);
        tokio::time::sleep(WATCHDOG_TIMEOUT / 6).await;
    }
}

/// Sets the text that `systemctl status` shows, even after the agent has ended.
pub fn status(status: &str) {
    tell(&[NotifyState::Status(status)]);
}

/// Reports why the agent ends, after the error was printed. The service manager then logs lines of
/// its own and restarts the agent at once. If the reason is the same as last time, this waits for a
/// while first, so that it stays the last line of the log, and the log doesn't fill up.
pub async fn failed(instance: &Instance, error: &anyhow::Error) {
    if !is_there() || error.is::<Expelled>() {
        return;
    }
    let reason = format!("{error:#}");
    status(&reason);
    let file = instance.failure_file();
    if fs::read_to_string(&file).is_ok_and(|last| last == reason) {
        if let Ok(mut signals) = Signals::new() {
            let _ = tokio::time::timeout(REST, signals.received()).await;
        }
        return;
    }
    let dir = file.parent().map_or(Ok(()), fs::create_dir_all);
    if let Err(error) = dir.and_then(|()| fs::write(&file, reason)) {
        tracing::debug!(%error, "can't save the reason for the next start");
    }
}

/// Has the service manager keep descriptors for the next agent. It closes them unless one follows.
pub fn store(descriptors: &[BorrowedFd<'_>]) {
    let state = [NotifyState::FdStore, NotifyState::FdName(STORED)];
    if let Err(error) = sd_notify::notify_with_fds(&state, descriptors) {
        tracing::warn!(%error, "can't pass sockets to the service manager");
    }
}

/// Takes what the last agent has [stored](store). The service manager closes its copies, so that none
/// outlives a failed start.
pub fn take_stored() -> Vec<OwnedFd> {
    let passed = overlay_host::inherited::take_descriptors();
    if !passed.is_empty() {
        tell(&[NotifyState::FdStoreRemove, NotifyState::FdName(STORED)]);
    }
    let stored = passed.into_iter().filter(|(_, name)| name == STORED);
    stored.map(|(descriptor, _)| descriptor).collect()
}

fn tell(news: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(news) {
        tracing::debug!(%error, "can't notify the service manager");
    }
}
