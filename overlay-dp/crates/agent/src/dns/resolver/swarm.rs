//! Answers the queries of Docker's containers for Swarm's services.

use std::sync::Arc;
use std::time::Instant;

use overlay_dns::{Question, SwarmAnswer};

use super::{Query, Resolver, Upstream};
use crate::dns::docker::SERVICE_TIMEOUT;

impl Resolver {
    /// Returns the response if Docker's resolver has confirmed it. Renews the confirmation in the background.
    pub(super) fn confirmed_response(
        self: &Arc<Self>,
        query: &Query,
        question: &Question,
    ) -> Option<Vec<u8>> {
        let names = self.names.read();
        let confirmed = query.client.confirmed.lock().respond(
            &names,
            question,
            Instant::now(),
            rand::random(),
        )?;
        if confirmed.needs_renewal
            && let Some(slot) = query.client.quota.take()
        {
            let (this, query, question) = (Arc::clone(self), query.clone(), question.clone());
            tokio::spawn(async move {
                this.resolve_service(&query, &question).await;
                drop(slot);
            });
        }
        Some(confirmed.response)
    }

    /// Asks Docker's resolver, completes its response, and records that. Returns `None` if the name is no service's.
    pub(super) async fn resolve_service(
        &self,
        query: &Query,
        question: &Question,
    ) -> Option<Vec<u8>> {
        let Upstream::Docker(docker) = &query.upstream else {
            return None;
        };
        let networks = query.client.scope.read().networks.clone();
        let ours = SwarmAnswer::find(&self.names.read(), &networks, question)?;
        let dockers = docker
            .ask_without_forwarding(question, query.transport, SERVICE_TIMEOUT)
            .await;
        let response = ours.complete(question, dockers, rand::random());
        let names = self.names.read();
        query.client.confirmed.lock().record(
            &names,
            &networks,
            question,
            &ours,
            &response,
            Instant::now(),
        );
        Some(response)
    }
}
