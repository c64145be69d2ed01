//! Carries out changes of this host's role as the cluster state says.

mod announce;
mod certificate;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::StateMachine;
use overlay_core::model::HostId;
use overlay_raft::Raft;
use tokio::time::sleep;

use crate::control::client::ControlClient;
use crate::error::Error;
use crate::history::History;
use crate::identity::pki;
use crate::managers::connector::Connector;
use crate::managers::raft_transport::RaftTransport;
use crate::managers::{self, RaftSlot, backups};
use crate::members::Members;
use crate::state;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::state::replica::Replica;
use crate::state::saver::Saver;
use crate::tasks::Tasks;
use crate::transport::sockets::Sockets;
use crate::transport::tls::Tls;
use crate::transport::wire::Request;
use crate::transport::{self, Sender};

/// How soon to check again while the role isn't yet what the cluster state says.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How often to check whether Raft has stopped, and so how soon it is started again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(3);
/// How often to check whether the certificate is due for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Starts and stops Raft and the control port, and keeps this host's certificate and record current.
pub struct Roles {
    pub me: HostId,
    pub dir: PathBuf,
    pub tasks: Arc<Tasks>,
    pub own: Arc<OwnHost>,
    pub events: Arc<Events>,
    pub replica: Arc<Replica>,
    pub saver: Arc<Saver>,
    pub tls: Arc<Tls>,
    pub sockets: Arc<Sockets>,
    pub members: Arc<Members>,
    pub raft: Arc<RaftSlot>,
    pub connector: Arc<Connector>,
    pub history: Arc<History>,
    pub client: Arc<ControlClient>,
}

impl Roles {
    /// Gives this host the role that the cluster state says: manager, worker, or no longer a member.
    /// Also renews its certificate, when it is due or names the other role.
    pub async fn run(self: Arc<Self>) {
        let mut changed = self.replica.changed.subscribe();
        loop {
            changed.borrow_and_update();
            let pause = match self.reconcile().await {
                Ok(true) => RENEWAL_CHECK_INTERVAL,
                Ok(false) => RETRY_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "can't update this host's role or certificate yet");
                    5 * RETRY_INTERVAL
                }
            };
            tokio::select! {
                _ = changed.changed() => {}
                () = sleep(pause) => {}
                () = self.raft_stops() => self.reopen().await,
            }
        }
    }

    /// Returns once Raft has stopped by itself.
    async fn raft_stops(&self) {
        loop {
            sleep(REOPEN_INTERVAL).await;
            let raft = self.raft.get();
            if raft.is_some_and(|raft| raft.status().stopped.is_some()) {
                return;
            }
        }
    }

    /// Tries to start Raft again. It stops when its store can't be written, for example because the
    /// disk is full.
    async fn reopen(self: &Arc<Self>) {
        let _role = self.raft.lifecycle.lock().await;
        // A recovery may have replaced it in the meantime.
        let stopped = self
            .raft
            .get()
            .filter(|raft| raft.status().stopped.is_some());
        let Some(stopped) = stopped else { return };
        stopped.shutdown().await;
        match self.open_raft().await {
            Ok(raft) => {
                self.set_raft(Some(raft));
                tracing::info!("this manager has opened its Raft store again");
            }
            Err(error) => tracing::warn!(%error, "this manager can't store changes"),
        }
    }

    /// Returns whether the role is as the cluster state says.
    async fn reconcile(self: &Arc<Self>) -> Result<bool, Error> {
        let _role = self.raft.lifecycle.lock().await;
        let (epoch, role) = self.replica.state(|state| {
            let role = state.host(self.me).map(|host| host.manager);
            (state.version().epoch, role)
        });
        if role.is_none() {
            self.events.expel();
        }
        match self.raft.get() {
            None if role == Some(true) => self.promote().await?,
            None => {}
            Some(raft) => {
                let own = raft.read(|state| state.state().version().epoch);
                // This host has recovered the cluster, and its copy of the state is about to follow.
                if own > Some(epoch) {
                    return Ok(false);
                }
                // After a recovery, an older store is obsolete for good. If this host is still a
                // manager, it starts over with an empty one.
                if own.is_some_and(|own| own < epoch) {
                    self.dismiss(&raft).await?;
                    return Ok(false);
                }
                if role != Some(true)
                    && !(self.has_lost_vote().await && self.step_down(&raft).await?)
                {
                    return Ok(false);
                }
            }
        }
        let Some(manager) = role else {
            return Ok(true);
        };
        self.reconcile_certificate(manager).await
    }

    /// Whether the other managers no longer count on this host's vote. Its own store can't tell: that
    /// may not have applied the entry that has given it one.
    async fn has_lost_vote(&self) -> bool {
        match self.client.voters().await {
            Ok(voters) => !voters.contains(&self.me),
            Err(error) => matches!(error, Error::Expelled),
        }
    }

    /// Dismisses this host, unless it has been promoted again meanwhile: the leader may then count on
    /// the store that has answered it. So Raft stops answering first. Returns whether it is dismissed.
    async fn step_down(self: &Arc<Self>, raft: &Raft) -> Result<bool, Error> {
        self.set_raft(None);
        let stays_out = match self.client.request(Request::ClusterState).await {
            Ok(_) => !self.replica.is_manager(self.me),
            Err(error) => matches!(error, Error::Expelled),
        };
        let saved = self.saver.save_snapshot().await;
        if !stays_out || saved.is_err() {
            self.set_raft(Some(raft.clone()));
            return saved.map(|()| false);
        }
        self.dismiss(raft).await.map(|()| true)
    }

    async fn promote(self: &Arc<Self>) -> Result<(), Error> {
        if !self.tls.identity(pki::Identity::is_manager) {
            self.renew_certificate().await?;
        }
        // Save the state first. After a crash, an older one that has this host as a worker would get
        // the store removed, and with it votes that others count on.
        self.saver.save_snapshot().await?;
        let control = transport::bind(self.own.control_addr(), "--control-port")?;
        let raft = match self.open_raft().await {
            Ok(raft) => raft,
            Err(error) => {
                transport::close(control).await;
                return Err(error);
            }
        };
        self.set_raft(Some(raft));
        self.sockets.open_control(control)?;
        tracing::info!("this host is now a manager");
        Ok(())
    }

    /// Opens Raft's store on a running host.
    async fn open_raft(&self) -> Result<Raft, Error> {
        let wire = RaftTransport::new();
        wire.serve(&self.connector);
        managers::open(&self.dir, self.me, wire).await
    }

    async fn dismiss(self: &Arc<Self>, raft: &Raft) -> Result<(), Error> {
        // Without a Raft store, the state file must not say any more that this host is a manager.
        self.saver.save_snapshot().await?;
        self.set_raft(None);
        self.sockets.close_control().await;
        raft.shutdown().await;
        if !self.replica.is_manager(self.me) {
            backups::remove_all(&self.dir)?;
        }
        state::remove_raft(&self.dir)?;
        tracing::info!("this host is no longer a manager");
        Ok(())
    }

    /// Replaces this host's Raft instance, and has the view follow the new one.
    pub fn set_raft(self: &Arc<Self>, raft: Option<Raft>) {
        if let Some(raft) = raft.clone() {
            self.tasks.spawn(self.clone().follow(raft));
        }
        self.raft.replace(raft);
    }

    /// Applies this manager's own Raft state to the view, until it stops being a manager.
    async fn follow(self: Arc<Self>, raft: Raft) {
        let mut applied = raft.applied();
        loop {
            applied.borrow_and_update();
            while !self.sync_view(&raft) {}
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Brings the view up to this manager's own Raft state, unless that lacks something in the view.
    /// Returns false if the view has changed in the meantime, so that this must be repeated.
    pub fn sync_view(&self, raft: &Raft) -> bool {
        let have = self.replica.state_id();
        self.history
            .record_claim(Sender::local(self.me, self.own.gossip_addr()), have);
        let update = raft.read(|state| state.signed_update_for(have));
        update.is_none_or(|update| self.members.apply_update(update))
            || self.replica.state_id() == have
    }

    /// Replaces this host's Raft store. After a crash at any point, the next start finds the old store
    /// or the new one, and continues from there.
    pub async fn replace_store(self: &Arc<Self>, machine: &StateMachine) -> Result<(), Error> {
        let control = match self.raft.get() {
            Some(previous) => {
                previous.shutdown().await;
                None
            }
            None => Some(transport::bind(self.own.control_addr(), "--control-port")?),
        };
        let (path, wire) = (state::raft_dir(&self.dir), RaftTransport::new());
        wire.serve(&self.connector);
        let timings = overlay_raft::Timings::default();
        let raft = Raft::reseed(&path, self.me, machine, wire, timings).await;
        let raft = raft.map_err(|error| Error::state(path, error))?;
        self.set_raft(Some(raft.clone()));
        if let Some(control) = control {
            self.sockets.open_control(control)?;
        }
        self.history.claims.prune(&raft);
        while !self.sync_view(&raft) {}
        self.renew_certificate().await
    }
}
