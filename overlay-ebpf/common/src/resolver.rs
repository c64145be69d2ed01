//! How the agent answers a container's DNS queries in place of Docker's resolver, in the
//! container's network namespace.

use core::time::Duration;

/// The address of Docker's resolver in every container.
pub const DOCKER: [u8; 4] = [127, 0, 0, 11];
/// The address from which the agent asks Docker's resolver. These queries aren't
/// intercepted.
pub const AGENT: [u8; 4] = [127, 0, 0, 12];

/// The program, which is attached to the container's network namespace.
pub const PROGRAM: &str = "ovl_resolver";
/// `SockMap` with the agent's sockets there.
pub const SOCKETS: &str = "OVL_RESOLVER";
/// The index of the UDP socket.
pub const UDP: u32 = 0;
/// The index of the TCP socket.
pub const TCP: u32 = 1;
/// Added to those indexes, for sockets that only get queries until the [`DEADLINE`]. A container keeps its
/// program for life, and one from before 0.7.0 has neither this offset nor a deadline.
pub const WATCHED: u32 = 2;
/// The index of the UDP socket of a container for which Docker's resolver can stand in. It gets no queries while the
/// agent [is stalled](is_stalled). The programs of release 0.8.0 lack this index.
pub const IMPATIENT_UDP: u32 = 2 * WATCHED;
/// `Array` that all containers' programs share, with one time of `CLOCK_MONOTONIC` in nanoseconds. The agent keeps
/// extending it, so Docker's resolver takes over if the agent hangs. 0 means no deadline.
pub const DEADLINE: &str = "OVL_DNS_UNTIL";
/// How far the agent extends the deadline. This is less than the time after which glibc repeats a query.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The agent extends the deadline when it reads a query, but at most once in this time.
pub const RENEWAL: Duration = Duration::from_millis(25);
/// How long the agent may leave a query unread before it counts as stalled.
pub const STALL: Duration = Duration::from_millis(75);

/// Whether the agent has left a container's earlier query unread for too long. `unread` is the time of the oldest query
/// that it may not have read, which this updates for one that comes `now`. All times are as the [`DEADLINE`].
#[inline(always)]
pub fn is_stalled(unread: &mut u64, deadline: u64, now: u64) -> bool {
    const fn nanos(time: Duration) -> u64 {
        time.as_nanos() as u64
    }
    // The agent may have read the queries until then without extending the deadline again.
    let read_until = deadline.saturating_sub(const { nanos(TIMEOUT) - nanos(RENEWAL) });
    if deadline == 0 || *unread <= read_until {
        *unread = now;
    }
    now.saturating_sub(*unread) > const { nanos(STALL) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of a container's queries, `interval` ms apart, go to an agent that reads them until `freeze` ms.
    fn queries_to_agent(interval: usize, freeze: u64) -> usize {
        const MS: u64 = 1_000_000;
        let (mut unread, mut extended) = (0, 0);
        let gets = |now: &u64| {
            let is_taken = !is_stalled(&mut unread, extended + TIMEOUT.as_nanos() as u64, now * MS);
            if *now < freeze && now * MS - extended >= RENEWAL.as_nanos() as u64 {
                extended = now * MS;
            }
            is_taken
        };
        (1000..3000).step_by(interval).filter(gets).count()
    }

    #[test]
    fn a_running_agent_gets_all_queries_and_a_frozen_one_few() {
        for interval in [1, 10, 24, 25, 26, 50, 500] {
            assert_eq!(
                queries_to_agent(interval, 3000),
                2000_usize.div_ceil(interval)
            );
            let lost = queries_to_agent(interval, 2000) - 1000_usize.div_ceil(interval);
            assert!(
                (1..=100 / interval + 1).contains(&lost),
                "{interval}: {lost}"
            );
        }
    }

    #[test]
    fn without_a_deadline_queries_wait() {
        assert!(!is_stalled(&mut 1, 0, u64::MAX));
    }
}
