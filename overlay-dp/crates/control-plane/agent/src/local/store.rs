//! The [`LocalState`] in memory, and a thread that writes its changes to the journal. So the event
//! loop never waits for the disk, and changes that arrive together share one fsync.

use std::ops::Deref;
use std::path::Path;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use tokio::sync::oneshot;

use super::journal::JournalFile;
use super::{Change, LocalState};

/// The pause before a write that has failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Is called on the writer's thread after each write.
type Observer = Box<dyn FnMut(&LocalState) + Send>;

/// The state and its writer. Dropping this waits until all changes are written.
pub struct Store {
    state: LocalState,
    jobs: mpsc::Sender<Job>,
    /// Dropped after `jobs`, which ends the thread.
    _writer: Writer,
}

/// The outcome of a write. If this is dropped, an error is only logged.
pub struct Saved(oneshot::Receiver<Result<()>>);

enum Job {
    Write(Vec<Change>, oneshot::Sender<Result<()>>),
    Observe(Observer),
}

struct Writer(Option<JoinHandle<()>>);

impl Store {
    /// Opens the journal in `dir`, or creates it.
    ///
    /// # Errors
    /// Returns an error if the file can't be created, read, parsed or written.
    pub fn open(dir: &Path) -> Result<Store> {
        let file = JournalFile::open(dir)?;
        let state = file.state.clone();
        let (jobs, queue) = mpsc::channel();
        let thread = std::thread::Builder::new().name("journal".to_owned());
        let thread = thread.spawn(move || write_all(file, &queue))?;
        Ok(Store {
            state,
            jobs,
            _writer: Writer(Some(thread)),
        })
    }

    /// Applies changes in memory at once, and writes them in the background. If that fails, they
    /// stay in effect, and the write is retried.
    pub fn change(&mut self, changes: Vec<Change>) -> Saved {
        let (done, saved) = oneshot::channel();
        for change in &changes {
            self.state.apply(change.clone());
        }
        let _ = self.jobs.send(Job::Write(changes, done));
        Saved(saved)
    }

    /// Has the writer call `observer` now, and after each later write.
    pub fn observe(&self, observer: impl FnMut(&LocalState) + Send + 'static) {
        let _ = self.jobs.send(Job::Observe(Box::new(observer)));
    }
}

impl Deref for Store {
    type Target = LocalState;

    fn deref(&self) -> &LocalState {
        &self.state
    }
}

impl Saved {
    /// Waits until the changes have been written.
    ///
    /// # Errors
    /// Returns an error if these changes are not on disk.
    pub async fn wait(self) -> Result<()> {
        self.0.await.context("the journal's thread has ended")?
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.0.take().map(JoinHandle::join);
    }
}

fn write_all(mut file: JournalFile, queue: &mpsc::Receiver<Job>) {
    let mut observer: Observer = Box::new(|_| {});
    while let Some(first) = next_job(&mut file, queue) {
        let (mut batch, mut waiting) = (Vec::new(), Vec::new());
        for job in std::iter::once(first).chain(queue.try_iter()) {
            match job {
                Job::Write(changes, done) => {
                    batch.extend(changes);
                    waiting.push(done);
                }
                Job::Observe(new) => observer = new,
            }
        }
        let error = match batch.is_empty() {
            true => None,
            false => file.write(&batch).err().map(|error| format!("{error:#}")),
        };
        observer(&file.state);
        for done in waiting {
            let result = error.clone().map_or(Ok(()), |error| Err(anyhow!(error)));
            if let Err(Err(error)) = done.send(result) {
                tracing::error!("{error}");
            }
        }
    }
}

/// Waits for the next job. Until then, and once more at the end, retries what could not be written.
fn next_job(file: &mut JournalFile, queue: &mpsc::Receiver<Job>) -> Option<Job> {
    while file.is_behind {
        let waited = match queue.recv_timeout(RETRY_INTERVAL) {
            Ok(job) => return Some(job),
            Err(waited) => waited,
        };
        // The first failure has been reported.
        let _ = file.rewrite();
        if waited == mpsc::RecvTimeoutError::Disconnected {
            return None;
        }
    }
    queue.recv().ok()
}
