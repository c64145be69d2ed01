//! Runs a host whose membership is established: creates its parts, and spawns their tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use overlay_raft::Raft;
use quinn::Endpoint;
use tokio::sync::mpsc;

use super::Cluster;
use super::dispatch::Dispatcher;
use super::parts::{Outputs, Parts};
use crate::api::{Config, Event, Incarnations};
use crate::error::Error;
use crate::history::report::Outcome;
use crate::managers::audit;
use crate::managers::raft_transport::RaftTransport;
use crate::peer_addresses::SavedPeers;
use crate::state::{self, Store, Stored};
use crate::transport;

/// A host's state at the start. `raft` is only set on managers.
pub(super) struct InitialState {
    pub stored: Stored,
    pub raft: Option<Raft>,
    pub origin: Origin,
}

/// Where the cluster state of a [`InitialState`] has come from.
pub(super) enum Origin {
    /// From the managers, just now.
    Managers,
    /// From the state directory, so it may be outdated.
    Disk,
    /// From a backup.
    Backup(Outcome),
}

/// Starts all tasks. `manager` is the one that the user has named.
pub(super) async fn launch(
    config: Config,
    initial: InitialState,
    manager: Option<String>,
    gossip: &Endpoint,
    wire: &Arc<RaftTransport>,
) -> Result<(Cluster, mpsc::Receiver<Event>), Error> {
    let InitialState {
        mut stored,
        raft,
        origin,
    } = initial;
    let info = config.info();
    let control = match &raft {
        Some(_) => {
            let addr = SocketAddr::new(config.local, info.control_port);
            Some(transport::bind(addr, "--control-port")?)
        }
        None => None,
    };
    let previous = stored.incarnation;
    stored.incarnation = wall_clock().max(previous + 1);
    let store = Store::create(&config.state_dir, &stored)?;
    state::keep_new_raft(&config.state_dir)?;
    let resumes = matches!(origin, Origin::Disk);
    let saved = SavedPeers::open(&config.state_dir, resumes, manager.as_deref())?;
    let incarnations = Incarnations {
        previous,
        current: stored.incarnation,
    };
    let (parts, Outputs { events, arrivals }) =
        Parts::new(&config, stored, store, incarnations, saved.clone())?;
    let (private, server) = (parts.private_addresses(), parts.control_server());
    let client = parts.control_client(&server);
    let (roles, search) = (parts.roles(&client), parts.manager_search(&client));
    let (responder, foreign) = (parts.survey_responder(), parts.foreign_agents());
    let recovery = parts.recovery(&roles, &responder);
    let connections = parts.gossip(&private, &server, &client, &search, &foreign);
    let nat_paths = parts.nat_paths();
    let dispatcher = Dispatcher {
        responder,
        private: private.clone(),
        handshakes: nat_paths.handshakes.clone(),
        server,
        connections: connections.clone(),
        foreign: foreign.clone(),
        members: parts.members.clone(),
    };

    wire.serve(&parts.connector);
    roles.set_raft(raft);
    parts.sockets.open_gossip(gossip.clone())?;
    if let Some(control) = control {
        parts.sockets.open_control(control)?;
    }
    let tasks = &parts.tasks;
    tasks.spawn(dispatcher.run(arrivals));
    tasks.spawn(nat_paths.clone().run(config.path_port));
    tasks.spawn(nat_paths.find_relays(saved.join_addr));
    tasks.spawn(connections.clone().maintain_neighbours());
    tasks.spawn(connections.clone().maintain_private());
    tasks.spawn(parts.members.clone().run_timers());
    tasks.spawn(roles.clone().run());
    tasks.spawn(roles.announce_own_info());
    tasks.spawn(parts.saver.clone().run());
    tasks.spawn(parts.backups().run());
    tasks.spawn(parts.addresses.clone().run());
    tasks.spawn(parts.release_file.clone().run());
    tasks.spawn(recovery.clone().run());
    let given = manager.filter(|_| resumes);
    tasks.spawn(search.clone().find_managers(given, saved.join_name));
    match origin {
        Origin::Managers => parts.history.set_synced(),
        Origin::Disk => tasks.spawn(search.first_sync()),
        Origin::Backup(outcome) => {
            audit::log_takeover(&parts.replica, "cluster.restore", None);
            parts.history.finish(outcome);
            parts.history.set_synced();
        }
    }
    let cluster = Cluster {
        parts,
        client,
        connections,
        recovery,
        foreign,
        private,
        caller: None,
    };
    Ok((cluster, events))
}

/// The current time, in microseconds since 1970.
fn wall_clock() -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}
