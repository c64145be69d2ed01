//! Starts a host's part of the cluster: creates or restores a cluster, joins one, or resumes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::{SignedUpdate, StateMachine};
use overlay_core::model::{HostId, check_name};
use overlay_raft::Raft;
use quinn::Endpoint;
use rand::RngExt;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Cluster;
use super::launch::{InitialState, Origin, launch};
use crate::admission::join;
use crate::api::{Config, Event, Start};
use crate::error::Error;
use crate::identity::protocol::GOSSIP;
use crate::identity::token::Token;
use crate::identity::{new_secrets, pki};
use crate::managers::backups::{self, read_backup};
use crate::managers::raft_transport::RaftTransport;
use crate::managers::{self};
use crate::recovery;
use crate::state::{self, Stored};
use crate::transport::{self, CloseReason};

/// How long to look for another host with the same certificate after this host's address has
/// changed. That host may just be starting too.
const COPY_CHECK_TIMEOUT: Duration = Duration::from_secs(4);

impl Cluster {
    /// Starts this host's part of the cluster. If this fails for a host that was no member,
    /// nothing is kept in the state directory.
    ///
    /// # Errors
    /// Returns an error if a port is in use, if the state directory, token or backup can't be used,
    /// or if the managers refuse or don't answer.
    pub async fn start(
        config: Config,
        start: Start,
    ) -> Result<(Cluster, mpsc::Receiver<Event>), Error> {
        check_name(&config.host_name)?;
        let dir = config.state_dir.clone();
        let stored = state::load(&dir)?;
        match stored {
            // An earlier start may have been interrupted before it did this.
            Some(_) => state::keep_new_raft(&dir)?,
            None => state::check_no_raft(&dir)?,
        }
        if stored.is_some() && !start.resumes() {
            return Err(Error::AlreadyMember(state::path(&dir)));
        }
        let manager = start.manager().map(str::to_owned);
        // Bind the socket first, so that other hosts never hear of one that can't run.
        let gossip_addr = SocketAddr::new(config.local, config.gossip_port);
        let gossip = transport::bind(gossip_addr, "--gossip-port")?;
        let wire = RaftTransport::new();
        let resumes = stored.is_some();
        let initial = match (stored, start) {
            (Some(stored), Start::Rejoin { addr, token }) => {
                rejoin(&config, stored, addr, &token, &gossip, &wire).await
            }
            (Some(stored), _) => resume(&config, stored, &gossip, &wire).await,
            (None, Start::Resume | Start::ResumeAt(_)) => Err(Error::NoCluster(state::path(&dir))),
            (None, start) => begin(&config, start, &gossip, &wire).await,
        };
        let started = match initial {
            Ok(initial) => launch(config, initial, manager, &gossip, &wire).await,
            Err(error) => Err(error),
        };
        if started.is_err() {
            transport::close(gossip).await;
            if !resumes {
                // None of the files is of use without the others.
                let _ = state::remove_new_raft(&dir);
                let _ = state::remove_raft(&dir);
                let _ = state::remove(&dir);
            }
        }
        started
    }
}

/// Resumes, with a certificate of the token's cluster if that has replaced this host's.
async fn rejoin(
    config: &Config,
    mut stored: Stored,
    addr: String,
    token: &Token,
    gossip: &Endpoint,
    wire: &Arc<RaftTransport>,
) -> Result<InitialState, Error> {
    if stored.identity.had_ca(&token.ca) {
        return resume(config, stored, gossip, wire).await;
    }
    if stored.identity.has_ca(&token.ca) {
        tracing::info!("this host is already a member of that cluster: resuming");
    } else {
        if state::has_raft(&config.state_dir) {
            return Err(Error::OtherMembership("it is a manager there".to_owned()));
        }
        check_copy(config, &stored, gossip).await?;
        let identity = join::rejoin(gossip, &addr, token, config, &stored).await;
        stored.identity = identity.map_err(|error| Error::OtherMembership(error.to_string()))?;
        tracing::info!("this host has joined the cluster that was recovered from its own");
    }
    resume(config, stored, gossip, wire).await
}

async fn resume(
    config: &Config,
    mut stored: Stored,
    gossip: &Endpoint,
    wire: &Arc<RaftTransport>,
) -> Result<InitialState, Error> {
    let dir = &config.state_dir;
    check_copy(config, &stored, gossip).await?;
    let raft_dir = state::raft_dir(dir);
    let managers: Vec<HostId> = stored.state.managers().map(|host| host.id).collect();
    // With other managers, an empty store would get everything from them.
    if managers == [stored.id] && !overlay_raft::has_file(&raft_dir) {
        let problem = "this host is the only manager, but its Raft store is missing: copy the whole \
                       state directory, or start over with `overlay-dp detach --force` and \
                       `overlay-dp cluster restore` with a backup";
        return Err(Error::state(raft_dir, problem));
    }
    let raft = match state::has_raft(dir) {
        true => Some(managers::open(dir, stored.id, wire.clone()).await?),
        false => None,
    };
    match &raft {
        Some(raft) if stored.release.as_deref() != Some(state::RELEASE) => {
            backups::save_before_upgrade(dir, raft);
        }
        Some(_) => {}
        // An earlier release, or a crash, may have ended this host's time as a manager.
        None if !managers.contains(&stored.id) => backups::remove_all(dir)?,
        None => {}
    }
    // The state file may be about a second older than Raft's store.
    let newer = raft
        .as_ref()
        .and_then(|raft| raft.read(|machine| machine.signed_update_for(stored.state_id())));
    if let Some(SignedUpdate { update, proof }) = newer {
        // This update was made for the stored state, so there is no gap.
        let _ = stored.update(update, proof.map(|proof| proof.signature));
    }
    match (stored.identity.check_today(stored.id), &raft) {
        (Err(error), None) => return Err(error),
        // A manager can certify itself again.
        (Err(Error::Expired { end, .. }), Some(_)) => {
            tracing::warn!(
                "by this host's clock, its certificate has expired on {end}: renewing it"
            );
        }
        (Err(error), Some(_)) => tracing::warn!("{error}"),
        (Ok(()), _) => {}
    }
    Ok(InitialState {
        stored,
        raft,
        origin: Origin::Disk,
    })
}

/// Fails if the state directory is a copy, for example of a virtual machine. That is so if this
/// host's address has changed and another host still uses its certificate at the old one.
async fn check_copy(config: &Config, stored: &Stored, gossip: &Endpoint) -> Result<(), Error> {
    // Relays notice the copies of hosts behind NAT.
    let before = stored
        .state
        .host(stored.id)
        .filter(|it| !it.is_behind_nat());
    let Some(before) = before.filter(|before| ![config.vtep, config.local].contains(&before.vtep))
    else {
        return Ok(());
    };
    let client = transport::gossip_client(stored.identity.client(GOSSIP)?);
    let addr = SocketAddr::new(before.vtep, before.gossip_port);
    let connecting = gossip.connect_with(client, addr, &pki::host_name(stored.id));
    // The old address can't be reached from here, so no other host can be found there.
    let Ok(connecting) = connecting else {
        return Ok(());
    };
    match timeout(COPY_CHECK_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => {
            CloseReason::Done.close(&connection);
            Err(Error::Copy {
                dir: config.state_dir.clone(),
                addr: before.vtep,
            })
        }
        _ => Ok(()),
    }
}

/// Creates, restores or joins a cluster.
async fn begin(
    config: &Config,
    start: Start,
    gossip: &Endpoint,
    wire: &Arc<RaftTransport>,
) -> Result<InitialState, Error> {
    let dir = &config.state_dir;
    state::remove_new_raft(dir)?;
    let raft_dir = state::new_raft_dir(dir);
    let info = config.info();
    let new_id = HostId(rand::rng().random_range(1..=u64::MAX));
    let (me, machine, origin) = match start {
        Start::Join { addr, token } | Start::Rejoin { addr, token } => {
            // If the token makes it a manager, it becomes one once it runs.
            return Ok(InitialState {
                stored: join::join(gossip, &addr, &token, config).await?,
                raft: None,
                origin: Origin::Managers,
            });
        }
        Start::Restore(backup) => {
            let host = info.host(new_id, true);
            let (me, machine, outcome) =
                recovery::restore(read_backup(&backup)?, host, gossip).await?;
            (me, machine, Origin::Backup(outcome))
        }
        Start::New | Start::Resume | Start::ResumeAt(_) => {
            let (secrets, ula) = new_secrets()?;
            let machine = StateMachine::new(info.host(new_id, true), secrets, ula, 1);
            (new_id, machine, Origin::Managers)
        }
    };
    let identity = pki::Authority::of(machine.secrets()).manager_identity(me)?;
    let stored = Stored {
        signature: machine.id().signature,
        ..Stored::new(me, identity, machine.state().clone())
    };
    let timings = overlay_raft::Timings::default();
    let raft = Raft::bootstrap(&raft_dir, me, machine, wire.clone(), timings).await;
    Ok(InitialState {
        stored,
        raft: Some(raft.map_err(|error| Error::state(&raft_dir, error))?),
        origin,
    })
}
