//! Ends connections whose certificates come from a CA that this host no longer trusts.

use quinn::Connection;
use tokio::sync::watch;

use super::Node;
use crate::transport::{self, CloseReason};

impl Node {
    /// How many CAs this host has stopped trusting since it started.
    pub fn retired_cas(&self) -> u64 {
        *self.retired_cas.borrow()
    }

    /// Follows that number.
    pub fn retirements(&self) -> watch::Receiver<u64> {
        self.retired_cas.subscribe()
    }

    /// Runs `job`, unless [`Node::distrusted`] returns first.
    pub async fn while_trusted(&self, connection: &Connection, job: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.distrusted(connection) => CloseReason::Done.say(connection),
            () = job => {}
        }
    }

    /// Whether the other side's certificate, if it has one, still comes from a trusted CA. A
    /// handshake may have begun before that CA was retired.
    pub fn trusts(&self, connection: &Connection) -> bool {
        let cert = transport::certificate(connection).filter(|_| self.retired_cas() > 0);
        cert.is_none_or(|cert| self.identity(|identity| identity.trusts(&cert)))
    }

    /// Returns once that is no longer so.
    pub async fn distrusted(&self, connection: &Connection) {
        let mut retired = self.retirements();
        while self.trusts(connection) {
            // The sender is in `self`, so this can't fail.
            let _ = retired.changed().await;
        }
    }
}
