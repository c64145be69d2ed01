//! This host's current TLS settings. Also ends connections whose certificates come from
//! a CA that this host no longer trusts.

use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{ClientConfig, Connection};
use tokio::sync::watch;

use super::CloseReason;
use crate::error::Error;
use crate::identity::pki::Identity;
use crate::identity::protocol::{CONTROL, GOSSIP, PATH, RELAY, SESSION};
use crate::identity::token::ca_name;
use crate::transport;

/// This host's certificate, and the client settings made from it.
pub struct TlsConfigs {
    pub(super) identity: Identity,
    gossip: ClientConfig,
    control: ClientConfig,
    path: ClientConfig,
    session: ClientConfig,
    relay_client: Arc<rustls::ClientConfig>,
    relay_server: Arc<rustls::ServerConfig>,
}

impl TlsConfigs {
    /// Fails if the key or a certificate is unusable.
    pub fn new(identity: Identity) -> Result<TlsConfigs, Error> {
        Ok(TlsConfigs {
            gossip: transport::gossip_client(identity.client(GOSSIP)?),
            control: transport::control_client(identity.client(CONTROL)?),
            path: transport::gossip_client(identity.client(PATH)?),
            session: transport::control_client(identity.client(SESSION)?),
            relay_client: Arc::new(identity.tls_client(RELAY)?),
            relay_server: Arc::new(identity.tls_server(RELAY, true)?),
            identity,
        })
    }
}

/// The settings that new connections use.
pub struct Tls {
    configs: Mutex<TlsConfigs>,
    retired_cas: watch::Sender<u64>,
}

impl Tls {
    /// Fails if the key or a certificate is unusable.
    pub fn new(identity: Identity) -> Result<Tls, Error> {
        Ok(Tls {
            configs: Mutex::new(TlsConfigs::new(identity)?),
            retired_cas: watch::Sender::new(0),
        })
    }

    /// Reads this host's certificate, key and CAs.
    pub fn identity<R>(&self, read: impl FnOnce(&Identity) -> R) -> R {
        read(&self.configs.lock().identity)
    }

    /// The settings for gossip connections.
    pub fn gossip_client(&self) -> ClientConfig {
        self.configs.lock().gossip.clone()
    }

    /// The settings for requests to managers.
    pub fn control_client(&self) -> ClientConfig {
        self.configs.lock().control.clone()
    }

    /// The settings for proofs of private addresses.
    pub fn path_client(&self) -> ClientConfig {
        self.configs.lock().path.clone()
    }

    /// The settings for the handshakes that yield paths' keys.
    pub fn session_client(&self) -> ClientConfig {
        self.configs.lock().session.clone()
    }

    /// The settings for TCP connections to relays.
    pub fn relay_client(&self) -> Arc<rustls::ClientConfig> {
        self.configs.lock().relay_client.clone()
    }

    /// The settings for this relay's TCP port.
    pub fn relay_server(&self) -> Arc<rustls::ServerConfig> {
        self.configs.lock().relay_server.clone()
    }

    /// Replaces the settings. Returns true if a CA is no longer trusted.
    pub(super) fn replace(&self, configs: TlsConfigs) -> bool {
        let identity = configs.identity.clone();
        let before = std::mem::replace(&mut *self.configs.lock(), configs).identity;
        if !before.cas().eq(identity.cas()) {
            let cas: Vec<String> = identity.cas().map(ca_name).collect();
            tracing::info!(
                trusted = cas.join(","),
                "changed the CAs; the first has certified this host"
            );
        }
        let has_retired = before.cas().any(|ca| identity.cas().all(|own| own != ca));
        if has_retired {
            self.retired_cas.send_modify(|count| *count += 1);
        }
        has_retired
    }

    /// How many CAs this host has stopped trusting since it started.
    pub fn retired_cas(&self) -> u64 {
        *self.retired_cas.borrow()
    }

    /// Subscribes to [`Tls::retired_cas`].
    pub fn retirements(&self) -> watch::Receiver<u64> {
        self.retired_cas.subscribe()
    }

    /// Runs `job`, unless [`Tls::distrusted`] returns first.
    pub async fn while_trusted(&self, connection: &Connection, job: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.distrusted(connection) => CloseReason::Done.close(connection),
            () = job => {}
        }
    }

    /// Whether the other side's certificate, if it has one, still comes from a trusted CA. A
    /// handshake may have begun before that CA was retired.
    pub fn trusts(&self, connection: &Connection) -> bool {
        let cert = transport::certificate(connection).filter(|_| self.retired_cas() > 0);
        cert.is_none_or(|cert| self.identity(|identity| identity.trusts(&cert)))
    }

    /// Returns once [`Tls::trusts`] is false for the connection.
    pub async fn distrusted(&self, connection: &Connection) {
        let mut retired = self.retirements();
        while self.trusts(connection) {
            // The sender is in `self`, so this can't fail.
            let _ = retired.changed().await;
        }
    }
}
