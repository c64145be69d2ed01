//! The thread that serves all queries.
//!
//! It is not one of the control plane's, so a flood of queries can neither delay that, nor take more than one CPU.

use std::io;

use overlay_host::sched::set_short_slices;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The running thread. Dropping this ends it with all its tasks.
pub struct DnsThread {
    /// Spawns tasks on the thread.
    pub runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl DnsThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// Fails at the limit for threads or open files.
    pub async fn start() -> io::Result<DnsThread> {
        let (stop, stopped) = oneshot::channel();
        let (started, handle) = oneshot::channel();
        std::thread::Builder::new()
            .name("dns".to_owned())
            .spawn(move || {
                set_short_slices(true);
                match Builder::new_current_thread().enable_all().build() {
                    Ok(runtime) => {
                        let _ = started.send(Ok(runtime.handle().clone()));
                        let _ = runtime.block_on(stopped);
                    }
                    Err(error) => drop(started.send(Err(error))),
                }
            })?;
        Ok(DnsThread {
            runtime: handle.await.map_err(io::Error::other)??,
            _stop: stop,
        })
    }
}
