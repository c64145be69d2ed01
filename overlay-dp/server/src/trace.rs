//! Shows where a packet would go, or why it would be dropped: `POST /v1/trace` takes a [`TraceRequest`]
//! and returns a [`Trace`].
//!
//! The packet is built as the container would send it. The data path's verdict functions decide on it with the
//! agent's tables, and the attached programs run on it (`BPF_PROG_TEST_RUN`). The receiving host's agent does
//! the same with the frame that comes out. Nothing is sent, but the data path's counters include these frames.

mod advice;
mod arrive;
mod cluster_ip;
mod depart;
mod enter;
mod packet;
mod resolve;
mod underlay;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use axum::extract::State;
use axum::{Json, Router};
use overlay_agent::peer;
use overlay_agent::{ProgramOutcome, TableOutcome, TestRunResult};
use overlay_api::trace::{Trace, TraceRequest};
use overlay_common::counters::DropReason;
use serde::{Deserialize, Serialize};

use super::ctx::Ctx;
use super::peers::Question;
use super::routing::post;
use super::server::{Answer, Body};

pub(super) use arrive::arrive;

/// Timeout for another host's part.
const PATIENCE: Duration = Duration::from_secs(3);

pub(super) fn router() -> Router<Ctx> {
    Router::new().route("/v1/trace", post(trace))
}

async fn trace(State(ctx): State<Ctx>, Body(ask): Body<TraceRequest>) -> Answer<Trace> {
    if let Some(client) = enter::client(&ctx, &ask).await {
        return Ok(Json(enter::enter(&ctx, &ask, client).await?));
    }
    let (network, from) = resolve::sender(&ctx, &ask).await?;
    let me = ctx.cluster.me().id;
    if from.host == me {
        return Ok(Json(depart::depart(&ctx, &ask, &network, &from).await?));
    }
    // Only the sender's host can run its port's program.
    let ask = TraceRequest {
        from: from.endpoint.name.clone(),
        network: Some(network.name),
        ..ask
    };
    Ok(Json(
        peer::request(&ctx.cluster, from.host, &Question::Trace(ask), 3 * PATIENCE).await?,
    ))
}

/// Traces for another host's agent, which has found that the sender is here.
pub(super) async fn trace_here(ctx: &Ctx, ask: &TraceRequest) -> Result<Trace> {
    if let Some(client) = enter::client(ctx, ask).await {
        return enter::enter_here(ctx, ask, client).await;
    }
    let (network, from) = resolve::sender(ctx, ask).await?;
    if from.host != ctx.cluster.me().id {
        bail!("'{}' is no longer on this host: try again", ask.from);
    }
    depart::depart(ctx, ask, &network, &from).await
}

/// A frame that another host would send here.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Arrival {
    /// All its bytes, outer headers first.
    pub frame: Vec<u8>,
    /// The inner packet's destination.
    pub to: Option<IpAddr>,
    /// Whether it is encrypted on the way.
    #[serde(default)]
    pub sealed: bool,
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

/// Names the program if it could not be run, so that only the agent's tables have decided.
fn untried(result: &TestRunResult) -> Option<String> {
    let failed = result.programs.is_err();
    failed.then(|| format!("the program {}", result.program))
}

fn agree(outcome: &TableOutcome, tried: &ProgramOutcome) -> bool {
    match (outcome, tried) {
        (TableOutcome::Passed, ProgramOutcome::Passed) => true,
        (TableOutcome::Dropped(reason), ProgramOutcome::Dropped(reasons)) => {
            reasons.contains(reason)
        }
        (TableOutcome::ToAgent(reason), ProgramOutcome::ToAgent(other)) => reason == other,
        // The agent answers pings to a VIP, and refuses connections while there is no backend.
        (TableOutcome::Balanced, ProgramOutcome::ToAgent("no-backend")) => true,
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
