//! `swarm` and `stack`: passes the command line on to `overlay_swarm`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use overlay_api::Instance;
use overlay_cli::stack::{StackCommand, print_report};
use overlay_cli::swarm::{
    SwarmArgs, SwarmCommand, check_options, print_result, print_status, print_test,
};
use overlay_swarm::stack::Deployer;
use overlay_swarm::{Installation, Migration, SelfTest};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// How long an interrupted command may take to withdraw its steps.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a command until it ends or is interrupted. In a container this is process 1, which the kernel only
/// sends the signals that it handles.
pub async fn run(instance: &Instance, json: bool, args: SwarmArgs) -> Result<ExitCode> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let socket = overlay_swarm::docker_socket(args.docker_socket)?;
    let mut signalled = async || {
        let received = tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
        };
        ExitCode::from(128 + received.as_raw_value() as u8)
    };
    let (undo, test_id) = (Undo::of(&args.command), SelfTest::new_id());
    let status = tokio::select! {
        result = run_command(instance, json, &socket, args.command, &test_id) => return result,
        status = signalled() => status,
    };
    tokio::select! {
        result = undo.run(&socket, &test_id) => if let Err(error) = result { overlay_cli::complain(json, &error) },
        _ = signalled() => {}
    }
    Ok(status)
}

/// What an interrupted command must withdraw. The next command does that too.
#[derive(Clone, Copy)]
enum Undo {
    /// A task that Swarm stops has nothing to undo or to say.
    Task,
    Nothing,
    Steps,
    Survey,
    Checks,
    Test,
}

impl Undo {
    fn of(command: &SwarmCommand) -> Undo {
        use SwarmCommand::{
            Follow, Install, Migrate, Reset, Restart, Status, Step, Test, Uninstall,
        };
        match command {
            Step { .. } => Undo::Task,
            Reset { .. } | Follow { .. } => Undo::Nothing,
            Restart { .. } => Undo::Survey,
            Install(args) if args.dry_run => Undo::Checks,
            Status { .. } => Undo::Checks,
            Install(_) | Uninstall { .. } | Migrate(_) => Undo::Steps,
            Test(_) => Undo::Test,
        }
    }

    /// Returns the message for the user as an error.
    async fn run(self, socket: &Path, test_id: &str) -> Result<()> {
        match self {
            Undo::Task => return Ok(()),
            Undo::Nothing => {}
            Undo::Steps => drop(timeout(CANCEL_TIMEOUT, overlay_swarm::cancel(socket)).await),
            Undo::Survey => {
                drop(timeout(CANCEL_TIMEOUT, overlay_swarm::cancel_checks(socket)).await)
            }
            Undo::Checks | Undo::Test => {
                let _ = timeout(CANCEL_TIMEOUT, overlay_swarm::cancel_checks(socket)).await;
                if let Undo::Test = self {
                    eprintln!("removing the test's services and networks");
                    SelfTest::clean_up(socket, test_id).await?;
                }
                bail!("interrupted");
            }
        }
        bail!(
            "interrupted: a step that has begun is completed, what was stopped stays so, and the same command resumes"
        )
    }
}

async fn run_command(
    instance: &Instance,
    json: bool,
    socket: &Path,
    command: SwarmCommand,
    test_id: &str,
) -> Result<ExitCode> {
    let result = match command {
        SwarmCommand::Install(args) => {
            check_options(&args.options)?;
            let replaces_options = args.reset_options || !args.options.is_empty();
            let installation = Installation {
                image: args.image,
                options: replaces_options.then_some(args.options),
                subnet: args.data_path_subnet,
                is_dry_run: args.dry_run,
                with_registry_auth: args.with_registry_auth,
            };
            overlay_swarm::install(socket, installation).await
        }
        SwarmCommand::Status { wait, timeout } => {
            let limit = if wait { timeout } else { Duration::ZERO };
            let status = overlay_swarm::status(socket, instance, limit).await?;
            return print_status(json, &status).map(|()| ExitCode::SUCCESS);
        }
        SwarmCommand::Test(args) => {
            let test = SelfTest {
                nodes: args.nodes,
                image: args.image,
                port: args.port,
                encrypts: !args.no_encryption,
                id: test_id.to_owned(),
            };
            let report = test.run(socket, instance).await;
            let printed = report.and_then(|report| print_test(json, &report));
            let removed = SelfTest::clean_up(socket, test_id).await;
            return printed.and(removed).map(|()| ExitCode::SUCCESS);
        }
        SwarmCommand::Uninstall { force } => overlay_swarm::uninstall(socket, force).await,
        SwarmCommand::Restart {
            service,
            detach,
            consent,
        } => {
            let restart = overlay_swarm::Restart {
                service,
                consent: consent.into(),
                detaches: detach,
            };
            overlay_swarm::restart(socket, instance, &restart).await
        }
        SwarmCommand::Reset { node, force } => overlay_swarm::reset(socket, &node, force).await,
        SwarmCommand::Follow { setting } => {
            overlay_swarm::follow(socket, instance, setting.map(|setting| setting == "on")).await
        }
        SwarmCommand::Migrate(args) => {
            let migration = Migration {
                networks: args.networks,
                adds_ipv6: args.ipv6,
                image: args.image,
                driver: args.to,
                subnet: args.subnet,
                pauses: args.pause,
                is_dry_run: args.dry_run,
                consent: args.consent.into(),
            };
            overlay_swarm::migrate(socket, instance, &migration).await
        }
        SwarmCommand::Step { request } => {
            return overlay_swarm::run_step(instance, &request)
                .await
                .map(ExitCode::from);
        }
    };
    print_result(json, &result?).map(|()| ExitCode::SUCCESS)
}

/// Runs `stack check`, and prints its report.
pub async fn check_stack(instance: &Instance, json: bool, command: StackCommand) -> Result<()> {
    // The check may block while it reads a terminal.
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        if interrupt.recv().await.is_some() {
            std::process::exit(130);
        }
    });
    let StackCommand::Check {
        compose_files,
        compose,
        stack,
        docker_socket,
    } = command;
    let deployer = if compose {
        Deployer::Compose
    } else {
        Deployer::Swarm
    };
    let report =
        overlay_swarm::stack::check(&compose_files, deployer, stack, docker_socket, instance)
            .await?;
    print_report(json, &report)?;
    overlay_cli::fail_if_any(report.mistakes.len(), "mistake")
}
