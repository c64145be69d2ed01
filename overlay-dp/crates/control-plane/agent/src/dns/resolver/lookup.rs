//! Collects the facts about one query, and carries out what [`decide`] makes of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::count;
use overlay_dns::path::{Action, Docker, Facts, Own, Service, Verdict, decide};
use overlay_dns::{
    Moment, Outcome, Question, ServiceName, Slot, Transport, aardvark, answer, confirms_absence,
};

use super::{Query, Resolver, Upstream};
use crate::dns::docker::{LocalReply, SERVICE_TIMEOUT};

/// How long Docker's resolver may take for a name in a policy, which is rarely one of its own.
const ALIAS_TIMEOUT: Duration = Duration::from_millis(250);

/// A query in progress.
pub struct Lookup {
    resolver: Arc<Resolver>,
    query: Query,
    /// `None` if the tables have settled the query.
    question: Option<Box<Question>>,
    facts: Facts,
    /// The response of the tables.
    own: Option<Vec<u8>>,
    /// The response of Docker's resolver, or the one that stands in for it.
    response: Option<Vec<u8>>,
    slot: Option<Slot>,
    /// When the facts were read, if the response [may be cached](Lookup::may_be_cached).
    cacheable: Option<Moment>,
}

impl Lookup {
    /// Collects the facts that need no waiting, and takes a slot if they aren't enough.
    pub fn begin(resolver: &Arc<Resolver>, query: Query) -> Lookup {
        let mut lookup = Lookup::new(resolver, query);
        if !lookup.facts.is_learning {
            resolver.release_restored();
        }
        lookup.read_tables();
        if lookup.facts.is_docker && lookup.facts.own != Own::Found && !lookup.take_confirmed() {
            lookup.read_docker_facts();
        }
        if lookup.waits() {
            // While the outside's resolvers are silent, Docker still answers for containers' names, which need slots too.
            let Query {
                client, upstream, ..
            } = &lookup.query;
            lookup.slot = resolver.slot(client);
            lookup.facts.is_busy = lookup.slot.is_none();
            if let Upstream::Docker(docker) = upstream
                && (lookup.facts.is_busy || client.quota.is_running_out())
            {
                docker.shed_queries();
            }
        }
        if lookup.facts.is_busy {
            lookup.find_stand_in();
        }
        lookup
    }

    /// Whether the response needs [`Lookup::finish`].
    pub fn waits(&self) -> bool {
        decide(&self.facts).waits()
    }

    /// Returns the response, if there is to be one.
    pub async fn finish(mut self) -> Option<Vec<u8>> {
        while decide(&self.facts) == Action::Learn {
            self.resolver.wait_until_learned().await;
            drop(self.slot);
            self = Lookup::begin(&self.resolver, self.query);
        }
        if self.waits() {
            count(&self.resolver.counters.forwarded);
        }
        let response = loop {
            let response = match (decide(&self.facts), &self.question) {
                (Action::AskDocker | Action::AwaitDocker, _) => {
                    self.ask_docker().await?;
                    continue;
                }
                (action, _) if !action.waits() && action != Action::Refuse => {
                    return self.into_response();
                }
                (action, Some(question)) => {
                    self.resolver.forward(&self.query, question, action).await
                }
                (_, None) => return self.resolver.forward_unparsed(&self.query).await,
            };
            // Docker may have kept an alias that no task has any more, or an outside server may have a VIP's address.
            let is_doubted = |service: &ServiceName<'_>| Some(service.doubts(response.as_deref()?));
            if self.facts.docker != Docker::NotAsked || self.with_service(is_doubted) != Some(true)
            {
                break response;
            }
            self.facts.service = Service::Unproven;
        };
        if let Some((response, sent)) = response.as_ref().zip(self.cacheable)
            && self.facts.service == Service::None
        {
            let mut cached = self.query.client.cached.lock();
            cached.record(&self.query.message, response, sent);
        }
        let is_absent = confirms_absence(response.as_deref(), self.facts.own == Own::Private);
        let own = self.own.filter(|_| is_absent);
        own.or(response).or_else(|| Some(self.question?.failure()))
    }

    /// Returns the response of a query that doesn't [wait](Lookup::waits), if there is to be one.
    pub fn into_response(self) -> Option<Vec<u8>> {
        let (action, counters) = (decide(&self.facts), &self.resolver.counters);
        match self.facts.own {
            _ if self.slot.is_some() || self.facts.is_busy => {}
            Own::NoQuery => count(&counters.ignored),
            Own::Unfit => count(&counters.unfit),
            _ => count(&counters.answered),
        }
        match (action, self.query.transport) {
            (Action::SendOwn, _) => self.own.or_else(|| Some(self.question?.no_such_name())),
            (Action::SendService | Action::SendDockers | Action::SendCached, _) => self.response,
            // A UDP client repeats its query, and by then a slot may be free.
            (Action::Fail, _) | (Action::Shed, Transport::Tcp) => Some(self.question?.failure()),
            _ => None,
        }
    }

    fn new(resolver: &Arc<Resolver>, query: Query) -> Lookup {
        let facts = Facts {
            is_docker: matches!(query.upstream, Upstream::Docker(_)),
            is_learning: resolver.is_learning(),
            ..Facts::default()
        };
        Lookup {
            resolver: Arc::clone(resolver),
            query,
            question: None,
            facts,
            own: None,
            response: None,
            slot: None,
            cacheable: None,
        }
    }

    fn read_tables(&mut self) {
        let Lookup {
            resolver,
            query,
            facts,
            ..
        } = self;
        if let Some(response) = resolver.answer_link(query) {
            (facts.own, self.own) = (Own::Found, Some(response));
            return;
        }
        let scope = query.client.scope.read();
        let outcome = {
            let (names, mut networks) = (resolver.names.read(), scope.networks.clone());
            networks.retain(|vni| !facts.is_docker || !names.is_swarm(*vni));
            answer(
                &names,
                &networks,
                &query.message,
                query.transport,
                rand::random(),
            )
        };
        (facts.own, self.own, self.question) = match outcome {
            Outcome::Ignore => (Own::NoQuery, None, None),
            Outcome::Unfit(bytes) => (Own::Unfit, Some(bytes), None),
            Outcome::Answer { bytes, found: true } => (Own::Found, Some(bytes), None),
            Outcome::Answer { bytes, .. } => (Own::Absent, Some(bytes), None),
            Outcome::Unknown {
                bytes,
                question,
                is_private,
            } => {
                let own = if is_private {
                    Own::Private
                } else {
                    Own::Unknown
                };
                (own, Some(bytes), Some(question))
            }
            Outcome::Forward(question) => (Own::Unknown, None, Some(question)),
        };
        if let Some(question) = self.question.as_ref().filter(|_| !facts.is_docker) {
            let bridges = resolver.podman.bridges_of(&scope.ports);
            facts.is_isolated =
                scope.is_isolated && bridges.iter().all(|bridge| bridge.is_internal);
            if let Some(response) = aardvark::answer(&bridges, question) {
                (facts.own, self.own) = (Own::Found, Some(response));
            }
        }
    }

    /// Takes a response that Docker has confirmed, and renews that in the background. Returns whether there is one.
    fn take_confirmed(&mut self) -> bool {
        let (client, names) = (&self.query.client, self.resolver.names.read());
        let respond = |question| {
            client
                .confirmed
                .lock()
                .respond(&names, question, Instant::now(), rand::random())
        };
        let Some(confirmed) = self.question.as_deref().and_then(respond) else {
            return false;
        };
        (self.facts.service, self.response) = (Service::Confirmed, Some(confirmed.response));
        if confirmed.needs_renewal
            && let slot @ Some(_) = client.quota.take()
        {
            let (question, facts) = (self.question.clone(), self.facts);
            let mut renewal = Lookup {
                question,
                facts,
                slot,
                ..Lookup::new(&self.resolver, self.query.clone())
            };
            tokio::spawn(async move { renewal.ask_docker().await });
        }
        true
    }

    fn read_docker_facts(&mut self) {
        let (client, now) = (&self.query.client, Instant::now());
        if self
            .with_service(|service| service.exists().then_some(()))
            .is_some()
        {
            self.facts.service = Service::Unproven;
            let prove = |service: &ServiceName<'_>| {
                client.confirmed.lock().prove(service, now, rand::random())
            };
            if !self.facts.is_learning
                && self.is_only_in_swarm()
                && let proven @ Some(_) = self.with_service(prove)
            {
                (self.facts.service, self.response) = (Service::Confirmed, proven);
                return;
            }
        }
        let name = self
            .question
            .as_deref()
            .map(Question::name)
            .unwrap_or_default();
        self.facts.verdict = self
            .resolver
            .watch
            .verdict(&client.scope.read().ports, &name);
        if self.is_in_policy() && client.is_outside_name(&name, now) {
            self.facts.docker = Docker::Lacks;
        }
        if self.may_be_cached() {
            let (query, time) = (&self.query.message, now);
            let serial = self.resolver.names.read().serial();
            let now = *self.cacheable.insert(Moment { time, serial });
            self.response = client.cached.lock().respond(query, now, rand::random());
            self.facts.is_cached = self.response.is_some();
        }
    }

    /// Whether this is a Docker container's UDP query for a name that neither a service nor a policy has. On another
    /// driver's network, a container could get that name unnoticed.
    fn may_be_cached(&self) -> bool {
        self.facts.service == Service::None
            && self.facts.verdict == Verdict::Unrestricted
            && self.query.transport != Transport::Tcp
            && (self.resolver.watch).has_only_ours(&self.query.client.scope.read().ports)
    }

    fn is_only_in_swarm(&self) -> bool {
        self.resolver
            .is_only_in_swarm(&self.query.client.scope.read())
    }

    /// Whether the name is expected to be an outside one.
    fn is_in_policy(&self) -> bool {
        self.facts.service == Service::None
            && matches!(self.facts.verdict, Verdict::Allowed | Verdict::Audited)
    }

    /// Asks Docker's resolver about its own names, and takes its reply as a fact. Only this confirms a response.
    async fn ask_docker(&mut self) -> Option<()> {
        let Query {
            client,
            transport,
            upstream: Upstream::Docker(docker),
            ..
        } = &self.query
        else {
            return None;
        };
        let (question, serial) = (
            self.question.as_deref()?,
            self.resolver.names.read().serial(),
        );
        let reply = if self.facts.docker == Docker::Slow {
            let own_ip = self.resolver.watch.address(&client.scope.read().ports);
            Box::pin(docker.await_locally(question, *transport, own_ip)).await
        } else {
            let limit = if self.is_in_policy() {
                ALIAS_TIMEOUT
            } else {
                SERVICE_TIMEOUT
            };
            docker.ask_locally(question, *transport, limit).await
        };
        (self.facts.docker, self.response) = match reply {
            LocalReply::Known(response) => (Docker::Knows, Some(response)),
            LocalReply::Unknown => (Docker::Lacks, None),
            LocalReply::Slow => (Docker::Slow, None),
            LocalReply::Failed => (Docker::Failed, None),
        };
        if self.is_in_policy() && self.response.is_none() {
            client.add_outside_name(question.name(), Instant::now());
        }
        if matches!(self.facts.docker, Docker::Slow | Docker::Failed) {
            self.find_stand_in();
            return Some(());
        }
        let corrected = self.with_service(|service| {
            let response = service.correct(self.response.as_deref(), rand::random())?;
            client
                .confirmed
                .lock()
                .record(service, serial, &response, Instant::now());
            Some(response)
        });
        match corrected {
            Some(response) => {
                (self.facts.service, self.response) = (Service::Confirmed, Some(response))
            }
            None => client.confirmed.lock().remove(question),
        }
        Some(())
    }

    /// Looks for a response that doesn't need Docker.
    fn find_stand_in(&mut self) {
        let (client, is_only_in_swarm) = (&self.query.client, self.is_only_in_swarm());
        let found = self.with_service(|service| {
            match client
                .confirmed
                .lock()
                .respond_expired(service, rand::random())
            {
                Some(response) => Some((Service::Expired, response)),
                None if is_only_in_swarm => {
                    Some((Service::Unique, service.respond_alone(rand::random())?))
                }
                None => None,
            }
        });
        if let Some((service, response)) = found {
            (self.facts.service, self.response) = (service, Some(response));
        }
    }

    /// Calls `read` if a Docker container's question could be about one of Swarm's services.
    fn with_service<T>(&self, read: impl FnOnce(&ServiceName<'_>) -> Option<T>) -> Option<T> {
        let question = self.question.as_deref().filter(|_| self.facts.is_docker)?;
        let (scope, names) = (self.query.client.scope.read(), self.resolver.names.read());
        let watch = &self.resolver.watch;
        let is_opaque = |name: &str| {
            let has_other_suffix =
                |dockers: &[String]| names.has_other_suffix(name, &scope.networks, dockers);
            watch.may_be_link(&scope.ports, name)
                || watch.network_names_match(&scope.ports, has_other_suffix)
        };
        let mut service = ServiceName::find(&names, &scope.networks, question, is_opaque)?;
        let are_known = |dockers: &[String]| names.has_dockers_names(&scope.networks, dockers);
        if scope.networks.len() > 1 && watch.has_usual_order(&scope.ports, are_known) {
            service.assume_usual_order();
        }
        read(&service)
    }
}
