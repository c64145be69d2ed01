//! `doctor`: collects the checks of the agent, of Docker's plugin and of the command line.

use std::net::TcpListener;

use anyhow::Result;
use overlay_agent::Options;
use overlay_api::Instance;
use overlay_api::client::agent_runs;
use overlay_api::doctor::{Check, Level};
use overlay_cli::doctor::{self, DoctorArgs};

use crate::attach::{choose_ports, given_ports, options};
use crate::front_ends::docker_options;

/// Checks this host, and prints the results.
pub async fn doctor(instance: &Instance, json: bool, args: &DoctorArgs) -> Result<()> {
    let attach = &args.attach;
    let options = Options {
        // With it, the start would delete a membership that has expired.
        join_secret: None,
        ..options(
            instance,
            attach,
            choose_ports(instance, attach, given_ports(attach)).await?,
        )?
    };
    let is_running = agent_runs(instance).await;
    let mut checks = overlay_agent::doctor::check(&options, is_running).await;
    if let Some(address) = attach.metrics.filter(|_| !is_running)
        && let Err(error) = TcpListener::bind(address)
    {
        let text = format!("can't listen on {address} ({error}): give --metrics another address");
        checks.push(Check::new("ports", Level::Problem, text));
    }
    checks.push(doctor::clock().await);
    checks.extend(docker(&docker_options(instance, attach)?).await);
    checks.extend(doctor::plugins());
    if is_running && !args.all_hosts {
        checks.extend(doctor::verify(instance).await);
    }
    doctor::finish(
        instance,
        json,
        args,
        checks,
        overlay_server::report::collect(instance, usize::MAX),
    )
    .await
}

/// `None` if there is no Docker, or the agent would have no plugin for it.
async fn docker(options: &overlay_docker::Options) -> Option<Check> {
    options
        .plugin
        .as_ref()
        .filter(|_| options.daemon.exists())?;
    let socket = options.daemon.display();
    let (level, text) = match overlay_docker::ask_swarm(options).await {
        Ok(false) => (Level::Ok, format!("it answers at {socket}")),
        Ok(true) => (
            Level::Ok,
            format!("it answers at {socket}, and is in a swarm"),
        ),
        Err(error) => (
            Level::Warning,
            format!(
                "no answer at {socket} ({error:#}): start Docker, or name its socket with --docker-socket"
            ),
        ),
    };
    Some(Check::new("docker", level, text))
}
