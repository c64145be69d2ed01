//! The addresses that containers ask for in vain, by ARP or neighbour discovery.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

/// How long a request is remembered.
const LIFETIME: Duration = Duration::from_secs(15);
/// Linux sends three requests for one packet, so this many take more than one failed attempt.
const PERSISTENT: u64 = 7;
/// The most addresses of one container, so that a scan doesn't displace those of others.
const PER_PORT: usize = 8;
/// The most addresses of all containers.
const CAPACITY: usize = 256;

/// A request of the container behind a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asked {
    /// The port.
    pub ifindex: u32,
    /// The address that it wants to reach.
    pub ip: IpAddr,
}

/// The recent requests.
#[derive(Default)]
pub struct Unanswered {
    all: BTreeMap<Asked, Requests>,
    /// No entry expires before this time.
    first_expiry: Option<Instant>,
}

struct Requests {
    last: Instant,
    count: u64,
    /// How many of them [`Unanswered::take_new`] has returned.
    taken: u64,
}

impl Unanswered {
    /// Counts a request that has got no answer.
    pub fn record(&mut self, asked: Asked, now: Instant) {
        // A scan sends thousands of requests a second, so only the first one after an expiry reads all entries.
        if self.first_expiry.is_none_or(|expiry| expiry <= now) {
            self.all
                .retain(|_, requests| now < requests.last + LIFETIME);
            let oldest = self.all.values().map(|requests| requests.last).min();
            self.first_expiry = Some(oldest.unwrap_or(now) + LIFETIME);
        }
        let lowest = Asked {
            ip: Ipv4Addr::UNSPECIFIED.into(),
            ..asked
        };
        let of_port = self
            .all
            .range(lowest..)
            .take_while(|(other, _)| other.ifindex == asked.ifindex);
        if self.all.contains_key(&asked) || self.all.len() < CAPACITY && of_port.count() < PER_PORT
        {
            let first = Requests {
                last: now,
                count: 0,
                taken: 0,
            };
            let requests = self.all.entry(asked).or_insert(first);
            (requests.last, requests.count) = (now, requests.count + 1);
        }
    }

    /// The requests that are repeated again and again.
    pub fn persistent(&self, now: Instant) -> Vec<Asked> {
        let all = self.all.iter();
        all.filter(|(_, requests)| requests.count >= PERSISTENT && now < requests.last + LIFETIME)
            .map(|(asked, _)| *asked)
            .collect()
    }

    /// The requests since the last call, each with their number.
    pub fn take_new(&mut self) -> Vec<(Asked, u64)> {
        let new = self.all.iter_mut().map(|(asked, requests)| {
            (
                *asked,
                requests.count - std::mem::replace(&mut requests.taken, requests.count),
            )
        });
        new.filter(|(_, count)| *count > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_named_while_it_is_asked_for_and_despite_a_scan() {
        let (mut all, start) = (Unanswered::default(), Instant::now());
        let asked = |ifindex, last: u8| Asked {
            ifindex,
            ip: [10, 0, 0, last].into(),
        };
        let at = |seconds| start + Duration::from_secs(seconds);
        for second in 0..60 {
            (0..=255).for_each(|last| all.record(asked(2, last), at(second)));
            assert_eq!(
                all.persistent(at(second)).contains(&asked(1, 9)),
                second >= 7
            );
            all.record(asked(1, 9), at(second));
        }
        assert_eq!(all.take_new()[0], (asked(1, 9), 60));
        assert_eq!(all.take_new(), []);
        assert_eq!(all.persistent(at(59) + LIFETIME), []);
        all.record(asked(2, 99), at(59) + LIFETIME);
        assert_eq!(all.take_new(), [(asked(2, 99), 1)], "the scan has expired");
    }
}
