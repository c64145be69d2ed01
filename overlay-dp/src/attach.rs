//! `attach`: runs the agent with the options of the command line.

use std::path::{Path, PathBuf, absolute};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use overlay_agent::agent::{self, Expelled, Options};
use overlay_agent::{docker, privileges};
use overlay_api::Instance;
use overlay_cli::attach::{AttachArgs, default_host_name};
use overlay_cli::token_arg;
use overlay_core::slowpath::FloodLimit;
use overlay_kubernetes::join_secret::JoinSecret;

use crate::log;

/// Where Docker finds its plugins.
const PLUGIN: &str = "/run/docker/plugins/overlay-dp.sock";

/// Gives up what the agent doesn't need, and returns the group that may use its API. The process must
/// have only one thread.
pub fn reduce_privileges(args: &AttachArgs) -> Result<Option<u32>> {
    token_arg::hide();
    let group = privileges::group(args.group.as_deref()).context("--group")?;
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
    let run = async { agent::run(options(instance, args, group)?).await };
    let Err(error) = run.await else {
        return ExitCode::SUCCESS;
    };
    overlay_cli::complain(json, &error);
    agent::rest_after_failure(instance, &error).await;
    match error.is::<Expelled>() {
        true => ExitCode::from(Expelled::EXIT_STATUS),
        false => ExitCode::FAILURE,
    }
}

fn options(instance: &Instance, args: AttachArgs, group: Option<u32>) -> Result<Options> {
    let token = args.token.map(|token| token.parse()).transpose();
    let secret = args.join_secret.map(|name| JoinSecret::of_pod(&name));
    Ok(Options {
        instance: instance.clone(),
        iface: args.iface,
        join: args.join,
        token: token.context("--token")?,
        host_name: args.host_name.unwrap_or_else(default_host_name),
        docker: docker::Options {
            plugin: docker_plugin(instance, args.docker.docker_plugin)?,
            daemon: absolute(args.docker.docker_socket).context("--docker-socket")?,
        },
        join_secret: secret.transpose().context("--join-secret")?,
        datapath: args.datapath,
        mtu: args.mtu,
        advertise: args.advertise_addr,
        data_port: args.data_port,
        esp_port: args.esp_port,
        key_lifetime: args.key_lifetime,
        encrypt_networks: args.encrypt_networks,
        flood: FloodLimit {
            frames: args.flood_limit,
            bytes: args.flood_limit_bytes,
        },
        control_port: args.control_port,
        gossip_port: args.gossip_port,
        resolv_conf: absolute(args.resolv_conf).context("--resolv-conf")?,
        metrics: args.metrics,
        metrics_names: args.metrics_names,
        metrics_containers: args.metrics_containers,
        bpf_log: args.bpf_log,
        small_maps: args.small_maps,
        connect: args.connect,
        on_exit: args.on_exit,
        group,
    })
}

/// The socket for Docker's plugin. By default, only the default instance has one.
fn docker_plugin(instance: &Instance, given: Option<PathBuf>) -> Result<Option<PathBuf>> {
    match given {
        Some(path) if path == Path::new("off") => Ok(None),
        Some(path) => absolute(path).map(Some).context("--docker-plugin"),
        None => Ok(instance.is_default().then(|| PathBuf::from(PLUGIN))),
    }
}
