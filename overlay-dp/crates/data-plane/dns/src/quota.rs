//! Limits the sockets that clients make the agent hold: one for each query that waits for another
//! resolver, and one for each TCP connection. No I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The slots of one client: enough for 1,024 queries that each come on a connection of their own.
const PER_CLIENT: usize = 2048;
/// The last quarter of a pool is reserved for clients that hold fewer slots than this.
const FAIR_SHARE: usize = 64;

/// The slots of all clients.
#[derive(Debug)]
pub struct Pool {
    size: usize,
    used: AtomicUsize,
}

/// One client's share of a [`Pool`].
#[derive(Debug)]
pub struct Quota {
    pool: Arc<Pool>,
    used: AtomicUsize,
}

/// Permission for one query or connection. Dropping it frees the slot.
#[derive(Debug)]
pub struct Slot(Arc<Quota>);

impl Pool {
    /// Creates a pool with `size` slots.
    pub fn new(size: usize) -> Arc<Pool> {
        let used = AtomicUsize::new(0);
        Arc::new(Pool { size, used })
    }

    /// Whether no slot is taken.
    pub fn is_idle(&self) -> bool {
        self.used.load(Ordering::Relaxed) == 0
    }

    /// Creates the quota of another client.
    pub fn quota(self: &Arc<Self>) -> Arc<Quota> {
        let (pool, used) = (Arc::clone(self), AtomicUsize::new(0));
        Arc::new(Quota { pool, used })
    }
}

impl Quota {
    /// Whether this client holds three quarters of its slots or more.
    pub fn is_running_out(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= PER_CLIENT - PER_CLIENT / 4
    }

    /// Takes a slot, unless this client or all together hold too many.
    pub fn take(self: &Arc<Self>) -> Option<Slot> {
        let own = self.used.fetch_add(1, Ordering::Relaxed);
        let all = self.pool.used.fetch_add(1, Ordering::Relaxed);
        let slot = Slot(Arc::clone(self));
        let size = self.pool.size;
        let available = match own < FAIR_SHARE {
            true => size,
            false => size - size / 4,
        };
        (own < PER_CLIENT && all < available).then_some(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.used.fetch_sub(1, Ordering::Relaxed);
        self.0.pool.used.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(pool: &Arc<Pool>) -> Vec<Slot> {
        let quota = pool.quota();
        std::iter::from_fn(|| quota.take()).collect()
    }

    #[test]
    fn a_quota_warns_before_it_is_used_up() {
        let quota = Pool::new(4096).quota();
        let held = Vec::from_iter(std::iter::from_fn(|| {
            (!quota.is_running_out()).then(|| quota.take())?
        }));
        assert_eq!(held.len(), 1536);
    }

    #[test]
    fn greedy_clients_leave_a_share_for_others() {
        let pool = Pool::new(4096);
        let held: Vec<Vec<Slot>> = (0..19).map(|_| take_all(&pool)).collect();
        let counts: Vec<usize> = held.iter().map(Vec::len).collect();
        assert_eq!(counts, [&[2048, 1024][..], &[64; 16], &[0]].concat());
        drop(held);
        assert_eq!(take_all(&pool).len(), 2048);
    }
}
