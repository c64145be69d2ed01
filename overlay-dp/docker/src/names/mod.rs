//! Asks Docker what it doesn't tell plugins: which container an endpoint belongs to, the
//! container's names, and whether Docker still has the recorded networks and endpoints. It may have
//! removed some while the agent or Docker was down.
//!
//! This runs in a task of its own, because the plugin must not ask Docker while Docker waits for
//! its reply. While a container starts, Docker delays replies about it until it has started.

mod container;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use container::Known;

use super::bridge::GatewayBridge;
use super::client::{Attached, take_events};
use super::network::short;
use super::{Plugin, revive};

/// The objects whose events can change what is known about a container.
const TYPES: [&str; 2] = ["container", "network"];
/// Those events.
const EVENTS: [&str; 6] = [
    "start",
    "rename",
    "connect",
    "disconnect",
    "health_status",
    "die",
];
/// How long to wait before connecting to Docker again.
const RETRY: Duration = Duration::from_secs(1);
/// How long Docker may be unreachable before a warning is logged. At boot it starts after the
/// agent.
const STARTING: Duration = Duration::from_secs(120);
/// How soon to ask again for names that Docker didn't know yet.
const AGAIN: Duration = Duration::from_millis(100);
/// How often to compare all records with Docker's.
const PERIOD: Duration = Duration::from_secs(20);
/// What Docker has lacked for this long is gone. Before that, Docker may still be creating it.
const FORGOTTEN: Duration = Duration::from_secs(30);

/// What has been learned from Docker, and which problems have been logged.
#[derive(Default)]
pub(super) struct Watch {
    /// Endpoints whose names are known, with the ids of their containers.
    named: HashMap<String, String>,
    /// Networks, endpoints and addresses that Docker lacks, and since when.
    pub(super) missing: HashMap<String, Instant>,
    /// Endpoints whose container's name is taken or invalid. This has been logged.
    taken: HashSet<String>,
    /// Endpoints whose ports can't be published at the moment. This has been logged.
    pub(super) unpublished: HashSet<String>,
}

/// Runs as long as the agent, and connects to Docker again whenever it restarts.
pub async fn run(plugin: Arc<Plugin>) {
    let mut watch = Watch::default();
    let mut said = false;
    let mut silent_since = Instant::now();
    loop {
        match timeout(RETRY * 10, plugin.client.events(&TYPES, &EVENTS)).await {
            Ok(Ok(events)) => {
                tracing::debug!("connected to Docker");
                said = false;
                watch.named.clear();
                // When Docker starts, it sets the firewall to drop forwarded packets, so check the
                // agent's rules now.
                let _ = plugin.agent.check_firewall().await;
                // In a task of its own, because each call returns only when the container has
                // started, and names must be looked up in the meantime.
                tokio::spawn(revive::run(Arc::clone(&plugin)));
                follow(&plugin, &mut watch, events).await;
                silent_since = Instant::now();
            }
            Ok(Err(error)) => {
                // Don't complain if there are no containers on overlay-dp's networks.
                let wanted = plugin.store.read(|records| !records.endpoints.is_empty());
                if wanted && !said && silent_since.elapsed() > STARTING {
                    tracing::warn!("can't read the names of Docker's containers yet: {error:#}");
                    said = true;
                }
            }
            Err(_) => {}
        }
        sleep(RETRY).await;
    }
}

/// Asks Docker when something changes, and periodically. Returns when the event stream ends.
async fn follow(plugin: &Plugin, watch: &mut Watch, mut events: Incoming) {
    let mut tick = interval(PERIOD);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut text = Vec::new();
    loop {
        let (mut all, mut open) = (false, false);
        for endpoint in plugin.unnamed(watch) {
            open |= !plugin.store.portless.lock().contains(&endpoint);
        }
        tokio::select! {
            frame = events.frame() => match frame {
                Some(Ok(frame)) => {
                    text.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                    for container in containers_in(&mut text) {
                        watch.named.retain(|_, of| *of != container);
                    }
                }
                Some(Err(_)) | None => return,
            },
            () = plugin.news.notified() => {}
            () = sleep(AGAIN), if open => {}
            _ = tick.tick() => all = true,
        }
        if let Err(error) = plugin.ask_docker(watch, all).await {
            tracing::debug!("Docker: {error:#}");
        }
    }
}

/// The ids of the containers in all complete lines, which are removed from `text`.
fn containers_in(text: &mut Vec<u8>) -> Vec<String> {
    take_events(text)
        .into_iter()
        .map(|event| match event.actor.attributes.get("container") {
            Some(container) => container.clone(),
            None => event.actor.id,
        })
        .collect()
}

impl Watch {
    /// Whether Docker has lacked something for so long that it must be gone.
    pub(super) fn is_forgotten(&mut self, what: &str, lacks: bool) -> bool {
        if !lacks {
            self.missing.remove(what);
            return false;
        }
        let since = *self
            .missing
            .entry(what.to_owned())
            .or_insert_with(Instant::now);
        since.elapsed() >= FORGOTTEN
    }
}

impl Plugin {
    /// The endpoints that have joined a container whose name isn't known yet.
    fn unnamed(&self, watch: &Watch) -> Vec<String> {
        self.store.read(|records| {
            let joined = records
                .endpoints
                .iter()
                .filter(|(_, endpoint)| endpoint.sandbox.is_some());
            let unnamed = joined.filter(|(id, _)| !watch.named.contains_key(*id));
            unnamed.map(|(id, _)| id.clone()).collect()
        })
    }

    /// Asks Docker about the networks that have endpoints without names, or about all of them.
    async fn ask_docker(&self, watch: &mut Watch, all: bool) -> Result<()> {
        let unnamed: HashSet<String> = self.unnamed(watch).into_iter().collect();
        let (networks, endpoints) = self
            .store
            .read(|records| (records.networks.clone(), records.endpoints.clone()));
        for (id, network) in &networks {
            let here = || {
                endpoints
                    .iter()
                    .filter(|(_, endpoint)| endpoint.network == *id)
            };
            if !all && !here().any(|(id, _)| unnamed.contains(id)) {
                continue;
            }
            let found = self.client.network(id).await?;
            // Swarm's objects are only recorded once Docker has them, and their addresses are
            // soon given to others.
            if watch.is_forgotten(id, found.is_none()) || (network.swarm && found.is_none()) {
                tracing::info!(docker = %short(id), "Docker no longer has this network");
                self.forget_network(id).await?;
            }
            let Some(found) = found else { continue };
            let containers = found.containers.unwrap_or_default();
            let attached: HashMap<&str, (&str, &Attached)> = containers
                .iter()
                .map(|(container, it)| (it.endpoint_id.as_str(), (container.as_str(), it)))
                .collect();
            let mut wanted = Vec::new();
            for (id, endpoint) in here() {
                let there = attached.get(id.as_str());
                let has_joined = network.swarm && endpoint.sandbox.is_some();
                if watch.is_forgotten(id, there.is_none()) || (has_joined && there.is_none()) {
                    tracing::info!(docker = %short(id), ips = ?endpoint.ips, "Docker no longer has this endpoint: its addresses are released");
                    self.forget_endpoint(id).await?;
                }
                if let Some((container, it)) = there
                    && (unnamed.contains(id) || all)
                {
                    wanted.push((id, endpoint, *container, *it));
                }
            }
            let asked = wanted
                .into_iter()
                .map(|(id, endpoint, container, it)| self.ask_for(id, endpoint, container, it));
            let answers = join_all(asked).await;
            let is_bridged = |known: &Known| known.endpoint.bridged && known.name.pid.is_some();
            let bridge = match answers.iter().flatten().flatten().any(is_bridged) {
                true => self.gateway_bridge().await?,
                false => GatewayBridge::default(),
            };
            for answer in answers {
                let taken = match answer {
                    Ok(Some(mut known)) => {
                        let interface = || bridge.interface_of(&known.container);
                        known.name.bridge = is_bridged(&known).then(interface);
                        self.take_name(watch, known).await
                    }
                    Ok(None) => Ok(()),
                    Err(error) => Err(error),
                };
                // It stays unnamed, so it is asked for again. The others must not wait for it.
                if let Err(error) = taken {
                    tracing::debug!("Docker: {error:#}");
                }
            }
        }
        if all {
            self.publish_again(watch).await;
            self.forget_addresses(watch)?;
        }
        let ids: HashSet<&String> = endpoints.keys().collect();
        watch.named.retain(|id, _| ids.contains(id));
        // Read the records again: there may be new endpoints by now.
        let is_there = |id: &String| {
            self.store
                .read(|records| records.endpoints.contains_key(id))
        };
        self.store.portless.lock().retain(is_there);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_read_line_by_line_as_they_come() {
        let mut text = br#"{"Type":"container","Action":"rename","Actor":{"ID":"c1","Attributes":{"name":"x"}}}
{"Type":"network","Action":"connect","Actor":{"ID":"n1","Attributes":{"container":"c2"}}}
no event
{"Type":"cont"#
            .to_vec();
        assert_eq!(containers_in(&mut text), ["c1", "c2"]);
        assert_eq!(text, br#"{"Type":"cont"#);
        text.extend_from_slice(b"ainer\",\"Actor\":{\"ID\":\"c3\"}}\n");
        assert_eq!(containers_in(&mut text), ["c3"]);
        assert!(text.is_empty());
    }

    #[test]
    fn what_is_missing_is_forgotten_later() {
        let mut watch = Watch::default();
        assert!(!watch.is_forgotten("a", true));
        let long_ago = Instant::now().checked_sub(FORGOTTEN).unwrap();
        watch.missing.insert("a".to_owned(), long_ago);
        assert!(watch.is_forgotten("a", true));
        assert!(!watch.is_forgotten("a", false));
        assert!(!watch.is_forgotten("a", true), "it was there again");
    }
}
