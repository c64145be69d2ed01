//! Responds to surveys with what this host knows and uses.

use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::{ClusterState, Witness};
use quinn::Connection;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::refusals::Refusals;
use crate::state::replica::Replica;
use crate::tasks::Tasks;
use crate::transport::framing::{StreamError, receive_in_time, send};
use crate::transport::tls::Tls;
use crate::transport::{self, CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE};

/// Time limit for a query and its response.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a host that has just started checks whether it knows all its endpoints.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of surveys that are answered at a time.
pub const MAX_SURVEYS: usize = 4;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Query {
    pub with_state: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct QueryResponse {
    pub witness: Witness,
    pub state: Option<ClusterState>,
}

/// Serves the queries of a host that recovers the cluster.
pub struct SurveyResponder {
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    /// Limits the concurrent surveys of workers to [`MAX_SURVEYS`].
    pub surveys: Semaphore,
}

impl SurveyResponder {
    /// Serves a query from a member, or from a manager that this host may not know yet.
    pub fn accepted(self: &Arc<Self>, connection: Connection) {
        let is_member = |host| self.replica.is_peer(host);
        if !transport::peer(&connection).is_some_and(is_member)
            && !transport::is_manager(&connection)
        {
            self.refusals.non_members.increment();
            return CloseReason::NotAMember.close(&connection);
        }
        let this = self.clone();
        self.tasks.spawn(async move {
            let response = async {
                if let Ok(Err(error)) = timeout(QUERY_TIMEOUT, this.serve(&connection)).await {
                    tracing::debug!(from = %connection.remote_address(), %error, "survey");
                }
            };
            this.tls.while_trusted(&connection, response).await;
            CloseReason::Done.close(&connection);
        });
    }

    async fn serve(&self, connection: &Connection) -> Result<(), StreamError> {
        let format = transport::format(connection);
        let (mut out, mut recv) = connection.accept_bi().await?;
        let query: Query = receive_in_time(&mut recv, format, MAX_MESSAGE).await?;
        // Workers wait for a slot, so that they can neither exhaust the memory nor delay a manager.
        let _slot = match transport::is_manager(connection) {
            true => None,
            false => self.surveys.acquire().await.ok(),
        };
        let response = self.respond(query).await;
        send(&mut out, format, &response, MAX_FROM_MANAGER).await?;
        let _ = out.finish();
        // Closing the connection discards what the other side hasn't read yet.
        let _ = out.stopped().await;
        Ok(())
    }

    pub(super) async fn respond(&self, query: Query) -> QueryResponse {
        while !self.replica.view(|view| view.own.is_settled()) {
            sleep(POLL_INTERVAL).await;
        }
        let (witness, state) = self
            .replica
            .view(|view| (view.witness(), view.state().clone()));
        let state = query.with_state.then(|| Arc::unwrap_or_clone(state));
        QueryResponse { witness, state }
    }
}
