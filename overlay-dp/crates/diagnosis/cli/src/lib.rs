//! The command line and the plugins for CNI and netavark: they ask the running agent, and print what
//! it says.

mod add;
mod admin;
pub mod args;
pub mod attach;
mod backup;
mod batch;
pub mod capture;
mod connect;
mod datapath;
mod docker;
mod docs;
pub mod doctor;
mod duration;
mod encryption;
mod help;
pub mod input;
mod key;
mod limit;
mod listing;
mod mdb;
mod monitor;
mod nat_traversal;
pub mod plugins;
mod podman;
mod policy;
mod prune;
mod render;
mod repeat;
mod run;
mod search_path;
mod service;
pub mod stack;
pub mod swarm;
mod token;
pub mod token_arg;
mod top;
mod trace;
pub mod usage;
mod verify;
mod version;
pub mod visible;

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::FromArgMatches as _;
use hyper::Method;
use overlay_api::client::{call, get, post};
use overlay_api::{
    ContainerInfo, Detach, Detached, FdbAdd, FdbRemove, FdbRow, Instance, NetworkDetail,
    NetworkInfo, Status, VtepInfo,
};
use overlay_core::cluster_state::NetworkSpec;
use overlay_core::model::is_same_name;
use serde::Serialize;
use serde::de::DeserializeOwned;

use args::{Cli, Command, ContainerCommand, FdbCommand, NetworkCommand, VtepCommand};
use attach::DetachArgs;
use batch::Batch;
use visible::{visible, visible_json};

/// Parses the command line. The process must have only one thread.
///
/// # Errors
/// Returns an error for [`usage::say`], which may also be the help that was asked for.
pub fn parse() -> Result<Cli, clap::Error> {
    search_path::complete();
    let mut command = help::command();
    let matches = command.try_get_matches_from_mut(input::clean_arguments(std::env::args_os()))?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Does what a command says.
///
/// # Errors
/// Returns an error if no agent runs, or the agent's own error message.
///
/// # Panics
/// Panics for `attach` and `doctor`, for which the caller runs the agent's code.
pub async fn run(instance: &Instance, json: bool, command: Command) -> Result<ExitCode> {
    match command {
        Command::Attach(_) | Command::Doctor(_) | Command::Swarm(_) | Command::Stack(_) => {
            unreachable!("handled by the caller")
        }
        Command::Run(args) => return run::run(instance, *args).await,
        Command::Trace(args) => return trace::trace(instance, json, args).await,
        Command::Completion(args) => docs::completion(&args),
        Command::Man(args) => docs::man(&args),
        Command::Detach(DetachArgs { force }) => {
            let detached: Detached = post(instance, "/v1/detach", &Detach { force }).await?;
            print_detached(json, &detached)
        }
        Command::Status => {
            let status: Status = get(instance, "/v1/status").await?;
            print(json, &status, || render::status(&status))
        }
        Command::Version => version::version(instance, json).await,
        Command::Capture(args) => capture::capture(instance, json, *args).await,
        Command::Monitor(args) => monitor::monitor(instance, json, args).await,
        Command::Top(args) => top::top(instance, json, args).await,
        Command::Host(command) => admin::host(instance, json, command).await,
        Command::Token(command) => token::token(instance, json, command).await,
        Command::Cluster(command) => admin::cluster(instance, json, command).await,
        Command::Verify { repair, all_hosts } => match all_hosts {
            true => verify::all_hosts(instance, json, repair).await,
            false => verify::this_host(instance, json, repair).await,
        },
        Command::Vtep(VtepCommand::Ls(listing)) => {
            let vteps: Vec<VtepInfo> = get(instance, "/v1/vteps").await?;
            listing.print(json, &vteps, |it| it.address, render::vteps)
        }
        Command::Network(command) => network(instance, json, command).await,
        Command::Datapath(command) => datapath::datapath(instance, json, command).await,
        Command::Docker(command) => docker::run(instance, json, command).await,
        Command::Container(command) => container(instance, json, command).await,
        Command::Key(command) => key::key(instance, json, command).await,
        Command::Policy(command) => policy::policy(instance, json, command).await,
        Command::Service(command) => service::service(instance, json, command).await,
        Command::Fdb(command) => fdb(instance, json, command).await,
        Command::Mdb(command) => mdb::mdb(instance, json, command).await,
    }?;
    Ok(ExitCode::SUCCESS)
}

/// Prints what `detach` has undone.
///
/// # Errors
/// Returns an error if standard output can't be written.
pub fn print_detached(json: bool, detached: &Detached) -> Result<()> {
    print(json, detached, || match detached.undone.is_empty() {
        true => "There is nothing to remove on this host.".to_owned(),
        false => detached.undone.join("\n"),
    })
}

async fn network(instance: &Instance, json: bool, command: NetworkCommand) -> Result<()> {
    match command {
        NetworkCommand::Create(args) => {
            let spec = NetworkSpec {
                name: args.name,
                subnets: args.subnets,
                gateways: args.gateways,
                ip_range: args.ip_range,
                ipv6: args.ipv6,
                vni: args.vni,
                internal: args.internal,
                encrypted: args.encrypted || args.encrypted_options.contains(&true),
                multicast: args.multicast,
                labels: args.labels.into_iter().collect(),
                policy_default: args.policy_default.into(),
            };
            let made: NetworkInfo = args.repeat.create(instance, "/v1/networks", &spec).await?;
            print(json, &made, || {
                let families = render::families(&made);
                let families =
                    families.map(|(subnet, gateway)| format!("{subnet}, gateway {gateway}, "));
                let families: String = families.collect();
                format!("{}: {families}VNI {}", made.name, made.vni)
            })
        }
        NetworkCommand::Ls { labels, listing } => {
            let mut networks: Vec<NetworkInfo> = get(instance, "/v1/networks").await?;
            networks.retain(|network| labels.iter().all(|label| has_label(network, label)));
            listing.print(json, &networks, |it| it.name.clone(), render::networks)
        }
        NetworkCommand::Inspect { names } => {
            let ask = async |name: &String| network_detail(instance, name).await;
            let found = Batch::of(&names, ask).await;
            found.print(json, render::network_details)
        }
        NetworkCommand::Update {
            name,
            encrypted,
            ingress,
            force,
        } => {
            let path = format!("/v1/networks/{}/update", path_part(&name));
            let update = overlay_api::NetworkUpdate {
                encrypted,
                ingress,
                force,
            };
            let network: NetworkInfo = post(instance, &path, &update).await?;
            for warning in &network.warnings {
                eprintln!("warning: {}", visible(warning, &[]));
            }
            let changes = encrypted.then(|| "encrypted".to_owned()).into_iter();
            let changes: Vec<_> = changes
                .chain(ingress.map(|it| format!("ingress {}", it.name())))
                .collect();
            print(json, &network, || {
                format!("{}: {}", network.name, changes.join(", "))
            })
        }
        NetworkCommand::Connect(args) => {
            let added = connect::connect(instance, args).await?;
            print(json, &added, || render::container_added(&added))
        }
        NetworkCommand::Disconnect { network, container } => {
            let gone = connect::disconnect(instance, container, Some(network)).await?;
            print(json, &gone, || {
                lines(&gone, |c| format!("{} ({})", c.name, c.network))
            })
        }
        NetworkCommand::Prune(args) => prune::prune(instance, json, args).await,
        NetworkCommand::Rm { names } => {
            let ask = async |name: &String| delete(instance, "networks", name).await;
            let gone: Batch<NetworkInfo> = Batch::of(&names, ask).await;
            gone.print(json, |gone| lines(gone, |network| network.name.clone()))
        }
    }
}

async fn container(instance: &Instance, json: bool, command: ContainerCommand) -> Result<()> {
    match command {
        ContainerCommand::Add(args) => {
            let repeat = args.repeat;
            let request = args.request()?;
            let added: ContainerInfo = repeat.create(instance, "/v1/containers", &request).await?;
            print(json, &added, || render::container_added(&added))
        }
        ContainerCommand::Rm { names, network } => {
            let ask = async |name| connect::disconnect(instance, name, network.clone()).await;
            let gone: Batch<Vec<ContainerInfo>> = Batch::of(names, ask).await;
            gone.concat().print(json, |gone| {
                lines(gone, |c| format!("{} ({})", c.name, c.network))
            })
        }
        ContainerCommand::Inspect { names } => {
            let all: Vec<ContainerInfo> = get(instance, "/v1/containers").await?;
            let ask = async |name: &String| {
                let called = all
                    .iter()
                    .filter(|container| is_same_name(&container.name, name));
                let called: Vec<ContainerInfo> = called.cloned().collect();
                ensure!(
                    !called.is_empty(),
                    "no container '{name}': see 'overlay-dp container ls'"
                );
                Ok(called)
            };
            let found = Batch::of(&names, ask).await.concat();
            found.print(json, render::container_details)
        }
        ContainerCommand::Ls {
            network,
            local,
            listing,
        } => {
            let mut all: Vec<ContainerInfo> = match network {
                // A network that is not there is an error, and not an empty one.
                Some(name) => network_detail(instance, &name).await?.containers,
                None => get(instance, "/v1/containers").await?,
            };
            all.retain(|c| !local || c.local.is_some());
            listing.print(json, &all, |it| it.name.clone(), render::containers)
        }
    }
}

async fn fdb(instance: &Instance, json: bool, command: FdbCommand) -> Result<()> {
    match command {
        FdbCommand::Show { network, listing } => {
            let mut rows: Vec<FdbRow> = get(instance, "/v1/fdb").await?;
            if let Some(name) = network {
                // One that is not there is an error, and not an empty one.
                let network = plugins::network::find(instance, &name).await?;
                rows.retain(|row| row.network == network.name);
            }
            listing.print(json, &rows, |it| it.mac, render::fdb)
        }
        FdbCommand::Add {
            mac,
            network,
            vtep,
            ips,
            repeat,
        } => {
            let request = FdbAdd {
                network,
                mac,
                vtep,
                ips,
            };
            let row: FdbRow = repeat.create(instance, "/v1/fdb", &request).await?;
            print(json, &row, || {
                let added = format!("{} on {} behind {vtep}", row.mac, row.network);
                render::with_warning(added, row.warning.as_deref())
            })
        }
        FdbCommand::Del { mac, network } => {
            let request = FdbRemove { network, mac };
            let row: FdbRow = call(instance, Method::DELETE, "/v1/fdb", Some(&request)).await?;
            print(json, &row, || format!("{} on {}", row.mac, row.network))
        }
    }
}

/// Whether a network has the label `NAME`, or `NAME=VALUE`.
fn has_label(network: &NetworkInfo, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((name, value)) => network.labels.get(name).is_some_and(|v| v == value),
        None => network.labels.contains_key(wanted),
    }
}

/// A network with its containers; an error when there is none.
async fn network_detail(instance: &Instance, name: &str) -> Result<NetworkDetail> {
    let path = format!("/v1/networks/{}", path_part(name));
    get(instance, &path).await
}

/// Removes the object with this name from a collection, such as `networks`.
async fn delete<A: DeserializeOwned>(instance: &Instance, kind: &str, name: &str) -> Result<A> {
    let path = format!("/v1/{kind}/{}", path_part(name));
    call(instance, Method::DELETE, &path, None::<&()>).await
}

/// One line of text for each.
fn lines<T>(all: &[T], line: impl Fn(&T) -> String) -> String {
    all.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Ends a check that has found `count` faults. `noun` is its word for one.
///
/// # Errors
/// Returns an error with that number, unless it is 0.
pub fn fail_if_any(count: usize, noun: &str) -> Result<()> {
    match count {
        0 => Ok(()),
        1 => bail!("1 {noun}"),
        _ => bail!("{count} {noun}s"),
    }
}

/// Prints an error, in one line on standard error.
pub fn complain(json: bool, error: &anyhow::Error) {
    // A token may have been pasted in the place of any argument.
    let mut error = overlay_cluster::redact(&format!("{error:#}"));
    overlay_api::container::adapt_remedies(&mut error);
    match json {
        true => {
            let json = serde_json::json!({ "error": error }).to_string();
            eprintln!("{}", visible_json(&json));
        }
        false => eprintln!("overlay-dp: {}", visible(&error, &[])),
    }
}

/// Prints `value` as JSON, or as `text` makes it.
fn print<T: Serialize>(json: bool, value: &T, text: impl FnOnce() -> String) -> Result<()> {
    use std::io::Write as _;
    let out = if json {
        visible_json(&serde_json::to_string_pretty(value)?).into_owned()
    } else {
        visible(&text(), &['\n']).into_owned()
    };
    ignore_broken_pipe(writeln!(std::io::stdout(), "{}", out.trim_end()))
}

/// It is no error if the reader has closed the pipe, because it has seen enough.
fn ignore_broken_pipe(written: std::io::Result<()>) -> Result<()> {
    match written {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => Ok(other?),
    }
}

/// A name as part of a path: what no name can have is made harmless, and the agent says that
/// there is no such name.
fn path_part(name: &str) -> String {
    name.bytes()
        .map(|b| match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'.' | b'_' | b'-' => (b as char).to_string(),
            b => format!("%{b:02X}"),
        })
        .collect()
}
