//! Requests between the hosts' agents. Each request and its response use one stream of the gossip
//! connection between the two hosts. Only the agents know what is in them.

use std::pin::pin;
use std::time::Duration;

use overlay_core::format::Format;
use overlay_core::model::HostId;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::transport::REQUEST_TIMEOUT;
use crate::transport::framing::{StreamError, receive_in_time, send};
use crate::transport::request::call;
use crate::transport::stream_kind::AGENT_REQUEST;

/// Maximum size of a request, in bytes.
const MAX_REQUEST: usize = 64 << 10;
/// Maximum size of a response, in bytes. What an agent says of the VTEPs of [`MAX_HOSTS`] fits.
///
/// [`MAX_HOSTS`]: overlay_core::cluster_state::MAX_HOSTS
const MAX_RESPONSE: usize = 4 << 20;
/// Maximum number of requests being answered at a time, for all hosts together. Others wait.
const MAX_CONCURRENT: usize = 8;
/// How much longer than [`REQUEST_TIMEOUT`] a slow request, such as `verify`, may take. It has no slot meanwhile.
const OVERTIME: Duration = Duration::from_secs(20);

/// A request from another host's agent.
#[derive(Debug)]
pub struct PeerRequest {
    /// The sender, by the connection's certificate.
    pub from: HostId,
    /// The request's bytes, which only agents interpret.
    pub body: Vec<u8>,
    response: oneshot::Sender<Vec<u8>>,
}

impl PeerRequest {
    /// Sends the response. If a request is dropped instead, the other host gets an error.
    pub fn respond(self, bytes: Vec<u8>) {
        // The other host may have given up.
        let _ = self.response.send(bytes);
    }
}

/// Passes requests on to this host's agent.
pub struct AgentRequests {
    agent: Mutex<Option<mpsc::Sender<PeerRequest>>>,
    slots: Semaphore,
}

impl Default for AgentRequests {
    fn default() -> AgentRequests {
        AgentRequests {
            agent: Mutex::default(),
            slots: Semaphore::new(MAX_CONCURRENT),
        }
    }
}

impl AgentRequests {
    /// Returns a receiver for all requests from now on.
    pub fn open(&self) -> mpsc::Receiver<PeerRequest> {
        let (sender, receiver) = mpsc::channel(MAX_CONCURRENT);
        *self.agent.lock() = Some(sender);
        receiver
    }

    async fn forward(&self, from: HostId, body: Vec<u8>) -> Result<Vec<u8>, StreamError> {
        const NOBODY: StreamError = StreamError::Protocol("this host does not answer requests");
        let agent = self.agent.lock().clone().ok_or(NOBODY)?;
        let (response, responded) = oneshot::channel();
        let request = PeerRequest {
            from,
            body,
            response,
        };
        agent.send(request).await.map_err(|_| NOBODY)?;
        responded.await.map_err(|_| NOBODY)
    }

    /// Responds to a request on a stream that another host has opened.
    pub async fn serve(
        &self,
        from: HostId,
        format: Format,
        mut out: SendStream,
        mut recv: RecvStream,
    ) -> Result<(), StreamError> {
        let body: Vec<u8> = receive_in_time(&mut recv, format, MAX_REQUEST).await?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        // The semaphore is never closed, so acquiring can't fail.
        let slot = timeout_at(deadline, self.slots.acquire())
            .await
            .map_err(|_| StreamError::Timeout(REQUEST_TIMEOUT))?;
        let mut responded = pin!(self.forward(from, body));
        let in_time = timeout_at(deadline, &mut responded).await;
        drop(slot);
        let response = match in_time {
            Ok(response) => response?,
            Err(_) => timeout(OVERTIME, responded)
                .await
                .map_err(|_| StreamError::Timeout(REQUEST_TIMEOUT + OVERTIME))??,
        };
        send(&mut out, format, &response, MAX_RESPONSE).await?;
        let _ = out.finish();
        Ok(())
    }
}

/// Sends a request on a new stream, and returns the response.
pub(super) async fn exchange(connection: &Connection, body: &[u8]) -> Result<Vec<u8>, StreamError> {
    let kind = Some(AGENT_REQUEST);
    call(connection, kind, &body, MAX_REQUEST, MAX_RESPONSE).await
}
