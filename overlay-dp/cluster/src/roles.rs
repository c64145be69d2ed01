//! Carries out changes of this host's role as the cluster state says.

use std::sync::Arc;
use std::time::Duration;

use overlay_core::format::Format;
use overlay_raft::Raft;
use tokio::time::sleep;

use crate::error::Error;
use crate::identity::pki;
use crate::managers::raft_transport::RaftTransport;
use crate::managers::{self, backups};
use crate::node::Node;
use crate::state;
use crate::transport::wire::{Request, Response};
use crate::transport::{self, Sender};

/// How soon to check again while the role isn't yet what the cluster state says.
const SOON: Duration = Duration::from_millis(200);
/// How often to check whether Raft has stopped, and so how soon it is started again.
const REOPEN: Duration = Duration::from_secs(3);
/// How often to check whether the certificate is due for renewal.
const SELDOM: Duration = Duration::from_secs(600);

/// Gives this host the role that the cluster state says: manager, worker, or no longer a member.
/// Also renews its certificate, when it is due or names the other role.
pub async fn keep_role(node: Arc<Node>) {
    let mut changed = node.replica.changed.subscribe();
    loop {
        changed.borrow_and_update();
        let pause = match step(&node).await {
            Ok(true) => SELDOM,
            Ok(false) => SOON,
            Err(error) => {
                tracing::warn!(%error, "can't update this host's role or certificate yet");
                5 * SOON
            }
        };
        tokio::select! {
            _ = changed.changed() => {}
            () = sleep(pause) => {}
            () = raft_stops(&node) => reopen(&node).await,
        }
    }
}

/// Returns once Raft has stopped by itself.
async fn raft_stops(node: &Node) {
    loop {
        sleep(REOPEN).await;
        let raft = node.raft.get();
        if raft.is_some_and(|raft| raft.status().stopped.is_some()) {
            return;
        }
    }
}

/// Tries to start Raft again. It stops when its store can't be written, for example because the
/// disk is full.
async fn reopen(node: &Arc<Node>) {
    let _role = node.raft.lifecycle.lock().await;
    // A recovery may have replaced it in the meantime.
    let stopped = node
        .raft
        .get()
        .filter(|raft| raft.status().stopped.is_some());
    let Some(stopped) = stopped else { return };
    stopped.shutdown().await;
    match open_served(node).await {
        Ok(raft) => {
            set_raft(node, Some(raft));
            tracing::info!("this manager has opened its Raft store again");
        }
        Err(error) => tracing::warn!(%error, "this manager can't store changes"),
    }
}

/// Returns whether the role is as the cluster state says.
async fn step(node: &Arc<Node>) -> Result<bool, Error> {
    let _role = node.raft.lifecycle.lock().await;
    let (epoch, role) = node.replica.state(|state| {
        let role = state.host(node.me).map(|host| host.manager);
        (state.version().epoch, role)
    });
    if role.is_none() {
        node.events.expel();
    }
    match node.raft.get() {
        None if role == Some(true) => promote(node).await?,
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
                dismiss(node, &raft).await?;
                return Ok(false);
            }
            if role != Some(true) && !(is_out(node).await && step_down(node, &raft).await?) {
                return Ok(false);
            }
        }
    }
    let Some(manager) = role else {
        return Ok(true);
    };
    let (identity, trusted) = (node.tls.identity(pki::Identity::clone), trusted_cas(node));
    let wanted = identity.clone().trusting(&trusted);
    if wanted.other_ca != identity.other_ca {
        node.set_identity(wanted).await?;
    }
    let has_old_ca = || {
        node.tls
            .identity(|own| trusted.first().is_some_and(|issuer| *issuer != own.ca))
    };
    if identity.is_manager() != manager || identity.is_due() || has_old_ca() {
        renew(node).await?;
    }
    // The manager that has signed may not have applied the last step of a rotation yet.
    Ok(!has_old_ca())
}

/// The CAs that the cluster state names. A state from before a recovery with a new CA names none
/// that counts.
fn trusted_cas(node: &Node) -> Vec<Vec<u8>> {
    let mut trusted = node.replica.state(|state| state.trusted_cas().to_vec());
    if !node.tls.identity(|identity| trusted.contains(&identity.ca)) {
        trusted.clear();
    }
    trusted
}

/// Whether the other managers no longer count on this host's vote. Its own store can't tell: that
/// may not have applied the entry that has given it one.
async fn is_out(node: &Arc<Node>) -> bool {
    match node.client.voters().await {
        Ok(voters) => !voters.contains(&node.me),
        Err(error) => matches!(error, Error::Expelled),
    }
}

/// Dismisses this host, unless it has been promoted again meanwhile: the leader may then count on
/// the store that has answered it. So Raft stops answering first. Returns whether it is dismissed.
async fn step_down(node: &Arc<Node>, raft: &Raft) -> Result<bool, Error> {
    set_raft(node, None);
    let stays_out = match node.client.request(Request::ClusterState).await {
        Ok(_) => !node.replica.is_manager(node.me),
        Err(error) => matches!(error, Error::Expelled),
    };
    let saved = node.saver.save_snapshot().await;
    if !stays_out || saved.is_err() {
        set_raft(node, Some(raft.clone()));
        return saved.map(|()| false);
    }
    dismiss(node, raft).await.map(|()| true)
}

async fn promote(node: &Arc<Node>) -> Result<(), Error> {
    if !node.tls.identity(pki::Identity::is_manager) {
        renew(node).await?;
    }
    // Save the state first. After a crash, an older one that has this host as a worker would get
    // the store removed, and with it votes that others count on.
    node.saver.save_snapshot().await?;
    let control = transport::bind(node.own.control_addr(), "--control-port")?;
    let raft = match open_served(node).await {
        Ok(raft) => raft,
        Err(error) => {
            transport::close(control).await;
            return Err(error);
        }
    };
    set_raft(node, Some(raft));
    node.sockets.open_control(control)?;
    tracing::info!("this host is now a manager");
    Ok(())
}

/// Opens Raft's store on a running host.
async fn open_served(node: &Arc<Node>) -> Result<Raft, Error> {
    let wire = RaftTransport::new();
    wire.serve(&node.connector);
    managers::open(&node.dir, node.me, wire).await
}

async fn dismiss(node: &Arc<Node>, raft: &Raft) -> Result<(), Error> {
    // Without a Raft store, the state file must not say any more that this host is a manager.
    node.saver.save_snapshot().await?;
    set_raft(node, None);
    node.sockets.close_control().await;
    raft.shutdown().await;
    if !node.replica.is_manager(node.me) {
        backups::remove_all(&node.dir)?;
    }
    state::remove_raft(&node.dir)?;
    tracing::info!("this host is no longer a manager");
    Ok(())
}

/// Gets a new key and certificate, and saves them before they are used. Existing connections stay
/// open.
pub async fn renew(node: &Arc<Node>) -> Result<(), Error> {
    // A manager has the CA's key, so it needs no answer from any other.
    let authority = node.raft.get().and_then(|raft| {
        raft.read(|state| {
            let me = state.state().host(node.me);
            me.is_some_and(|me| me.manager)
                .then(|| pki::Authority::of(state.secrets()))
        })?
    });
    let identity = match authority {
        Some(authority) => authority.manager_identity(node.me)?,
        None => {
            let (key, csr) = pki::new_request()?;
            let Response::Renewed { cert } = node.client.exchange(Request::Renew { csr }).await?
            else {
                return Err(Error::Crypto("can't renew a certificate".into()));
            };
            // During a rotation, either CA may have issued it.
            let cas: Vec<Vec<u8>> = node
                .tls
                .identity(|it| it.cas().map(<[u8]>::to_vec).collect());
            let mut all = cas
                .into_iter()
                .map(|ca| pki::Identity::new(ca, cert.clone(), key.clone()));
            let identity = all.find(|identity| identity.check(node.me).is_ok());
            identity
                .ok_or_else(|| Error::Crypto("no trusted CA has issued the certificate".into()))?
        }
    };
    identity.check(node.me)?;
    node.set_identity(identity.trusting(&trusted_cas(node)))
        .await
}

/// Replaces this host's Raft instance, and has the view follow the new one.
pub fn set_raft(node: &Arc<Node>, raft: Option<Raft>) {
    if let Some(raft) = raft.clone() {
        node.tasks.spawn(follow(node.clone(), raft));
    }
    node.raft.replace(raft);
}

/// Applies this manager's own Raft state to the view, until it stops being a manager.
async fn follow(node: Arc<Node>, raft: Raft) {
    let mut applied = raft.applied();
    loop {
        applied.borrow_and_update();
        while !sync_view(&node, &raft) {}
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Brings the view up to this manager's own Raft state, unless that lacks something in the view.
/// Returns false if the view has changed in the meantime, so that this must be repeated.
pub fn sync_view(node: &Arc<Node>, raft: &Raft) -> bool {
    let have = node.replica.state_id();
    node.history
        .record_claim(Sender::local(node.me, node.own.gossip_addr()), have);
    let news = raft.read(|state| state.update_for(have, Format::LATEST));
    news.is_none_or(|news| node.members.apply_update(news)) || node.replica.state_id() == have
}

/// Tells the managers this host's name and addresses whenever the cluster state has others.
pub async fn announce(node: Arc<Node>) {
    let mut changed = node.replica.changed.subscribe();
    // The epoch, and this host's info as the managers last confirmed it.
    let mut known = None;
    loop {
        changed.borrow_and_update();
        let mut pause = SOON;
        let own = Some((node.replica.version().epoch, node.own.info()));
        if node.replica.unannounced_info().is_none() {
            known = own;
        } else if known == own {
            tracing::warn!(
                "another machine announces itself as this host: one of them has a copy of the other's state \
                 directory; run 'overlay-dp detach' on the copy, and join it with a token"
            );
        }
        while let Some(info) = node.replica.unannounced_info() {
            if let Err(error) = node.client.request(Request::Update(info)).await {
                tracing::warn!(%error, "can't announce this host's new address yet");
                sleep(pause).await;
                pause = (pause * 2).min(Duration::from_secs(30));
            }
        }
        if changed.changed().await.is_err() {
            return;
        }
    }
}
