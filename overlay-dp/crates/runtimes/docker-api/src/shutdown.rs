//! Detects the start of Docker's shutdown.

use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy, sink};
use tokio::time::timeout;

use crate::Client;

/// Docker 20.10 closes a connection after five minutes without a request, and a proxy may do so after
/// ten seconds. That would look like a shutdown.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE: &[u8] = b"OPTIONS /_ping HTTP/1.1\r\nHost: docker\r\n\r\n";

impl Client {
    /// Keeps a connection open, and returns when Docker closes it. That is the first thing that Docker does at a
    /// shutdown, while the event stream lasts until its containers have stopped.
    ///
    /// # Errors
    /// Fails if it can't connect.
    pub async fn wait_for_close(&self) -> Result<()> {
        keep_alive(self.connect().await?).await;
        Ok(())
    }
}

/// Discards the responses. Returns when the stream ends or is reset.
async fn keep_alive(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut responses = sink();
    while stream.write_all(KEEPALIVE).await.is_ok() {
        let closed = copy(&mut stream, &mut responses);
        if timeout(KEEPALIVE_INTERVAL, closed).await.is_ok() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};
    use tokio::time::{Instant, sleep};

    use super::*;

    /// How long the daemon runs. It ends between two requests.
    const UPTIME: Duration = Duration::from_millis(3_600_123);

    async fn time_until_close(daemon: impl AsyncFnOnce(DuplexStream)) -> Duration {
        let (started, (client, server)) = (Instant::now(), duplex(1024));
        let watch = async {
            keep_alive(client).await;
            started.elapsed()
        };
        tokio::join!(watch, timeout(UPTIME, daemon(server))).0
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_timeout_does_not_look_like_a_shutdown() {
        for limit in [10, 300].map(Duration::from_secs) {
            let daemon = async |mut stream: DuplexStream| {
                let mut request = [0; KEEPALIVE.len()];
                while let Ok(Ok(_)) = timeout(limit, stream.read_exact(&mut request)).await {
                    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                }
            };
            assert_eq!(time_until_close(daemon).await, UPTIME, "{limit:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_frozen_daemon_is_seen_with_a_full_buffer() {
        let daemon = async |_stream: DuplexStream| sleep(UPTIME).await;
        assert_eq!(time_until_close(daemon).await, UPTIME);
    }
}
