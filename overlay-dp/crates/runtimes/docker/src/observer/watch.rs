//! Turns changes in Docker and in the cluster state into the model's inputs.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use overlay_cluster::Cluster;
use overlay_core::policy::PolicyDirection;
use tokio::time::{sleep, timeout};

use super::Observer;
use crate::client::{Client, Event, Events};
use crate::model::{ClusterView, Input};

const TYPES: [&str; 6] = [
    "config",
    "container",
    "network",
    "node",
    "plugin",
    "service",
];
const EVENTS: [&str; 12] = [
    "start",
    "rename",
    "health_status",
    "kill",
    "die",
    "connect",
    "disconnect",
    "create",
    "update",
    "destroy",
    "remove",
    "disable",
];
/// How long Docker may take to start the event stream.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before connecting to Docker again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Follows Docker's event stream, and connects again whenever Docker restarts. A failure is only reported while
/// Docker `is_needed`, because agents also run on hosts without it.
pub async fn follow_docker(
    observer: &Observer,
    is_needed: impl Fn() -> bool,
    submit: impl Fn(Input),
) {
    let client = &observer.client;
    loop {
        let subscribed = subscribe(client).await;
        let failure = subscribed.as_ref().err();
        let was_reported = observer.set_unreachable(failure.filter(|_| is_needed()));
        if was_reported && failure.is_none() {
            tracing::info!("Docker answers again");
        }
        if let Ok(events) = subscribed {
            *observer.tasks_file.lock() = None;
            submit(Input::Connected(true));
            tokio::select! {
                () = read_events(events, &submit) => {}
                () = observer.watch_tasks(&submit) => {}
                () = watch_api(client, &submit) => {}
            }
            submit(Input::ApiClosed);
            submit(Input::Connected(false));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn subscribe(client: &Client) -> Result<Events> {
    // This connects without a request, which tells a missing Docker from another program.
    client.daemon().await?;
    let subscribed = timeout(SUBSCRIBE_TIMEOUT, client.events(&TYPES, &EVENTS)).await;
    let subscribed = subscribed.context("no response in time").flatten();
    subscribed.with_context(|| {
        format!(
            "{} does not answer as Docker does",
            client.socket().display()
        )
    })
}

impl Observer {
    /// Records the result of an attempt to connect, and logs the first failure. Returns whether the previous attempt
    /// had failed.
    fn set_unreachable(&self, error: Option<&anyhow::Error>) -> bool {
        let problem = error.map(|error| {
            format!("{error:#}: start Docker, correct --docker-socket, or use --docker-plugin off")
        });
        let mut unreachable = self.unreachable.lock();
        if let (None, Some(problem)) = (&*unreachable, &problem) {
            tracing::warn!("{problem}");
        }
        std::mem::replace(&mut *unreachable, problem).is_some()
    }
}

/// The parts of the cluster state that the model depends on.
pub fn cluster_view(cluster: &Cluster) -> ClusterView {
    cluster.state(|state| {
        let mut view = ClusterView {
            has_egress_policies: state
                .policies()
                .any(|policy| policy.rule.direction == PolicyDirection::Egress),
            hosts: (state.hosts().count(), state.managers().count()),
            ..ClusterView::default()
        };
        for network in state.networks() {
            let vni = network.vni;
            view.networks
                .push((vni, network.is_swarm() && !state.is_in_use(vni)));
            view.everywhere
                .extend(state.is_everywhere(vni).then_some(vni));
            if let Some(((_, id), ingress)) = network.swarm_ids().zip(state.ingress(vni)) {
                view.with_copies.insert(id.to_owned(), (vni, ingress));
            }
        }
        let copies = state
            .services()
            .filter_map(|service| Some((service.name.clone(), service.swarm.clone()?)));
        view.services.extend(copies);
        view
    })
}

async fn read_events(mut stream: Events, submit: impl Fn(Input)) {
    while let Some(events) = stream.receive().await {
        if events.iter().any(|event| event.scope == "swarm") {
            submit(Input::SwarmCommitted);
        }
        events.into_iter().filter_map(input_for).for_each(&submit);
    }
}

/// Reports each time that Docker closes its idle connections. Never returns.
async fn watch_api(client: &Client, submit: impl Fn(Input)) {
    loop {
        let started = Instant::now();
        // A proxy may close each connection after one request.
        if client.wait_for_close().await.is_ok() && started.elapsed() > RETRY_INTERVAL {
            submit(Input::ApiClosed);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn input_for(event: Event) -> Option<Input> {
    let (action, mut actor) = (event.action, event.actor);
    let container = actor.attributes.remove("container");
    Some(match (event.kind.as_str(), container) {
        ("container", _) if action == "health_status: unhealthy" => {
            Input::ContainerUnhealthy(actor.id)
        }
        ("container", _) => Input::ContainerChanged(actor.id),
        ("network", Some(container)) => Input::ContainerChanged(container),
        ("service", _) => Input::ServiceChanged(actor.attributes.remove("name")?),
        ("node", _) if action == "update" => Input::NodeUpdated,
        // A node that joins or leaves a swarm creates or removes networks.
        _ => Input::SwarmChanged,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::take_events;

    fn containers_in(text: &mut Vec<u8>) -> Vec<String> {
        let inputs = take_events(text).into_iter().filter_map(input_for);
        inputs
            .filter_map(|input| match input {
                Input::ContainerChanged(id) => Some(id),
                _ => None,
            })
            .collect()
    }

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
}
