//! How a host that isn't in a cluster joins or makes one.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use overlay_cluster::{Cluster, Config, Event, Start};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Content, Join, JoinSecret, address, warn_once};

/// Pause before the next attempt.
const RETRY: Duration = Duration::from_secs(2);

/// A running member of the cluster.
type Started = (Cluster, mpsc::Receiver<Event>);

/// Joins the cluster that the Secret names. If there is none, makes one and writes it to the
/// Secret. Tries until it succeeds.
pub async fn start(secret: &JoinSecret, config: &Config) -> Started {
    let mut told = String::new();
    loop {
        match attempt(secret, config).await {
            Ok(Some(started)) => return started,
            // Somebody else has made a cluster. Join that one.
            Ok(None) => continue,
            Err(error) => warn_once(
                &mut told,
                format!("no member of a cluster yet, trying again: {error:#}"),
            ),
        }
        sleep(RETRY).await;
    }
}

async fn attempt(secret: &JoinSecret, config: &Config) -> Result<Option<Started>> {
    let content = secret.read().await?;
    let Some(join) = content.join.clone() else {
        return begin(secret, config, content).await;
    };
    // This host's disk is empty, so it is no longer the manager that the Secret names.
    let me = address(config.vtep, config.control_port);
    let is_other = |address: &&String| **address != me;
    let others: Vec<String> = join.addresses.iter().filter(is_other).cloned().collect();
    if others.is_empty() {
        tracing::warn!("this host was the cluster's only manager, and has lost its state");
        return begin(secret, config, content).await;
    }
    if others.len() < join.addresses.len() {
        let left = Join {
            token: join.token.clone(),
            addresses: others.clone(),
        };
        secret.write(content, &left).await?;
    }
    let mut problems = Vec::new();
    for addr in others {
        let token = join.token.clone();
        match Cluster::start(config.clone(), Start::Join { addr, token }).await {
            Ok(started) => return Ok(Some(started)),
            Err(error) => problems.push(error.to_string()),
        }
    }
    bail!("{}", problems.join("; "))
}

/// Makes a cluster. Returns `None` if somebody else was faster.
async fn begin(secret: &JoinSecret, config: &Config, content: Content) -> Result<Option<Started>> {
    let started = Cluster::start(config.clone(), Start::New).await?;
    let cluster = &started.0;
    let written = async {
        let join = Join {
            token: cluster.token(false).await?,
            addresses: vec![address(config.vtep, config.control_port)],
        };
        secret.write(content, &join).await
    };
    let written = written.await;
    if let Ok(true) = written {
        tracing::info!(
            "made the cluster; the others join by Secret {}",
            secret.shown
        );
        return Ok(Some(started));
    }
    let left = started.0.leave().await;
    left.context("can't undo the cluster that was begun here")?;
    written.map(|_| None)
}
