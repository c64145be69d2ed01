//! overlay-dp: agent and command line in one binary.
//!
//! `attach` runs the agent. `doctor` uses its code, and so does `detach` when no agent is running. `swarm`
//! and `stack` are in `overlay_swarm`. All other commands ask the running agent, and are in `overlay_cli`.

mod attach;
mod doctor;
mod front_ends;
mod log;
mod swarm;

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use overlay_api::Instance;
use overlay_api::client::agent_runs;
use overlay_cli::args::{Cli, Command};
use overlay_cli::{plugins, token_arg, usage};
// Plain `cargo test` builds neither the end-to-end tests nor the benchmarks, and would report these as unused.
#[cfg(test)]
use {
    hdrhistogram as _, overlay_bench as _, overlay_gossip_sim as _, overlay_lab as _,
    portable_pty as _, proptest as _, tungstenite as _, vt100 as _,
};

/// Errors are one line on standard error.
fn main() -> ExitCode {
    overlay_cli::input::clean_environment();
    if let Some(done) = overlay_docker::relay::called().or_else(plugins::called) {
        return done;
    }
    let cli = match overlay_cli::parse() {
        Ok(cli) => cli,
        Err(error) => {
            if error.use_stderr() {
                overlay_agent::tell_service_manager(&usage::in_one_line(&error));
            }
            return usage::say(&error);
        }
    };
    let json = cli.json;
    run(cli).unwrap_or_else(|error| {
        overlay_cli::complain(json, &error);
        ExitCode::FAILURE
    })
}

fn run(cli: Cli) -> Result<ExitCode> {
    let instance = Instance::new(&cli.instance).context("--instance")?;
    let (group, threads) = match &cli.command {
        Command::Attach(args) => (attach::reduce_privileges(args)?, args.threads),
        Command::Doctor(_) => {
            token_arg::hide();
            (None, 2)
        }
        _ => (None, 2),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.into())
        .enable_all()
        .build()?;
    runtime.block_on(async {
        match cli.command {
            Command::Attach(args) => Ok(attach::attach(&instance, cli.json, *args, group).await),
            Command::Doctor(args) => {
                doctor::doctor(&instance, cli.json, &args).await?;
                Ok(ExitCode::SUCCESS)
            }
            Command::Stack(command) => swarm::check_stack(&instance, cli.json, command)
                .await
                .map(|()| ExitCode::SUCCESS),
            Command::Swarm(args) => swarm::run(&instance, cli.json, args).await,
            Command::Detach(args) if !agent_runs(&instance).await => {
                let plugins = Box::pin(front_ends::uninstall(&instance));
                let detached =
                    overlay_agent::clean_up_after_dead_agent(&instance, args.force, plugins)
                        .await?;
                overlay_cli::print_detached(cli.json, &detached)?;
                Ok(ExitCode::SUCCESS)
            }
            command => overlay_cli::run(&instance, cli.json, command).await,
        }
    })
}
