//! `swarm` and `stack`: passes the command line on to Docker's front end.

use anyhow::{Result, bail};
use overlay_api::Instance;
use overlay_cli::stack::{StackCommand, print_report};
use overlay_cli::swarm::{SwarmArgs, SwarmCommand, check_options, print_result};
use overlay_swarm::Migration;

/// Runs a command, and prints its result.
pub async fn run(instance: &Instance, json: bool, args: SwarmArgs) -> Result<()> {
    let socket = &args.docker_socket;
    let result = match args.command {
        SwarmCommand::Install {
            image,
            with_registry_auth,
            reset_options,
            options,
        } => {
            check_options(&options)?;
            let options = (reset_options || !options.is_empty()).then_some(options);
            overlay_swarm::install(socket, image, options, with_registry_auth).await
        }
        SwarmCommand::Uninstall => overlay_swarm::uninstall(socket).await,
        SwarmCommand::Follow { setting } => {
            overlay_swarm::follow(socket, setting.map(|setting| setting == "on")).await
        }
        SwarmCommand::Migrate {
            network,
            to,
            dry_run,
            force,
        } => {
            let migration = Migration {
                network,
                driver: to,
                is_dry_run: dry_run,
                is_forced: force,
            };
            overlay_swarm::migrate(socket, instance, &migration).await
        }
        SwarmCommand::Step { request } => overlay_swarm::run_step(instance, &request).await,
    };
    print_result(json, &result?)
}

/// Runs `stack check`, and prints its report.
pub async fn check_stack(instance: &Instance, json: bool, command: StackCommand) -> Result<()> {
    let StackCommand::Check {
        compose_files,
        stack,
        docker_socket,
    } = command;
    let report =
        overlay_swarm::stack::check(&compose_files, stack, &docker_socket, instance).await?;
    print_report(json, &report)?;
    match report.mistakes.len() {
        0 => Ok(()),
        1 => bail!("1 mistake"),
        count => bail!("{count} mistakes"),
    }
}
