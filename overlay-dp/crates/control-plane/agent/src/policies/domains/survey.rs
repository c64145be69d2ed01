//! Finds out which of the allowed addresses are still needed. Programs such as nginx resolve a name only once.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use overlay_netfilter::conntrack::{self, Filter};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::cache::Cache;
use crate::dns::{Resolver, Servers};

/// How many names are looked up at the same time.
const CONCURRENCY: usize = 32;
/// How long all lookups together may take. The first of the host's resolvers has two seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Names, each with the resolvers to ask.
pub type Names = HashSet<(Servers, String)>;
/// The addresses and TTLs of those names for which the resolvers had an answer.
pub type Answers = HashMap<(Servers, String), Vec<(IpAddr, u32)>>;

/// The current use of addresses.
#[derive(Default)]
pub struct Survey {
    /// Addresses that had expired at this time may be removed.
    time: u64,
    asked: Names,
    answers: Answers,
    /// By client and server: true if they have an open connection, false if all are closed.
    connections: HashMap<(IpAddr, IpAddr), bool>,
}

/// Looks up names.
pub async fn look_up(resolver: Arc<Resolver>, names: Names) -> Answers {
    let resolver = &resolver;
    look_up_once(
        names,
        |servers| resolver.locate(servers),
        |(servers, name)| async move { resolver.look_up(&servers, &name).await },
    )
    .await
}

/// Asks once for each name and list of servers. podman's containers all have different [`Servers`],
/// which usually turn out to have the same addresses.
async fn look_up_once<L, A>(
    names: Names,
    locate: impl Fn(Servers) -> L,
    ask: impl Fn((Vec<IpAddr>, String)) -> A,
) -> Answers
where
    L: Future<Output = Option<Vec<IpAddr>>>,
    A: Future<Output = Option<Vec<(IpAddr, u32)>>>,
{
    let (locate, ask, asked) = (&locate, &ask, &Mutex::new(HashMap::new()));
    let lookups = stream::iter(names).map(|(servers, name)| async move {
        let query = (locate(servers.clone()).await?, name.clone());
        let answer = asked
            .lock()
            .entry(query.clone())
            .or_insert_with(|| ask(query).shared())
            .clone();
        Some(((servers, name), answer.await?))
    });
    lookups
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(LOOKUP_TIMEOUT))
        .flat_map(stream::iter)
        .collect()
        .await
}

impl Survey {
    /// Looks up the names that had expired addresses at `time`, and reads the connections of `sources`.
    ///
    /// # Errors
    /// Fails if conntrack can't be read.
    pub async fn run(
        resolver: Arc<Resolver>,
        time: u64,
        asked: Names,
        sources: HashSet<IpAddr>,
    ) -> io::Result<Survey> {
        let answers = look_up(resolver, asked.clone()).await;
        let mut survey = Survey {
            time,
            asked,
            answers,
            ..Survey::default()
        };
        spawn_blocking(move || {
            conntrack::for_each_with_state(Filter::All, |flow, is_open| {
                if sources.contains(&flow.from.ip()) {
                    *survey
                        .connections
                        .entry((flow.from.ip(), flow.to.ip()))
                        .or_default() |= is_open;
                }
            })?;
            Ok(survey)
        })
        .await?
    }

    /// Renews and removes the addresses of a container. Returns whether anything has changed.
    pub fn apply(&self, cache: &mut Cache, servers: &Servers, sources: &[IpAddr]) -> bool {
        let (mut has_changed, mut unanswered) = (false, HashSet::new());
        for name in Vec::from_iter(cache.expired_names(self.time).cloned()) {
            let key = (servers.clone(), name);
            match self
                .answers
                .get(&key)
                .map(|addresses| cache.insert(&key.1, addresses, self.time))
            {
                Some(Ok(is_renewed)) => has_changed |= is_renewed,
                // A resolver outage must not cut off a program that has already resolved the name.
                _ => unanswered.extend(self.asked.contains(&key).then_some(key.1)),
            }
        }
        let state_of = |ip| {
            sources
                .iter()
                .filter_map(|own| self.connections.get(&(*own, ip)))
                .max()
        };
        has_changed |= cache.prolong(self.time, |name, ip| {
            unanswered.contains(name) || state_of(ip).is_some()
        });
        cache.sweep(self.time, |ip| state_of(ip) == Some(&true)) || has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn containers_with_the_same_servers_share_a_lookup() {
        let server_of = |servers: &Servers| {
            IpAddr::from([192, 0, 2, u8::from(*servers == Servers::OfPodman(0))])
        };
        let names = (0..100).map(|port| (Servers::OfPodman(port), "api.example".to_owned()));
        let queries = &Mutex::new(0);
        let answers = look_up_once(
            names.collect(),
            |servers| async move { Some(vec![server_of(&servers)]) },
            |(servers, _)| async move {
                *queries.lock() += 1;
                tokio::task::yield_now().await;
                Some(vec![(servers[0], 60)])
            },
        )
        .await;
        assert_eq!((*queries.lock(), answers.len()), (2, 100));
        for ((servers, _), addresses) in answers {
            assert_eq!(addresses, [(server_of(&servers), 60)]);
        }
    }

    #[test]
    fn an_address_stays_while_its_name_has_it_or_it_is_used() {
        let ip = |last| IpAddr::from([192, 0, 2, last]);
        let (servers, client) = (Servers::Outside(Vec::new()), ip(100));
        let key = |name: &str| (servers.clone(), name.to_owned());
        let mut cache = Cache::default();
        for (last, name) in (1..).zip(["same", "moved", "used", "outage", "unlisted"]) {
            cache.insert(name, &[(ip(last), 1)], 0).unwrap();
        }
        let mut survey = Survey {
            time: 1000,
            asked: ["same", "moved", "used", "outage"].map(key).into(),
            answers: [
                (key("same"), vec![(ip(1), 1)]),
                (key("moved"), vec![(ip(6), 1)]),
                (key("used"), vec![]),
            ]
            .into(),
            connections: [((client, ip(3)), false), ((ip(101), ip(2)), true)].into(),
        };
        let mut allowed_after = |survey: &Survey| {
            assert!(survey.apply(&mut cache, &servers, &[client]));
            Vec::from_iter((1..=6).filter(|last| cache.names_of(ip(*last)).next().is_some()))
        };
        assert_eq!(allowed_after(&survey), [1, 3, 4, 6]);
        (survey.time, survey.connections) = (2000, HashMap::new());
        assert_eq!(allowed_after(&survey), [1, 4, 6]);
    }
}
