//! Sends test frames until one comes back. The self-test of the uplink, the check of paths and `verify` all ask in this way.

use std::io;
use std::time::Duration;

use tokio::time::timeout;

/// How long to ask before the frames count as lost.
#[derive(Clone, Copy, Debug)]
pub struct Attempts {
    /// How often they are sent.
    pub count: u32,
    /// How long each attempt waits for an answer.
    pub interval: Duration,
}

impl Attempts {
    /// Calls `send` at the start of each attempt. Returns true as soon as `answer` is ready.
    ///
    /// # Errors
    /// Returns the first error of either.
    pub async fn exchange(
        self,
        mut send: impl FnMut() -> io::Result<()>,
        answer: impl Future<Output = io::Result<()>>,
    ) -> io::Result<bool> {
        let mut answer = std::pin::pin!(answer);
        for _ in 0..self.count {
            send()?;
            if let Ok(answered) = timeout(self.interval, &mut answer).await {
                return answered.map(|()| true);
            }
        }
        Ok(false)
    }
}
