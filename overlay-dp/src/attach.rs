//! `attach`: runs the agent with the options of the command line.

use std::path::absolute;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use overlay_agent::{DataPortTaken, Expelled, Options, UdpPorts, privileges};
use overlay_api::Instance;
use overlay_api::client::agent_runs;
use overlay_cli::attach::{AttachArgs, default_host_name};
use overlay_cli::token_arg;
use overlay_dataplane::slowpath::FloodLimit;
use overlay_docker_api::Client;
use overlay_kubernetes::join_secret::{JoinSecret, host_name_of};

use crate::front_ends::{Servers, docker_options};
use crate::log;

/// Gives up what the agent doesn't need, and returns the group that may use its API. The process must
/// have only one thread.
pub fn reduce_privileges(args: &AttachArgs) -> Result<Option<u32>> {
    token_arg::hide();
    let group = privileges::group(args.group.as_deref()).context("--group")?;
    overlay_swarm::protect_from_oom_killer();
    privileges::reduce(group)?;
    Ok(group)
}

/// Runs the agent until it is told to stop, or fails.
pub async fn attach(
    instance: &Instance,
    json: bool,
    args: AttachArgs,
    group: Option<u32>,
) -> ExitCode {
    log::to_stderr(args.bpf_log);
    let Err(error) = overlay_swarm::supervise(instance, run(instance, &args, group)).await else {
        return ExitCode::SUCCESS;
    };
    overlay_cli::complain(json, &error);
    withdraw_driver(instance, &args).await;
    overlay_agent::rest_after_failure(instance, &error).await;
    match error.is::<Expelled>() {
        true => ExitCode::from(Expelled::EXIT_STATUS),
        false => ExitCode::FAILURE,
    }
}

/// Keeps Swarm's tasks off this node after a failure, unless another agent serves them.
async fn withdraw_driver(instance: &Instance, args: &AttachArgs) {
    if let Ok(docker) = docker_options(instance, args)
        && docker.plugin.is_some()
        && !agent_runs(instance).await
        && !instance.is_starting()
    {
        overlay_docker::withdraw_driver(&Client::new(docker.daemon)).await;
    }
}

async fn run(instance: &Instance, args: &AttachArgs, group: Option<u32>) -> Result<()> {
    let docker = docker_options(instance, args)?;
    let mut given = given_ports(args);
    let error = loop {
        let options = options(instance, args, choose_ports(instance, args, given).await?)?;
        let mut servers = Servers::new(&options, args, group)?;
        match overlay_agent::run(options, &mut servers).await {
            Ok(()) => return Ok(()),
            Err(error) if given.learn(&error) => {}
            Err(error) => break error,
        }
    };
    match error.downcast_ref::<DataPortTaken>() {
        Some(taken) if overlay_docker::is_in_swarm(&docker).await => Err(anyhow!(taken.by_swarm())),
        _ => Err(error),
    }
}

/// The ports on the command line.
pub fn given_ports(args: &AttachArgs) -> UdpPorts<Option<u16>> {
    UdpPorts {
        data: args.data_port,
        gossip: args.gossip_port,
        esp: args.esp_port,
    }
}

/// The ports that `attach` takes with these arguments.
pub async fn choose_ports(
    instance: &Instance,
    args: &AttachArgs,
    given: UdpPorts<Option<u16>>,
) -> Result<UdpPorts> {
    let docker = docker_options(instance, args)?;
    // Kubernetes nodes can't tell each other about their choice.
    let is_flexible = args.join_secret.is_none();
    let is_in_swarm = overlay_docker::is_in_swarm(&docker);
    UdpPorts::choose(instance, given, is_flexible, is_in_swarm).await
}

/// The agent's options.
pub fn options(instance: &Instance, args: &AttachArgs, ports: UdpPorts) -> Result<Options> {
    // It would be sent to the resolver as a name.
    let is_token = |join: &String| join.parse::<overlay_agent::Token>().is_ok();
    anyhow::ensure!(
        !args.join.as_ref().is_some_and(is_token),
        "--join takes a manager's address: give the token to --token"
    );
    let token = args.token.as_ref().map(|token| token.parse()).transpose();
    let given = args.host_name.clone();
    let node = given.unwrap_or_else(|| default_host_name().into());
    let secret = args.join_secret.as_deref();
    let host_name = match secret {
        Some(_) => host_name_of(&node),
        None => node.parse().context("--host-name")?,
    };
    if *host_name != *node {
        eprintln!(
            "warning: the node's name is not valid here, so this host is called '{host_name}'"
        );
    }
    let secret = secret.map(|name| JoinSecret::of_pod(name, &node));
    Ok(Options {
        instance: instance.clone(),
        iface: args.iface.clone(),
        join: args.join.clone(),
        token: token.context("--token")?,
        host_name: host_name.into(),
        join_secret: secret.transpose().context("--join-secret")?,
        datapath: args.datapath,
        mtu: args.mtu,
        advertise: args.advertise_addr,
        data_port: ports.data,
        esp_port: ports.esp,
        key_lifetime: args.key_lifetime,
        crypt_workers: args.crypt_workers,
        encrypt_networks: args.encrypt_networks,
        flood: FloodLimit {
            frames: args.flood_limit,
            bytes: args.flood_limit_bytes,
        },
        control_port: args.control_port,
        gossip_port: ports.gossip,
        nat_traversal: args.nat_traversal,
        path_port: args.path_port,
        tls_port: Some(args.tls_port).filter(|port| *port != 0),
        resolv_conf: absolute(&args.resolv_conf).context("--resolv-conf")?,
        bpf_log: args.bpf_log,
        small_maps: args.small_maps,
        no_redispatch: args.no_redispatch,
        keep_tunnel_gso: args.keep_tunnel_gso,
        connect: args.connect.clone(),
        on_exit: args.on_exit,
    })
}
