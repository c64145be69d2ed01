//! Asks other resolvers about the names that the overlay doesn't have.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use overlay_dataplane::count;
use overlay_dns::path::Action;
use overlay_dns::{
    ForwardOptions, ForwardResult, Question, addresses_in, completed_name, confirms_absence,
    is_answer,
};
use tokio::time::timeout;

use super::{Query, Resolver, Upstream};
use crate::dns::docker::{DockerResolver, SERVICE_TIMEOUT};
use crate::dns::watch::Servers;

/// How long the host's resolvers may take: as long as glibc waits, in two attempts.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Resolver {
    /// The addresses of these servers, which are the host's if there are none. Returns `None` if the
    /// host can't ask them.
    pub async fn locate(&self, servers: Servers) -> Option<Vec<IpAddr>> {
        match servers {
            Servers::Outside(servers) => Some(servers),
            Servers::OfPodman(port) => Some(self.podman.resolvers_of(&[port]).await),
            Servers::Inside | Servers::Unknown => None,
        }
    }

    /// Looks up a name for a policy. Returns `None` if its addresses can't be determined.
    pub async fn look_up(&self, servers: &[IpAddr], name: &str) -> Option<Vec<(IpAddr, u32)>> {
        let all = Question::for_addresses(name)
            .into_iter()
            .map(|question| async move {
                let response = self.ask_host(&question, servers, false).await;
                is_answer(&response).then(|| addresses_in(&question, &response))
            });
        let answers = join_all(all).await;
        let addresses = Vec::from_iter(answers.iter().flatten().flatten().copied());
        (!addresses.is_empty() || answers.iter().all(Option::is_some)).then_some(addresses)
    }

    /// Whether an address is one of the host's resolvers.
    pub fn is_host_server(&self, ip: IpAddr) -> bool {
        self.forwarder.has_server(ip)
    }

    /// Carries out an action for a name that neither the overlay nor Docker has. Returns `None` for a failure.
    pub(super) async fn forward(
        &self,
        query: &Query,
        question: &Question,
        action: Action,
    ) -> Option<Vec<u8>> {
        let ports = query.client.scope.read().ports.clone();
        match &query.upstream {
            Upstream::Docker(docker) => {
                let response = self
                    .forward_for_docker(query, question, docker, action, &ports)
                    .await;
                if confirms_absence(response.as_deref(), true) && self.may_have_links(query) {
                    // Docker shows a container's links together with its servers, once it runs.
                    let _ = timeout(SERVICE_TIMEOUT, self.watch.servers(&ports)).await;
                    self.answer_link(query).or(response)
                } else {
                    response
                }
            }
            Upstream::Host { search } => {
                let servers = self.podman.resolvers_of(&ports).await;
                let response = self.ask_host(question, &servers, *search).await;
                let name = completed_name(question, &response).unwrap_or_else(|| question.name());
                self.watch
                    .admit(&ports, name, addresses_in(question, &response))
                    .await
                    .then_some(response)
            }
        }
    }

    /// Leaves a message that we can't parse to Docker's resolver.
    pub(super) async fn forward_unparsed(&self, query: &Query) -> Option<Vec<u8>> {
        match &query.upstream {
            Upstream::Docker(docker) => docker.ask(&query.message, query.transport).await.ok(),
            Upstream::Host { .. } => None,
        }
    }

    fn may_have_links(&self, query: &Query) -> bool {
        let (scope, names) = (query.client.scope.read(), self.names.read());
        scope.networks.iter().any(|vni| !names.is_swarm(*vni))
    }

    async fn forward_for_docker(
        &self,
        query: &Query,
        question: &Question,
        docker: &DockerResolver,
        action: Action,
        ports: &[u32],
    ) -> Option<Vec<u8>> {
        if !question.is_about_addresses() {
            self.watch.on_other_type(ports);
        }
        if action == Action::Refuse {
            count(&self.counters.refused);
            self.watch.on_refused(ports, question.name());
            // With any other error, the C library would not go on to its next search domain.
            return Some(question.no_such_name());
        }
        // Docker's resolver runs in the container's namespace, where CAP_NET_RAW can forge its responses.
        let ask_servers = async || {
            let response = match self.watch.servers(ports).await {
                Servers::Outside(servers) => self.ask_host(question, &servers, false).await,
                Servers::Inside => docker.ask(&question.to_vec(), query.transport).await.ok()?,
                Servers::Unknown | Servers::OfPodman(_) => return None,
            };
            let addresses = addresses_in(question, &response);
            self.watch
                .admit(ports, question.name(), addresses)
                .await
                .then_some(response)
        };
        if action == Action::ForwardToServers {
            return ask_servers().await;
        }
        let response = docker.ask(&query.message, query.transport).await.ok()?;
        let addresses = addresses_in(question, &response);
        if action == Action::ForwardToBoth
            && !addresses.is_empty()
            && let Ok(Some(trusted)) = timeout(SERVICE_TIMEOUT, ask_servers()).await
            && !addresses_in(question, &trusted).is_empty()
        {
            return Some(trusted);
        }
        self.watch.record(ports, &question.name(), &addresses);
        Some(response)
    }

    async fn ask_host(&self, question: &Question, servers: &[IpAddr], search: bool) -> Vec<u8> {
        let options = ForwardOptions {
            servers,
            search,
            timeout: TIMEOUT,
        };
        let is_ours = |ip| {
            self.routed_gateways
                .read()
                .values()
                .flatten()
                .any(|it| *it == ip)
        };
        // Without the box, each query for Docker's resolver would copy this large future too.
        match Box::pin(self.forwarder.ask(question, options, is_ours)).await {
            ForwardResult::Answer(bytes) => bytes,
            ForwardResult::Failure(bytes) => {
                count(&self.counters.unanswered);
                bytes
            }
        }
    }
}
