//! Questions between the hosts' agents. Each question and its answer use one stream of the gossip
//! connection between the two hosts. Only the agents know what is in them.

use overlay_core::format::Format;
use overlay_core::model::HostId;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use crate::transport::framing::{StreamError, receive, receive_within, send};
use crate::transport::stream_kind::ASK_PEER;
use crate::transport::{self, PATIENCE};

/// Maximum size of a question, in bytes.
const MAX_QUESTION: usize = 64 << 10;
/// Maximum size of an answer, in bytes. What an agent says of the VTEPs of [`MAX_HOSTS`] fits.
///
/// [`MAX_HOSTS`]: overlay_core::cluster_state::MAX_HOSTS
const MAX_ANSWER: usize = 4 << 20;
/// Maximum number of questions being answered at a time, for all hosts together. Others wait.
const AT_ONCE: usize = 8;

/// A question from another host's agent.
#[derive(Debug)]
pub struct PeerRequest {
    /// The host that asks, by the connection's certificate.
    pub from: HostId,
    /// The question's bytes, which only agents interpret.
    pub question: Vec<u8>,
    answer: oneshot::Sender<Vec<u8>>,
}

impl PeerRequest {
    /// Sends the answer. If a question is dropped instead, the other host gets an error.
    pub fn answer(self, bytes: Vec<u8>) {
        // The other host may have given up.
        let _ = self.answer.send(bytes);
    }
}

/// Passes questions on to this host's agent.
pub struct AgentRequests {
    agent: Mutex<Option<mpsc::Sender<PeerRequest>>>,
    slots: Semaphore,
}

impl Default for AgentRequests {
    fn default() -> AgentRequests {
        AgentRequests {
            agent: Mutex::default(),
            slots: Semaphore::new(AT_ONCE),
        }
    }
}

impl AgentRequests {
    /// Returns a receiver for all questions from now on.
    pub fn open(&self) -> mpsc::Receiver<PeerRequest> {
        let (sender, receiver) = mpsc::channel(AT_ONCE);
        *self.agent.lock() = Some(sender);
        receiver
    }

    async fn answer(&self, from: HostId, question: Vec<u8>) -> Result<Vec<u8>, StreamError> {
        const NOBODY: StreamError = StreamError::Protocol("this host does not answer requests");
        let agent = self.agent.lock().clone().ok_or(NOBODY)?;
        let (answer, answered) = oneshot::channel();
        let ask = PeerRequest {
            from,
            question,
            answer,
        };
        agent.send(ask).await.map_err(|_| NOBODY)?;
        answered.await.map_err(|_| NOBODY)
    }

    /// Answers a question on a stream that another host has opened.
    pub async fn serve(
        &self,
        from: HostId,
        format: Format,
        mut out: SendStream,
        mut inward: RecvStream,
    ) -> Result<(), StreamError> {
        let question: Vec<u8> = receive_within(&mut inward, format, MAX_QUESTION, PATIENCE).await?;
        let answered = async {
            // The semaphore is never closed, so this can't fail.
            let _slot = self.slots.acquire().await;
            self.answer(from, question).await
        };
        let answer = timeout(PATIENCE, answered)
            .await
            .map_err(|_| StreamError::Timeout(PATIENCE))??;
        send(&mut out, format, &answer, MAX_ANSWER).await?;
        let _ = out.finish();
        Ok(())
    }
}

/// Sends a request on a new stream, and returns the response.
pub(super) async fn exchange(
    connection: &Connection,
    question: &[u8],
) -> Result<Vec<u8>, StreamError> {
    let (mut out, mut inward) = connection.open_bi().await?;
    let format = transport::format(connection);
    out.write_all(&[ASK_PEER]).await?;
    send(&mut out, format, &question, MAX_QUESTION).await?;
    let _ = out.finish();
    receive(&mut inward, format, MAX_ANSWER).await
}
