//! Lookups while dockerd is stalled. They may wait, but the stall must not change their answers.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;

use super::deployment::Deployment;
use super::names::identify_all;
use super::report::Differences;
use super::sockets::{DIRECT, Query, USUAL};

/// After five seconds, the agent would drain the node's tasks, and Docker's gossip would drop them.
const STALL: Duration = Duration::from_secs(2);
/// The time before a stall, in which cached answers expire, and the node recovers from the last one.
const PAUSE: Duration = Duration::from_secs(3);

/// Only one group stalls a daemon at a time.
static STALLING: Mutex<()> = Mutex::new(());

/// Stalls a node in both swarms. Each of our answers must be the one from before the stall, which
/// has been compared with the reference, or that of Docker's resolver in the same container.
pub fn compare(ours: &Deployment, reference: &Deployment, node: usize) -> Result<Differences> {
    let (clients, names) = (ours.clients(), ours.plan.names());
    let lookups: Vec<_> = (clients.iter().filter(|client| client.node == node))
        .flat_map(|client| names.iter().map(move |name| (client, name)))
        .collect();
    let send = |source| -> Result<Vec<Query>> {
        let lookups = lookups.iter();
        lookups
            .map(|(client, name)| client.namespace.query(source, name))
            .collect()
    };
    let receive = |queries: Vec<Query>| {
        Vec::from_iter(queries.into_iter().map(|query| {
            let answer = query.addresses().map(|ips| identify_all(ours, ips));
            answer.map_err(|error| error.to_string())
        }))
    };

    let _guard = STALLING.lock();
    let dockers_before = receive(send(DIRECT)?);
    let before = receive(send(USUAL)?);
    sleep(PAUSE);
    let during = receive(ours.swarm.nodes[node].while_stalled(|| {
        reference.swarm.nodes[node].while_stalled(|| send(USUAL).inspect(|_| sleep(STALL)))
    })?);
    let after = receive(send(USUAL)?);
    let dockers = receive(send(DIRECT)?);

    let mut differences = Differences::new();
    for (index, (client, name)) in lookups.iter().enumerate() {
        let [before, during, after, dockers] =
            [&before, &during, &after, &dockers].map(|answers| &answers[index]);
        let is_expected = |answer| answer == before || answer == dockers;
        // Late gossip may change Docker's own answer meanwhile.
        if *dockers == dockers_before[index] && !(is_expected(during) && is_expected(after)) {
            differences.insert(
                format!("{name} in {}", client.name),
                format!(
                    "the stall has changed the answer\n    before: {before:?}\n    during: {during:?}\n    \
                     after: {after:?}\n    Docker's resolver in our swarm: {dockers:?}"
                ),
            );
        }
    }
    Ok(differences)
}
