//! Starts and stops the agent's front ends: the API server and Docker's plugin.

use std::net::SocketAddr;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context as _, Result};
use futures_util::future::LocalBoxFuture;
use overlay_agent::{AgentHandle, FrontEnds, Options};
use overlay_api::Instance;
use overlay_cli::attach::AttachArgs;
use overlay_docker::Docker;
use overlay_server::{Api, Visitors, Web};

/// Where Docker finds its plugins.
const PLUGIN: &str = "/run/docker/plugins/overlay-dp.sock";

/// The front ends, as far as they have been started.
pub struct Servers {
    instance: Instance,
    /// The group that may use the API, besides root.
    group: Option<u32>,
    docker_options: overlay_docker::Options,
    /// Where the status page is served, and to whom, until that address is bound.
    page: Option<(SocketAddr, Visitors)>,
    web: Option<Web>,
    docker: Option<Docker>,
    api: Option<Api>,
}

impl Servers {
    /// Takes the front ends' options from the command line.
    pub fn new(options: &Options, args: &AttachArgs, group: Option<u32>) -> Result<Servers> {
        let page = args.metrics.map(|address| {
            let search = overlay_dns::search_domains(&options.resolv_conf);
            let (names, containers) = (args.metrics_names.clone(), args.metrics_containers);
            let visitors = Visitors::new(&options.host_name, &search, names, containers);
            (address, visitors)
        });
        let instance = options.instance.clone();
        Ok(Servers {
            docker_options: docker_options(&instance, args)?,
            instance,
            group,
            page,
            web: None,
            docker: None,
            api: None,
        })
    }
}

impl FrontEnds for Servers {
    fn bind(&mut self) -> LocalBoxFuture<'_, Result<Option<SocketAddr>>> {
        Box::pin(async {
            if let Some((address, visitors)) = self.page.take() {
                self.web = Some(Web::bind(address, visitors).await?);
            }
            Ok(self.web.as_ref().map(Web::address))
        })
    }

    fn start(&mut self, agent: AgentHandle, is_resumed: bool) -> Result<()> {
        let (options, dir) = (&self.docker_options, self.instance.state_dir());
        let for_docker = agent.clone().on_behalf_of("docker", None);
        self.docker = overlay_docker::start(options, &dir, for_docker, is_resumed)?;
        let plugin = self.docker.as_ref().map(|docker| docker.plugin().clone());
        let api = overlay_server::start(&self.instance, self.group, agent, plugin, self.web.take());
        self.api = Some(api?);
        Ok(())
    }

    fn drain_tasks(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(docker) = &self.docker {
                docker.drain_if_stopping().await;
            }
        })
    }

    fn stop_plugins(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(docker) = self.docker.take() {
                docker.stop().await;
            }
            overlay_docker::clean_up(&self.instance.state_dir());
        })
    }

    fn uninstall_plugins(&mut self) -> LocalBoxFuture<'_, Vec<String>> {
        Box::pin(uninstall(&self.instance))
    }

    fn stop_api(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(api) = self.api.take() {
                api.stop().await;
            }
        })
    }
}

/// Removes what the front ends have outside the agent's directories. Returns a line for each plugin
/// that was installed.
pub async fn uninstall(instance: &Instance) -> Vec<String> {
    let dir = instance.state_dir();
    let removed = overlay_docker::uninstall(&dir).await;
    overlay_docker::clean_up(&dir);
    removed.into_iter().collect()
}

/// The options for Docker's plugin.
pub fn docker_options(instance: &Instance, args: &AttachArgs) -> Result<overlay_docker::Options> {
    Ok(overlay_docker::Options {
        plugin: docker_plugin(instance, args.docker.docker_plugin.clone())?,
        daemon: absolute(&args.docker.docker_socket).context("--docker-socket")?,
        is_required: args.docker.names_socket() || overlay_api::container::is_agents_container(),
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
