//! Waits for deadlines that may be absent.

use tokio::time::{Instant, sleep_until};

/// Waits until a deadline. Without one, this never completes. Cancel safe.
pub async fn wait_until(deadline: Option<impl Into<Instant>>) {
    match deadline.map(Into::into) {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
