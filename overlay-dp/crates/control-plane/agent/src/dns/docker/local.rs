//! Asks Docker's resolver about its own names, without letting it forward the query.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use overlay_dns::{Question, Transport, is_answer, without_forwarding};
use tokio::time::{sleep, timeout};

use super::DockerResolver;

/// How long Docker's resolver may take for one of its own names before it counts as slow.
pub const SERVICE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a query then waits for it: as long as glibc does, in two attempts.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a resolver that has just responded to one query may take for another.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// What Docker's resolver says about a name.
pub enum LocalReply {
    /// The name is one of its own, and this is the response.
    Known(Vec<u8>),
    /// It lacks the name.
    Unknown,
    /// It has not responded in time.
    Slow,
    /// It is down, or the container blocks it.
    Failed,
}

impl DockerResolver {
    /// Asks about a name, and waits up to `limit`.
    pub async fn ask_locally(
        &self,
        question: &Question,
        transport: Transport,
        limit: Duration,
    ) -> LocalReply {
        let (docker, message) = (
            self.for_any_transport(),
            without_forwarding(&question.to_vec()),
        );
        let ask = async |transport| match timeout(limit, docker.ask(&message, transport)).await {
            Ok(Ok(response)) if is_answer(&response) => LocalReply::Known(response),
            Ok(Ok(_)) => LocalReply::Unknown,
            Ok(Err(_)) => LocalReply::Failed,
            Err(_) => LocalReply::Slow,
        };
        // For an unknown name over TCP, Docker would connect to its servers before it fails.
        match ask(Transport::UDP).await {
            LocalReply::Known(_) if transport == Transport::Tcp => ask(transport).await,
            reply => reply,
        }
    }

    /// Asks again after a [slow](LocalReply::Slow) reply, and waits as long as clients do. `own_ip` is an address of the
    /// container.
    pub async fn await_locally(
        &self,
        question: &Question,
        transport: Transport,
        own_ip: Option<IpAddr>,
    ) -> LocalReply {
        tokio::select! {
            biased;
            reply = self.ask_locally(question, transport, STALL_TIMEOUT) => match reply {
                LocalReply::Slow => LocalReply::Failed,
                reply => reply,
            },
            true = self.ignores_unknown_names(own_ip) => LocalReply::Unknown,
        }
    }

    /// Tells a stalled resolver from an older one, which never responds to a name that it lacks. That one responds to
    /// the container's own address before and after its silence about an address that nobody has.
    async fn ignores_unknown_names(&self, own_ip: Option<IpAddr>) -> bool {
        let ask = async |ip: Option<IpAddr>, limit| match ip.and_then(Question::for_name_of) {
            Some(question) => self.ask_locally(&question, Transport::UDP, limit).await,
            None => LocalReply::Failed,
        };
        let is_selective = matches!(ask(own_ip, STALL_TIMEOUT).await, LocalReply::Known(_))
            && matches!(
                ask(Some(Ipv4Addr::UNSPECIFIED.into()), PROBE_TIMEOUT).await,
                LocalReply::Slow
            )
            && matches!(ask(own_ip, PROBE_TIMEOUT).await, LocalReply::Known(_));
        sleep(PROBE_TIMEOUT).await;
        is_selective
    }
}
