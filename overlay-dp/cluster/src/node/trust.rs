//! Ends connections whose certificates come from a CA that this host no longer trusts.

use quinn::Connection;

use super::Node;
use crate::transport;

impl Node {
    /// How many CAs this host has stopped trusting since it started.
    pub fn retired_cas(&self) -> u64 {
        *self.retired_cas.borrow()
    }

    /// Whether the other side's certificate, if it has one, still comes from a trusted CA. A
    /// handshake may have begun before that CA was retired.
    pub fn trusts(&self, connection: &Connection) -> bool {
        let cert = transport::certificate(connection).filter(|_| self.retired_cas() > 0);
        cert.is_none_or(|cert| self.identity(|identity| identity.trusts(&cert)))
    }

    /// Returns once that is no longer so.
    pub async fn distrusted(&self, connection: &Connection) {
        let mut retired = self.retired_cas.subscribe();
        while self.trusts(connection) {
            // The sender is in `self`, so this can't fail.
            let _ = retired.changed().await;
        }
    }
}
