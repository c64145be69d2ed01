//! Loads the resolver's program, of which each container needs a copy.

use std::sync::Arc;

use anyhow::Result;
use overlay_bpf::ResolverProgram;
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

/// Keeps one program loaded in advance, so that the next container doesn't have to wait for it. Loads
/// run one after the other, because each holds all of the kernel's BTF in memory.
#[derive(Clone, Default)]
pub struct Programs(Arc<Mutex<Option<JoinHandle<Result<ResolverProgram>>>>>);

impl Programs {
    /// Returns a program, and starts to load the next.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses the program.
    pub async fn take(&self) -> Result<ResolverProgram> {
        let load = || spawn_blocking(ResolverProgram::load);
        let mut next = self.0.lock().await;
        let program = next.take().unwrap_or_else(load).await??;
        *next = Some(load());
        Ok(program)
    }
}
