//! Remembers which resolvers are silent, so that a dead one doesn't delay every lookup. No I/O.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How often a silent resolver gets a copy of a query, to see whether it is back.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// What is known about the resolvers in resolv.conf.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    servers: HashMap<SocketAddr, State>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Replied { at: Instant },
    Silent { probe_at: Instant },
}

/// Where one query goes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The resolvers in the order in which they are asked.
    pub order: Vec<SocketAddr>,
    /// The silent resolvers that get a copy at once. The client doesn't wait for these.
    pub probes: Vec<SocketAddr>,
}

impl Silence {
    /// Keeps the order of `servers`, except that silent ones come last.
    pub fn plan(&mut self, servers: &[SocketAddr], now: Instant) -> Plan {
        self.servers.retain(|server, _| servers.contains(server));
        let (mut order, mut silent, mut probes) = (Vec::new(), Vec::new(), Vec::new());
        for server in servers {
            let Some(State::Silent { probe_at }) = self.servers.get_mut(server) else {
                order.push(*server);
                continue;
            };
            silent.push(*server);
            if *probe_at <= now {
                *probe_at = now + PROBE_INTERVAL;
                probes.push(*server);
            }
        }
        order.extend(silent);
        probes.retain(|server| Some(server) != order.first());
        Plan { order, probes }
    }

    /// Records any reply, even a refusal.
    pub fn replied(&mut self, server: SocketAddr, now: Instant) {
        self.servers.insert(server, State::Replied { at: now });
    }

    /// Records that the reply to a query is overdue. If the resolver has replied to others since
    /// that one was `sent`, only this name is slow.
    pub fn overdue(&mut self, server: SocketAddr, sent: Instant) {
        let silent = State::Silent { probe_at: sent };
        let state = self.servers.entry(server).or_insert(silent);
        if matches!(state, State::Replied { at } if *at < sent) {
            *state = silent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(1);

    fn servers() -> [SocketAddr; 2] {
        [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 53)))
    }

    #[test]
    fn a_silent_resolver_comes_last_and_is_probed_until_it_replies() {
        let ([a, b], now) = (servers(), Instant::now());
        let mut silence = Silence::default();
        silence.replied(a, now);
        silence.overdue(a, now + MOMENT);
        let now = now + 2 * MOMENT;
        for (at, probes) in [
            (now, &[a][..]),
            (now + MOMENT, &[]),
            (now + PROBE_INTERVAL, &[a]),
        ] {
            let plan = silence.plan(&[a, b], at);
            assert_eq!((&plan.order[..], &plan.probes[..]), (&[b, a][..], probes));
        }
        silence.replied(a, now);
        assert_eq!(silence.plan(&[a, b], now).order, [a, b]);
    }

    #[test]
    fn one_slow_name_does_not_make_a_resolver_silent() {
        let ([a, b], now) = (servers(), Instant::now());
        let mut silence = Silence::default();
        silence.replied(a, now + MOMENT);
        silence.overdue(a, now);
        assert_eq!(silence.plan(&[a, b], now).order, [a, b]);
    }

    #[test]
    fn if_all_are_silent_each_is_still_asked() {
        let ([a, b], now) = (servers(), Instant::now());
        let mut silence = Silence::default();
        silence.overdue(a, now);
        silence.overdue(b, now);
        let plan = silence.plan(&[a, b], now);
        assert_eq!((plan.order, plan.probes), (vec![a, b], vec![b]));
    }
}
