//! Serves [`overlay_api::docker`].

use anyhow::{Context as _, Result, bail};
use axum::Json;
use axum::extract::State;
use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_api::docker::{DockerCreate, DockerNetwork};

use super::ctx::Ctx;
use super::peers::Question;
use super::server::{Answer, Body};

pub(super) async fn create(
    State(ctx): State<Ctx>,
    Body(ask): Body<DockerCreate>,
) -> Answer<DockerNetwork> {
    let docker = ctx
        .docker
        .clone()
        .context("this agent has no Docker plugin: start it with --docker-plugin")?;
    let network = ctx.network(&ask.name).await?;
    // In its own task, so that it completes even if the client disconnects.
    let made = tokio::spawn(async move {
        let mut made = docker.networks().create(&network, false).await?;
        if ask.everywhere {
            ctx.cluster.network_everywhere(&network.name).await?;
            made.warning = missing(&ctx, &network.name).await;
        }
        anyhow::Ok(made)
    });
    Ok(Json(made.await??))
}

/// Lists the neighbours whose Docker lacks the network, each with the reason. In a large cluster, the
/// other hosts are too many to ask.
async fn missing(ctx: &Ctx, network: &str) -> Option<String> {
    let question = Question::Docker(network.to_owned());
    let others = ctx.cluster.members().into_iter().filter(|m| m.neighbour);
    let asked = others.map(async |member| {
        let asked =
            peer::request::<()>(&ctx.cluster, member.host.id, &question, peer::TIMEOUT).await;
        let error = asked.err()?;
        Some(format!("host '{}': {error:#}", member.host.name))
    });
    let missing: Vec<String> = join_all(asked).await.into_iter().flatten().collect();
    (!missing.is_empty()).then(|| {
        format!(
            "these hosts' Docker doesn't have '{network}', and gets it when it can: {}",
            missing.join("; ")
        )
    })
}

/// Creates a network in this host's Docker that was created for all hosts.
///
/// # Errors
/// Returns an error if Docker can't create it, if it was removed here before, or if the agent has no Docker plugin.
pub(super) async fn follow(ctx: &Ctx, network: &str) -> Result<()> {
    match &ctx.docker {
        Some(docker) => docker.networks().follow(network).await,
        None => bail!("its agent has no Docker plugin (--docker-plugin)"),
    }
}
