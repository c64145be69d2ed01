//! Chooses who answers a query: the overlay's tables, Docker's resolver, or the resolvers outside. No I/O.
//!
//! The caller collects the [`Facts`], and carries out the [`Action`]. After one that only [learns](Action::AskDocker)
//! something, it asks again. `docs/design.md` has the same decisions as a table.

/// What is known about a query.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// What the tables say, without Swarm's networks if `is_docker`.
    pub own: Own,
    /// Whether it was sent to Docker's resolver, and not to a gateway.
    pub is_docker: bool,
    /// Whether the agent has just restarted, so that other hosts may still announce the name.
    pub is_learning: bool,
    /// Whether the client is only on internal networks.
    pub is_isolated: bool,
    /// Whether the client has too many queries that wait.
    pub is_busy: bool,
    /// Whether the client has an earlier response for this outside name that can be repeated.
    pub is_cached: bool,
    /// What the client's policies say about the name, if it is an outside one.
    pub verdict: Verdict,
    /// What is known about it as the name of one of Swarm's services.
    pub service: Service,
    /// What Docker's resolver has said about it as one of its own names.
    pub docker: Docker,
}

/// What the overlay's tables say about a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Own {
    /// It is no query.
    NoQuery,
    /// It is malformed, or of an unsupported kind.
    Unfit,
    /// The name exists.
    Found,
    /// The name can't exist anywhere else either.
    Absent,
    /// The name is unknown, and below a network's name that is no real domain.
    Private,
    /// The name is unknown.
    #[default]
    Unknown,
}

/// What a Docker container's policies say about an outside name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// They have no effect on the query.
    #[default]
    Unrestricted,
    /// The response opens addresses once a policy leaves audit mode.
    Audited,
    /// The response opens addresses, so the container must not be able to forge it.
    Allowed,
    /// The query must not leave the host.
    Refused,
}

/// What can be said about a service's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    /// No task on the client's networks has it, or it may be a link's.
    #[default]
    None,
    /// Docker has confirmed a response for this client, or the tasks prove it, and no name has changed since.
    Confirmed,
    /// Docker has confirmed addresses for this client earlier, and they still have the name.
    Expired,
    /// No other network, link or container could have the name, but Docker may know other tasks.
    Unique,
    /// Only Docker knows what the name stands for.
    Unproven,
}

/// The result of a query that Docker's resolver may not forward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Docker {
    /// There has been no such query.
    #[default]
    NotAsked,
    /// Docker has the name.
    Knows,
    /// Docker lacks the name.
    Lacks,
    /// Docker has not responded in its usual time.
    Slow,
    /// Docker is down, or has not responded for as long as clients wait.
    Failed,
}

/// What to do next about a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send nothing.
    Drop,
    /// Send the tables' response, which is "no such name" for an unknown one.
    SendOwn,
    /// Send the response that [`Facts::service`] stands for.
    SendService,
    /// Send the response of Docker's resolver.
    SendDockers,
    /// Repeat the client's earlier response.
    SendCached,
    /// Send "no such name", and report that a policy has refused the query.
    Refuse,
    /// Send a temporary error.
    Fail,
    /// Make the client ask again later.
    Shed,
    /// Wait for the other hosts' endpoints.
    Learn,
    /// Ask Docker's resolver about its own names.
    AskDocker,
    /// Wait for that as long as clients do.
    AwaitDocker,
    /// Ask the host's resolvers.
    ForwardToHost,
    /// Have Docker's resolver ask its servers. The container can forge that response, so it opens no address.
    ForwardToDocker,
    /// Ask these servers from the host.
    ForwardToServers,
    /// Do both. The first proves that the container may look up the name.
    ForwardToBoth,
}

impl Action {
    /// Whether the query has to wait, and so needs one of its client's slots.
    pub fn waits(self) -> bool {
        use Action::{Drop, Fail, Refuse, SendCached, SendDockers, SendOwn, SendService, Shed};
        !matches!(
            self,
            Drop | SendOwn | SendService | SendDockers | SendCached | Refuse | Fail | Shed
        )
    }
}

/// Decides the next step of a query. The first match counts.
pub fn decide(facts: &Facts) -> Action {
    let Facts {
        own,
        is_docker,
        service,
        docker,
        verdict,
        ..
    } = *facts;
    match (own, service, docker) {
        (Own::NoQuery, ..) => Action::Drop,
        (Own::Found, ..) => Action::SendOwn,
        // Docker's resolver would forward the message, whatever it contains.
        (Own::Unfit, ..) if !is_docker || verdict == Verdict::Refused => Action::SendOwn,
        (_, Service::Confirmed, _) => Action::SendService,
        _ if facts.is_learning && facts.is_busy => Action::Drop,
        _ if facts.is_learning => Action::Learn,
        (Own::Absent, ..) => Action::SendOwn,
        (Own::Private | Own::Unknown, ..) if facts.is_isolated => Action::SendOwn,
        // Docker's resolver has names of its own in a network.
        (Own::Private, ..) if !is_docker => Action::SendOwn,
        (.., Docker::Knows) => Action::SendDockers,
        (_, Service::Expired | Service::Unique, Docker::Slow | Docker::Failed) => {
            Action::SendService
        }
        (_, Service::Expired | Service::Unique, Docker::NotAsked) if facts.is_busy => {
            Action::SendService
        }
        // A policy must see each response that it opens addresses for.
        (_, Service::None, _) if facts.is_cached && verdict == Verdict::Unrestricted => {
            Action::SendCached
        }
        _ if facts.is_busy => Action::Shed,
        _ if !is_docker => Action::ForwardToHost,
        (Own::Unfit, ..) => Action::ForwardToDocker,
        (_, Service::Unproven, Docker::Slow) => Action::AwaitDocker,
        (_, Service::Unproven, Docker::Failed) => Action::Fail,
        (.., Docker::NotAsked) if service != Service::None || verdict != Verdict::Unrestricted => {
            Action::AskDocker
        }
        _ => match verdict {
            Verdict::Unrestricted => Action::ForwardToDocker,
            Verdict::Audited => Action::ForwardToBoth,
            Verdict::Allowed => Action::ForwardToServers,
            Verdict::Refused => Action::Refuse,
        },
    }
}

#[cfg(test)]
mod tests;
