//! Requests between the hosts' agents. Certificates prove that they come from members of the
//! cluster, which may read state, negotiate keys, and have Docker follow the cluster's networks. Only managers may
//! ask for a [`Diagnosis`].

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures_util::{StreamExt as _, stream};
use overlay_agent::peer::{self, response};
use overlay_api::trace::TraceRequest;
use overlay_cluster::{Member, MemberState, PeerRequest};
use overlay_core::model::HostId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::all_hosts::Diagnosis;
use super::ctx::Ctx;
use super::trace::Receivers;
use super::web::health;
use super::{docker, far_hosts, recovery, trace};

/// How many hosts are asked at a time.
pub(super) const CONCURRENCY: usize = 64;

/// A request, sent as JSON. An agent that doesn't know it answers with an error: it runs another version.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Question {
    /// Measured paths from that host to all VTEPs. Answer: a list of [`overlay_api::VtepInfo`].
    Vteps,
    /// Traces a packet of a container there. Answer: a [`overlay_api::trace::Trace`].
    Trace(TraceRequest),
    /// The same, but only to one task of a service.
    TraceOnePath(TraceRequest),
    /// Runs a command for `--all-hosts`.
    Diagnosis(Diagnosis),
    /// Returns the [`overlay_agent::AuditRecord`]s of all networks, each with its VNI.
    AuditRecords,
    /// Traces a frame that the requesting host would send there. Answer: a list of [`overlay_api::trace::Step`].
    Arrival(trace::Arrival),
    /// Creates a network in Docker there, by its name, if it was created for all hosts. Answer: nothing.
    Docker(String),
    /// Why the manager there can't store changes. Answer: a string, or null if it can.
    Storage,
    /// The clock there. Answer: seconds since 1970, a number.
    Clock,
    /// Which hosts are alive, as seen from there. Answer: a list of [`far_hosts::Seen`].
    Hosts,
    /// The conflicts that the manager there has found. Answer: a list of [`overlay_api::admin::Conflict`].
    Conflicts,
    /// Whether these are the CAs there, by their fingerprints. Answer: nothing, or an error.
    Cas(Vec<String>),
    /// Which voters answer the leader. Answer: an [`overlay_cluster::Quorum`], or null from any other host.
    Quorum,
    /// The policies in the labels of the containers there, with their other drivers' networks.
    /// Answer: [`overlay_agent::ContainerPolicies`].
    ContainerPolicies,
    /// What the host has seen in audit mode in the network with this name, and whether to forget that.
    /// Answer: an [`overlay_agent::AuditRecord`].
    Audited(String, bool),
    /// Promotes the sender, which proves that it is a manager of Docker Swarm. Answer: nothing.
    SwarmPromotion(String),
    /// Returns the id of the peer's node in Docker Swarm, which is empty if it is in no swarm.
    SwarmNode,
    /// Returns the peer's own [`overlay_api::ingress::IngressReport`].
    Ingress(overlay_api::ingress::IngressCheck),
    /// Returns the tasks of the service with this name that refuse the peer's clients: pairs of name and port.
    Refusals(String),
    /// Returns the peer's [`health::HostHealth`], for the status page.
    Health,
    /// Reads the sockets of a container there. Answer: a [`overlay_api::trace::Step`].
    Sockets(trace::Sockets),
    /// Watches containers there for a connection's handshake. Answer: what each of them has seen.
    Watch(trace::Watch),
}

/// The responses of all other hosts, with their names.
pub(super) async fn ask_all<T: DeserializeOwned>(
    ctx: &Ctx,
    question: &Question,
    timeout: Duration,
) -> Vec<(String, Result<T>)> {
    let ask = |member: Member| async move {
        let asking = async {
            ensure!(
                matches!(member.state, MemberState::Alive | MemberState::Suspect),
                "it is down"
            );
            peer::request(&ctx.cluster, member.host.id, question, timeout).await
        };
        (member.host.name.clone(), asking.await)
    };
    let mut others = ctx.cluster.members();
    others.retain(|it| !it.me);
    stream::iter(others)
        .map(ask)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await
}

/// Answers requests until the agent stops.
pub(super) async fn serve(ctx: Ctx, mut requests: mpsc::Receiver<PeerRequest>) {
    while let Some(ask) = requests.recv().await {
        let ctx = ctx.clone();
        // The cluster passes on only a few requests at a time.
        tokio::spawn(async move {
            match answer(&ctx, ask.from, &ask.body).await {
                Ok(bytes) => ask.respond(bytes),
                Err(error) => {
                    tracing::debug!(from = %ask.from, "can't answer another agent: {error:#}")
                }
            }
        });
    }
}

async fn answer(ctx: &Ctx, from: HostId, question: &[u8]) -> Result<Vec<u8>> {
    if let Ok(request) = serde_json::from_slice(question) {
        return ctx.serve_peer(from, request).await;
    }
    let Ok(question) = serde_json::from_slice(question) else {
        return response::<()>(Err(anyhow!(
            "the agent there does not support this request: it runs another version"
        )));
    };
    match question {
        Question::Vteps => response(ctx.vteps().await),
        Question::Trace(ask) => response(trace::trace_here(ctx, &ask, Receivers::All, from).await),
        Question::TraceOnePath(ask) => {
            response(trace::trace_here(ctx, &ask, Receivers::Chosen, from).await)
        }
        Question::Diagnosis(diagnosis) => response(diagnosis.run(ctx, from).await),
        Question::AuditRecords => response(ctx.audit_records().await),
        Question::Arrival(arrival) => response(trace::arrive(ctx, from, arrival).await),
        Question::Storage => response(Ok(ctx.cluster.storage_problem())),
        Question::Quorum => response(Ok(ctx.cluster.quorum())),
        Question::Hosts => response(Ok(far_hosts::seen(ctx))),
        Question::Conflicts => response(Ok(recovery::own_conflicts(ctx))),
        Question::Cas(cas) => response(ctx.cluster.check_cas(&cas).map_err(Into::into)),
        Question::ContainerPolicies => response(ctx.container_policies().await),
        Question::Audited(network, reset) => {
            let record = async { ctx.audit_record(ctx.network(&network).await?, reset).await };
            response(record.await)
        }
        Question::SwarmPromotion(proof) => {
            response(overlay_docker::promote(&ctx.cluster, from, &proof).await)
        }
        Question::SwarmNode => response(match &ctx.docker {
            Some(docker) => docker.swarm_node().await,
            None => Ok(String::new()),
        }),
        Question::Ingress(check) => response(super::ingress::check_here(ctx, check).await),
        Question::Refusals(service) => response(ctx.refusals(&service).await),
        Question::Health => response(health::of_this_host(ctx, from).await),
        Question::Sockets(sockets) => response(sockets.read_here(ctx).await),
        Question::Watch(watch) => response(watch.run_here(ctx).await),
        Question::Clock => response(Ok(overlay_cluster::wall_clock())),
        Question::Docker(network) => response(docker::follow(ctx, &network).await),
    }
}
