//! The TCP port of this host as a relay, and `relay.json`.
//!
//! A web server's port is free while it restarts. So a port that was once found in use is never
//! tried again, unless the operator names it for this host.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Context as _, Result};
use overlay_api::nat_traversal::RelayListener;
use overlay_cluster::Cluster;
use overlay_storage::JsonFile;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};

const FILE: &str = "relay.json";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// The operator's choice for this host, in place of the cluster's port. 0 stands for none.
    chosen: Option<u16>,
    /// The ports that other programs have had.
    foreign: BTreeSet<u16>,
}

/// The listener, and the decisions that have led to it.
pub struct RelayPort {
    cluster: Cluster,
    file: JsonFile<Record>,
    record: Record,
    /// What the file has.
    saved: Record,
    /// The open port, and the task that serves it.
    listener: Option<(u16, JoinSet<()>)>,
    /// The port that this host has opened since it became a relay.
    taken: Option<u16>,
    problem: Option<String>,
}

impl RelayPort {
    /// Starts without a listener.
    ///
    /// # Errors
    /// Returns an error if the file is damaged.
    pub fn load(dir: &Path, cluster: &Cluster) -> Result<RelayPort> {
        let file = JsonFile::<Record>::new(dir, FILE)?;
        let saved = file.load()?;
        Ok(RelayPort {
            cluster: cluster.clone(),
            file,
            record: saved.clone(),
            saved,
            listener: None,
            taken: None,
            problem: None,
        })
    }

    /// The port on which this host should listen.
    pub fn wanted(&self) -> Option<u16> {
        let default = self
            .cluster_port()?
            .filter(|it| !self.record.foreign.contains(it));
        self.record.chosen.or(default).filter(|port| *port != 0)
    }

    /// The port as users see it. `None` unless this host is a relay.
    pub fn status(&self) -> Option<RelayListener> {
        let is_left =
            |port: &u16| self.record.chosen.is_none() && self.record.foreign.contains(port);
        Some(RelayListener {
            port: self.port(),
            left_port: self.cluster_port()?.filter(is_left),
        })
    }

    /// Why the last [`RelayPort::reconcile`] has failed, with the remedy.
    pub fn problem(&self) -> Option<String> {
        self.problem.clone()
    }

    /// Listens on `port`, which is [`RelayPort::wanted`], or gives it up if it isn't free.
    pub async fn reconcile(&mut self, port: Option<u16>, is_published: bool) {
        let mut opened = self.open(port, is_published).await;
        if let Err(error) = &opened {
            self.close().await;
            // Hosts may depend on a port that a new service has displaced, so that is a problem.
            let is_ours = self.record.chosen.is_some() || self.taken == port;
            if error.kind() == ErrorKind::AddrInUse && !is_ours {
                tracing::warn!(
                    port,
                    "leaving this TCP port to another program: to relay for hosts without UDP, see 'overlay-dp cluster nat-traversal listen --help'"
                );
                self.record.foreign.extend(port);
                opened = Ok(());
            }
        }
        let result = opened
            .with_context(|| cant_open(port))
            .and(self.save().await);
        let problem = result.err().map(|error| format!("{error:#}"));
        if let Some(problem) = problem.as_ref().filter(|_| problem != self.problem) {
            tracing::error!("{problem}");
        }
        self.problem = problem;
    }

    /// Stores the operator's choice, also before this host is a relay. 0 stands for no port.
    ///
    /// # Errors
    /// If a relay can't open the port, nothing changes.
    pub async fn choose(&mut self, port: u16, is_published: bool) -> Result<()> {
        let wanted = Some(port).filter(|port| *port != 0 && self.cluster_port().is_some());
        self.open(wanted, is_published)
            .await
            .with_context(|| cant_open(wanted))?;
        (self.record.chosen, self.problem) = (Some(port), None);
        self.save().await
    }

    /// The port that other hosts call, if this one is a relay.
    fn cluster_port(&self) -> Option<Option<u16>> {
        let port = self
            .cluster
            .state(|state| Some(state.nat_traversal()?.tls_port));
        port.filter(|_| self.cluster.me().manager)
    }

    fn port(&self) -> Option<u16> {
        self.listener.as_ref().map(|(port, _)| *port)
    }

    /// Replaces the listener. If that fails, the previous one stays.
    async fn open(&mut self, port: Option<u16>, is_published: bool) -> io::Result<()> {
        match port {
            None => {
                self.taken = None;
                self.close().await;
            }
            Some(_) if is_published => return Err(ErrorKind::AddrInUse.into()),
            Some(_) if port == self.port() => {}
            Some(port) => {
                let mut task = JoinSet::new();
                task.spawn(self.cluster.listen_as_relay(port)?);
                self.close().await;
                (self.listener, self.taken) = (Some((port, task)), Some(port));
                tracing::info!(
                    port,
                    "relaying on this TCP port: change it with 'overlay-dp cluster nat-traversal listen'"
                );
            }
        }
        Ok(())
    }

    /// Returns once the port is free, so that it is not mistaken for another program's.
    async fn close(&mut self) {
        if let Some((_, mut task)) = self.listener.take() {
            task.shutdown().await;
        }
    }

    async fn save(&mut self) -> Result<()> {
        if self.record != self.saved {
            let (file, record) = (self.file.clone(), self.record.clone());
            self.saved = spawn_blocking(move || file.save(&record).map(|()| record)).await??;
        }
        Ok(())
    }
}

fn cant_open(port: Option<u16>) -> String {
    format!(
        "can't open port {}/tcp for hosts behind NAT (free it, or choose another with 'overlay-dp cluster \
         nat-traversal listen')",
        port.unwrap_or(0)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    #[test]
    fn what_releases_since_0_4_0_wrote_is_read() {
        for dir in ["16816d0b/h1", "7095364b/h1"] {
            assert_eq!(samples::load::<Record>(dir, FILE).chosen, Some(4443));
        }
    }
}
