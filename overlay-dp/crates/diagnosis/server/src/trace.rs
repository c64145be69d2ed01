//! Shows where a packet would go, or why it would be dropped: `POST /v1/trace` takes a [`TraceRequest`]
//! and returns a [`Trace`].
//!
//! The packet is built as the container would send it. The data path's verdict functions decide on it with the
//! agent's tables, and the attached programs run on it (`BPF_PROG_TEST_RUN`). The receiving host's agent does
//! the same with the frame that comes out. These frames are not sent, but the data path's counters include them. The
//! prediction can't know all that a task or a host may do, so [`connect`] checks it with a real connection.
//!
//! The sender's host traces to each task of a receiving service. The host that was asked repeats the trace from
//! each task of a sending service.

mod advice;
mod arrive;
mod cluster_ip;
mod connect;
mod depart;
mod enter;
mod host_mode;
mod name;
mod onward;
mod packet;
mod paths;
mod resolve;
mod socket;
mod tap;
mod underlay;
mod walk;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use axum::Json;
use axum::extract::State;
use futures_util::FutureExt as _;
use overlay_agent::peer;
use overlay_agent::{ProgramOutcome, TableOutcome, TestRunResult};
use overlay_api::trace::{NOTE, Protocol, Step, StepKind, Trace, TraceRequest};
use overlay_common::counters::DropReason;
use overlay_core::model::HostId;
use overlay_docker::Explanation;
use serde::{Deserialize, Serialize};

use super::ctx::Ctx;
use super::peers::Question;
use super::server::{Answer, Body};

pub(super) use arrive::arrive;
pub(super) use socket::Sockets;
pub(super) use tap::Watch;

/// Timeout for another host's part.
const PATIENCE: Duration = Duration::from_secs(5);

/// Timeout for a whole trace on another host.
const TRACE_TIMEOUT: Duration = Duration::from_secs(25);

/// Which of a receiving service's tasks a trace covers.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Receivers {
    /// The one that the balancer chooses.
    Chosen,
    /// Each of them.
    All,
}

/// A place at which a trace begins.
struct Origin {
    /// The name of its path, such as `from web.1 on host2`.
    name: String,
    host: HostId,
    request: TraceRequest,
}

pub(super) async fn trace(State(ctx): State<Ctx>, Body(ask): Body<TraceRequest>) -> Answer<Trace> {
    let client = enter::client(&ctx, &ask).await;
    let (first, others) = match client {
        Some(_) => enter::origins(&ctx, &ask),
        None => match resolve::origins(&ctx, &ask).await {
            Ok(origins) => origins,
            Err(error) => {
                let explained = explain_service(&ctx, &[&ask.from]).await;
                return Err(explained
                    .map_or(error, |Explanation { cause, remedy }| {
                        anyhow!("{cause}: {remedy}")
                    })
                    .into());
            }
        },
    };
    let traced = first.trace(&ctx, Receivers::All).await;
    let passes = traced.as_ref().is_ok_and(|trace| trace.arrives);
    if let Some(client) = client
        && let Some(trace) = host_mode::trace(&ctx, &ask, client, passes).await
    {
        return Ok(Json(trace));
    }
    let mut trace = traced?;
    paths::add_origins(&ctx, &mut trace, first, others).await;
    if let Some(step) = trace.steps.iter_mut().find(|step| !step.good)
        && let Some(service) = trace.service.as_ref()
        && let Some(Explanation { cause, remedy }) =
            explain_service(&ctx, &[service, &ask.to]).await
    {
        (step.cause, step.advice) = (Some(cause), Some(remedy));
    }
    if trace.arrives {
        trace
            .steps
            .extend(failed_tasks(&ctx, trace.service.as_deref(), &ask.to).await);
    }
    if ctx.kubernetes.is_some() {
        advice::point_to_kubectl(&mut trace);
    }
    trace.conclude();
    Ok(Json(trace))
}

/// A service that keeps crashing may be up just now.
async fn failed_tasks(ctx: &Ctx, service: Option<&str>, to: &str) -> Option<Step> {
    let names = Vec::from_iter(service.into_iter().chain([to]));
    let Explanation { cause, remedy } = ctx.docker.as_ref()?.recent_failures(&names).await?;
    Some(
        Step::new(&ctx.cluster.me().name, NOTE, true, &cause)
            .cause(cause)
            .advice(remedy),
    )
}

async fn explain_service(ctx: &Ctx, names: &[&str]) -> Option<Explanation> {
    ctx.docker.as_ref()?.explain_service(names).await
}

impl Origin {
    /// Only the origin's own host can run its programs.
    async fn trace(&self, ctx: &Ctx, receivers: Receivers) -> Result<Trace> {
        if self.host == ctx.cluster.me().id {
            return trace_here(ctx, &self.request, receivers, self.host).await;
        }
        self.trace_there(ctx, receivers).await
    }

    /// Asks the origin's host, which must be another one.
    async fn trace_there(&self, ctx: &Ctx, receivers: Receivers) -> Result<Trace> {
        let question = match receivers {
            Receivers::Chosen => Question::TraceOnePath(self.request.clone()),
            Receivers::All => Question::Trace(self.request.clone()),
        };
        peer::request(&ctx.cluster, self.host, &question, TRACE_TIMEOUT).await
    }
}

/// Traces a packet whose sender or entry is on this host.
pub(super) async fn trace_here(
    ctx: &Ctx,
    ask: &TraceRequest,
    receivers: Receivers,
    requester: HostId,
) -> Result<Trace> {
    if let Some(client) = enter::client(ctx, ask).await {
        return enter::enter_here(ctx, ask, client, receivers).boxed().await;
    }
    let ports = resolve::sender_ports(ctx, ask).await?;
    ensure!(
        !ports.is_empty(),
        "'{}' has no port on {}: try again, or run 'overlay-dp verify --repair' there",
        ask.from,
        ctx.cluster.me().name
    );
    depart::depart(ctx, ask, &ports, receivers, requester)
        .boxed()
        .await
}

/// A frame that another host would send here.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Arrival {
    /// All its bytes, outer headers first.
    pub frame: Vec<u8>,
    /// The inner packet's destination.
    pub to: IpAddr,
    /// Whether it is encrypted on the way.
    pub sealed: bool,
    /// The rest of the inner packet's headers.
    pub flow: Flow,
}

/// What a receiver's firewall and sockets decide by, besides the destination address.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Flow {
    source: IpAddr,
    protocol: Protocol,
    port: u16,
}

/// Describes what the tables and the program decide, as details of a step. If they differ, it says
/// so, and the program's decision counts.
fn both(result: &TestRunResult) -> Vec<String> {
    let tables = format!("the agent's tables: {}", outcome(&result.tables));
    let program = match &result.programs {
        Ok(tried) => format!("the program {}: {}", result.program, what(tried)),
        Err(why) => format!("the program {} could not be tried: {why}", result.program),
    };
    let mut lines = vec![tables, program];
    lines.extend(
        result
            .domain
            .iter()
            .map(|it| format!("the container has resolved this address from {it}")),
    );
    let audit = result.audit.iter().filter(|_| result.policy.is_none());
    lines.extend(audit.map(|it| format!("audit mode: it would be dropped ({it})")));
    if result
        .programs
        .as_ref()
        .is_ok_and(|tried| !agree(&result.tables, tried))
    {
        lines.push(
            "THEY DIFFER: the BPF maps lack an entry that the agent's tables have; the next frame \
             adds it, and if not, 'overlay-dp verify' shows the difference"
                .to_owned(),
        );
    }
    lines
}

/// The step at which the program decides on a frame. If the program could not be run, so that only
/// the agent's tables have decided, the step names it as unchecked.
fn program_step(host: &str, at: &str, result: &TestRunResult) -> Step {
    let mut step = Step::new(host, at, true, "");
    step.details = both(result);
    step.kind = result.audit.as_ref().map(|_| StepKind::Audited);
    if result.programs.is_err() {
        step = step.unchecked(format!("the program {}", result.program));
    }
    step
}

/// Why the frame is dropped, if it is. The tables only count if the program could not be run.
fn drop_reason(result: &TestRunResult) -> Option<&'static str> {
    match (&result.programs, &result.tables) {
        (Ok(ProgramOutcome::Dropped(reasons)), _) => {
            Some(reasons.first().copied().unwrap_or("unknown"))
        }
        (Err(_), TableOutcome::Dropped(reason)) => Some(*reason),
        _ => None,
    }
}

fn agree(outcome: &TableOutcome, tried: &ProgramOutcome) -> bool {
    match (outcome, tried) {
        (TableOutcome::Passed, ProgramOutcome::Passed) => true,
        (TableOutcome::Dropped(reason), ProgramOutcome::Dropped(reasons)) => {
            reasons.contains(reason)
        }
        (TableOutcome::ToAgent(reason), ProgramOutcome::ToAgent(other)) => reason == other,
        // The agent answers pings to a VIP, and refuses connections while there is no backend.
        (TableOutcome::Balanced, ProgramOutcome::ToAgent("no-backend" | "too-big")) => true,
        // The program goes on with the backend, whose policies may deny it.
        (TableOutcome::Balanced, ProgramOutcome::Dropped(reasons)) => {
            reasons.contains(&DropReason::Policy.name())
        }
        (TableOutcome::Encapsulated(to), ProgramOutcome::ToSeal(_)) => to.sealed,
        (TableOutcome::Encapsulated(to), ProgramOutcome::Sent(_)) => !to.sealed,
        (TableOutcome::Balanced, ProgramOutcome::ToSeal(_))
        | (TableOutcome::ToBeOpened, ProgramOutcome::ToOpen) => true,
        (
            TableOutcome::Switched(_)
            | TableOutcome::Decapsulated(_)
            | TableOutcome::Answered(_)
            | TableOutcome::Balanced
            | TableOutcome::Other(_),
            ProgramOutcome::Sent(_),
        ) => true,
        _ => false,
    }
}

fn outcome(outcome: &TableOutcome) -> String {
    match outcome {
        TableOutcome::Passed => "not ours, to the host's stack".to_owned(),
        TableOutcome::Dropped(reason) => format!("drop, {reason}"),
        TableOutcome::ToAgent(reason) => format!("to the agent, {reason}"),
        TableOutcome::Encapsulated(to) if to.sealed => {
            format!("encapsulate to VTEP {}, sealed", to.vtep)
        }
        TableOutcome::Encapsulated(to) => format!("encapsulate to VTEP {}", to.vtep),
        TableOutcome::Switched(ifindex) => format!("to the local port with ifindex {ifindex}"),
        TableOutcome::Decapsulated(ifindex) => {
            format!("decapsulate to the local port with ifindex {ifindex}")
        }
        TableOutcome::Answered(mac) => format!("answer with {mac}"),
        TableOutcome::ToBeOpened => "ESP, to a crypt worker".to_owned(),
        TableOutcome::Balanced => "to a backend of the service".to_owned(),
        TableOutcome::Other(verdict) => verdict.clone(),
    }
}

fn what(tried: &ProgramOutcome) -> String {
    match tried {
        ProgramOutcome::Passed => "not ours, to the host's stack".to_owned(),
        ProgramOutcome::Dropped(reasons) if reasons.is_empty() => "drop".to_owned(),
        ProgramOutcome::Dropped(reasons) => format!("drop, {}", reasons.join(" or ")),
        ProgramOutcome::ToAgent(reason) => format!("to the agent, {reason}"),
        ProgramOutcome::Sent(bytes) => format!("redirect, {} bytes", bytes.len()),
        ProgramOutcome::ToSeal(bytes) => {
            format!("to a crypt worker to seal, {} bytes", bytes.len())
        }
        ProgramOutcome::ToOpen => "to a crypt worker to open".to_owned(),
    }
}
