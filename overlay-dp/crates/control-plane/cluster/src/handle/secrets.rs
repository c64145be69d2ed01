//! Join tokens and backups, which only managers can give out.

use std::time::Duration;

use overlay_core::cluster_state::{LimitedToken, Secrets};
use overlay_core::format::Only;
use tokio::time::timeout;

use super::Cluster;
use crate::error::Error;
use crate::identity::pki::{Identity, wall_clock};
use crate::identity::token::{Token, new_secret};
use crate::managers::backups::{self, AutomaticBackup};
use crate::state;
use crate::transport::wire::Request;

/// How long a manager waits for its copy of the cluster state to catch up. Without a quorum it
/// never does.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Whether a token belongs to this host's cluster, even if its CA has been replaced since.
    pub fn is_of(&self, token: &Token) -> bool {
        let is_of = |it: &Identity| it.has_ca(&token.ca) || it.had_ca(&token.ca);
        self.parts.tls.identity(is_of)
    }

    /// The token with which other hosts join, as managers or as workers.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager.
    pub async fn token(&self, manager: bool) -> Result<Token, Error> {
        self.catch_up().await;
        self.token_with(|secrets| match manager {
            true => secrets.manager_token.clone(),
            false => secrets.worker_token.clone(),
        })
    }

    fn token_with(&self, secret: impl FnOnce(&Secrets) -> Vec<u8>) -> Result<Token, Error> {
        self.secret(|secrets| Token::of(&secrets.ca_cert, &secret(secrets)))?
            .ok_or_else(|| Error::Crypto("the token is malformed".into()))
    }

    /// Replaces a join token and returns the new one. The old one is no longer accepted.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers don't answer.
    pub async fn token_rotate(&self, manager: bool) -> Result<Token, Error> {
        self.change(Request::TokenRotate { manager }).await?;
        self.token(manager).await
    }

    /// Makes a token that expires after `ttl`, or admits `uses` hosts, or both.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer.
    pub async fn token_create(
        &self,
        manager: bool,
        ttl: Option<Duration>,
        uses: Option<u32>,
    ) -> Result<LimitedToken, Error> {
        let secret = new_secret();
        let ttl = ttl.map(|ttl| ttl.as_secs());
        let limited = LimitedToken {
            secret: secret.to_vec(),
            manager,
            expiry: ttl.map(|ttl| wall_clock().saturating_add(ttl)),
            uses,
        };
        self.secret(|_| ())?;
        self.change(Request::TokenCreate(limited.clone(), ttl, Only))
            .await?;
        self.catch_up().await;
        // The expiry that counts is the one by the leader's clock.
        let stored = self.secret(|it| it.tokens.iter().find(|it| it.secret == secret).cloned())?;
        Ok(stored.unwrap_or(limited))
    }

    /// The limited tokens that are still valid.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager.
    pub async fn limited_tokens(&self) -> Result<Vec<LimitedToken>, Error> {
        self.catch_up().await;
        let mut tokens = self.secret(|secrets| secrets.tokens.clone())?;
        tokens.retain(|token| token.is_valid(wall_clock()));
        Ok(tokens)
    }

    /// The join token of a limited token.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager.
    pub fn token_of(&self, limited: &LimitedToken) -> Result<Token, Error> {
        self.token_with(|_| limited.secret.clone())
    }

    /// Removes a limited token by its [id](LimitedToken::id).
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer.
    pub async fn token_remove(&self, id: &str) -> Result<(), Error> {
        let request = Request::TokenRemove(id.to_owned(), Only);
        self.submit(request).await
    }

    /// A backup for [`Start::Restore`]: everything that the managers agree on, including the
    /// cluster's secrets.
    ///
    /// [`Start::Restore`]: crate::Start::Restore
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager.
    pub async fn backup(&self) -> Result<Vec<u8>, Error> {
        self.catch_up().await;
        let raft = self.parts.raft.get().ok_or_else(|| self.not_manager())?;
        raft.backup()
            .map_err(|error| Error::state(state::raft_dir(&self.parts.dir), error))
    }

    /// The newest backup that this host has made by itself. Only managers make any.
    pub fn newest_backup(&self) -> Option<AutomaticBackup> {
        backups::newest(&self.parts.dir)
    }

    /// Waits until this manager's copy includes everything agreed on so far, or [`CATCH_UP_TIMEOUT`] is
    /// over.
    pub(super) async fn catch_up(&self) {
        if let Some(raft) = self.parts.raft.get()
            && let Ok(Err(error)) = timeout(CATCH_UP_TIMEOUT, raft.ensure_linear()).await
        {
            tracing::debug!(%error, "this host's cluster state may be out of date");
        }
    }

    pub(super) fn secret<R>(&self, read: impl FnOnce(&Secrets) -> R) -> Result<R, Error> {
        let raft = self.parts.raft.get();
        let read = raft.and_then(|raft| raft.read(|state| read(state.secrets())));
        read.ok_or_else(|| self.not_manager())
    }

    fn not_manager(&self) -> Error {
        let names = self.state(|state| {
            let names = state.managers().map(|host| host.name.clone());
            names.collect::<Vec<_>>().join(", ")
        });
        Error::NotManager(names)
    }
}
