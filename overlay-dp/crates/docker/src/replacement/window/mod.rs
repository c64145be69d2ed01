//! A window: the moments in which nodes are paused, so that Swarm has only one choice for a new task.
//!
//! A paused node keeps its tasks, and has a label that tells our pause from an operator's. Whoever finds that label
//! without a living holder of the lock completes the turn, and activates the nodes.

mod lock;
pub(super) mod plan;

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use overlay_docker_api::{Client, Node};
use tokio::time::sleep;

use super::{SAVED_LABEL, Saved, Workload};
use lock::Lock;
use plan::{Action, Planner};

const POLL_INTERVAL: Duration = Duration::from_millis(60);
/// How long Swarm may refuse requests, as it does while it elects a leader.
const ERROR_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of nodes that are paused or activated at the same time.
const PARALLEL_UPDATES: usize = 16;

/// Takes the turns that are due in any service, for about two seconds.
///
/// # Errors
/// Fails if Swarm refuses an update, or keeps failing. In the latter case, nodes stay paused until [`recover`] runs.
pub async fn open(client: &Client) -> Result<()> {
    Lock::wait(client).await?;
    let Some(lock) = Lock::acquire(client).await? else {
        return Ok(());
    };
    let mut window = Window {
        client,
        lock,
        planner: Planner::default(),
        started: Instant::now(),
        refused: Vec::new(),
    };
    let mut last_success = Instant::now();
    loop {
        match window.advance().await {
            Ok(true) => break,
            Ok(false) => last_success = Instant::now(),
            Err(error) if last_success.elapsed() > ERROR_TIMEOUT => return Err(error),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    window.lock.release().await?;
    window.refused.pop().map_or(Ok(()), |(_, error)| Err(error))
}

/// Waits for the end of an open window, or closes that of a killed process.
///
/// # Errors
/// Same as [`open`].
pub async fn recover(client: &Client) -> Result<()> {
    if Lock::wait(client).await? || client.nodes().await?.iter().any(Node::has_pause_label) {
        open(client).await?;
    }
    Ok(())
}

/// The services whose updates a window would disturb. The next tasks of a replicated one would go to the only active
/// node. When a node becomes active, Swarm at once replaces its outdated global tasks, even in an update that has failed.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn disturbed_services(client: &Client, nodes: &[Node]) -> Result<Vec<Workload>> {
    let mut services = client.services(&[]).await?;
    services.retain(|service| {
        let status = &service.update_status;
        (status.is_running() || status.is_paused() && service.spec.replicas().is_none())
            && Saved::of(&service.spec).is_none_or(|saved| saved.homes.is_empty())
    });
    let mut all = Workload::read(client, services, nodes).await?;
    all.retain(Workload::has_outdated_tasks);
    Ok(all)
}

struct Window<'a> {
    client: &'a Client,
    lock: Lock<'a>,
    planner: Planner,
    started: Instant,
    /// The names of the services whose updates Swarm has refused, each with the error.
    refused: Vec<(String, anyhow::Error)>,
}

impl Window<'_> {
    /// Takes one step. Returns true if the window is closed, or belongs to someone else now.
    async fn advance(&mut self) -> Result<bool> {
        let client = self.client;
        let (nodes, mut services) = (
            client.nodes().await?,
            client.services(&[("label", SAVED_LABEL)]).await?,
        );
        services.retain(|service| {
            Saved::of(&service.spec)
                .is_some_and(|saved| !saved.homes.is_empty() && saved.stopped.is_none())
                && self
                    .refused
                    .iter()
                    .all(|(name, _)| *name != service.spec.name)
        });
        let all = Workload::read(client, services, &nodes).await?;
        if !self.lock.renew().await? {
            return Ok(true);
        }
        match self.planner.next(&all, &nodes, self.started.elapsed())? {
            Action::Wait => {}
            Action::Activate(ids) => {
                activate_only(client, &nodes, |node| ids.contains(&*node.id)).await?
            }
            Action::Update(updates) => {
                activate_only(client, &nodes, |_| false).await?;
                for update in updates {
                    if !self.lock.renew().await? {
                        return Ok(true);
                    }
                    if let Err(error) = update.apply(client).await {
                        // If Swarm answers, and the service is unchanged, then another attempt would fail too.
                        let name = &update.spec().name;
                        if client
                            .service(name)
                            .await?
                            .is_some_and(|now| now.version == update.service.version)
                        {
                            self.refused.push((
                                name.clone(),
                                error.context(format!("can't update service '{name}'")),
                            ));
                        }
                    }
                }
            }
            Action::Close => return activate_only(client, &nodes, |_| true).await.map(|()| true),
        }
        Ok(false)
    }
}

/// Pauses the other nodes first. Nodes that an operator has paused or drained stay as they are.
async fn activate_only(
    client: &Client,
    nodes: &[Node],
    is_wanted: impl Fn(&Node) -> bool,
) -> Result<()> {
    for pauses in [true, false] {
        let mut updates = Vec::new();
        for node in nodes {
            let is_due = if pauses {
                node.is_active && !node.is_paused_by_us()
            } else {
                node.has_pause_label()
            };
            if is_due && is_wanted(node) != pauses {
                updates.push(client.pause_node(&node.id, pauses));
            }
        }
        stream::iter(updates)
            .buffer_unordered(PARALLEL_UPDATES)
            .try_collect::<()>()
            .await?;
    }
    Ok(())
}
