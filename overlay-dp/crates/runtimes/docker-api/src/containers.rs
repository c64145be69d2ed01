//! Read-only views of containers, and the requests that list, start and stop them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use hyper::Method;
use overlay_api::{PortProtocol, Publish};
use overlay_core::model::PortCount;
use serde::Deserialize;

use crate::client::{Client, Filters, Kind, check};
use crate::networks::InNetwork;
use crate::object::{Labels, Named, null_as_default};
use crate::service_spec::Mount;

/// How long Docker may take to start or stop a container. On a busy node, that takes longer than other requests.
const CONTROL_TIMEOUT: Duration = Duration::from_mins(5);

/// A container, as in `docker inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub id: String,
    pub name: String,
    /// The image's id.
    pub image: String,
    pub config: Config,
    pub host_config: HostConfig,
    pub state: State,
    pub restart_count: u64,
    pub network_settings: NetworkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    pub hostname: String,
    /// The image, as it was named.
    pub image: String,
    #[serde(deserialize_with = "null_as_default")]
    pub labels: Labels,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    /// `--restart`
    pub restart_policy: Named,
    /// `--mount`
    #[serde(deserialize_with = "null_as_default")]
    pub mounts: Vec<Mount>,
    /// `--dns`
    pub dns: Option<Vec<String>>,
    /// `container:ID` if it shares another container's namespace.
    pub network_mode: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct State {
    pub status: String,
    /// Also true while it is paused or restarting.
    pub running: bool,
    /// Whether it has exited, and waits for its restart.
    pub restarting: bool,
    pub exit_code: i64,
    /// 0 if the container isn't running.
    pub pid: u32,
    /// Why the container could not be started; empty if there was no error.
    pub error: String,
    /// Absent without a health check.
    pub health: Option<Health>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    /// `starting`, `healthy` or `unhealthy`.
    pub status: String,
    /// The number of checks that have failed in a row.
    pub failing_streak: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    /// The file of the container's network namespace.
    pub sandbox_key: PathBuf,
    pub networks: BTreeMap<String, InNetwork>,
    /// The ports that Docker publishes, by the container's port, such as `53/udp`.
    pub ports: Option<BTreeMap<String, Option<Vec<HostPort>>>>,
}

/// The host's side of a port that Docker publishes.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostPort {
    pub host_ip: String,
    pub host_port: String,
}

/// A container, as in `docker ps`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Listed {
    pub id: String,
    /// Each with a leading slash.
    pub names: Vec<String>,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    #[serde(deserialize_with = "null_as_default")]
    pub mounts: Vec<MountPoint>,
    pub host_config: HostConfig,
    #[serde(deserialize_with = "null_as_default")]
    pub labels: Labels,
    pub network_settings: NetworkSettings,
}

/// A mount that a container has, by request or from its image.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    /// The volume's name, if it is one.
    pub name: String,
    pub destination: String,
}

impl NetworkSettings {
    /// The UDP ports that Docker publishes.
    pub fn udp_ports(&self) -> impl Iterator<Item = Publish> {
        self.ports.iter().flatten().flat_map(|(port, bindings)| {
            bindings.iter().flatten().filter_map(|binding| {
                Some(Publish {
                    host_ip: binding.host_ip.parse().ok(),
                    host_port: binding.host_port.parse().ok()?,
                    port: port.strip_suffix("/udp")?.parse().ok()?,
                    protocol: PortProtocol::Udp,
                    count: PortCount::ONE,
                })
            })
        })
    }
}

impl Listed {
    /// The container's name.
    pub fn name(&self) -> Option<&str> {
        // The names of links have another slash.
        let mut names = self.names.iter().map(|it| it.trim_start_matches('/'));
        names.find(|it| !it.contains('/'))
    }
}

impl Client {
    /// Returns `None` if there is no such container.
    pub async fn container(&self, id: &str) -> Result<Option<Container>> {
        self.inspect(Kind::Container, id).await
    }

    /// The containers that match the filters, including stopped ones. The newest comes first. Docker answers this
    /// even while it starts one of them.
    pub async fn containers(&self, filters: Filters<'_>) -> Result<Vec<Listed>> {
        self.list("/containers/json?all=1&", filters).await
    }

    /// The containers on a network that are in one of these states, or in any if there are none.
    pub async fn containers_on(&self, network: &str, states: &[&str]) -> Result<Vec<Listed>> {
        let mut filters = vec![("network", network)];
        filters.extend(states.iter().map(|state| ("status", *state)));
        self.containers(&filters).await
    }

    /// The container with this name. Docker answers this even while it starts that container.
    pub async fn container_named(&self, name: &str) -> Result<Option<Listed>> {
        // The filter is a regular expression, so a dot in the name matches other containers too.
        let all = self.containers(&[("name", &format!("^/?{name}$"))]).await?;
        Ok(all.into_iter().find(|listed| listed.name() == Some(name)))
    }

    /// Whether a container has never run. Docker answers this even while it starts that container.
    pub async fn is_unstarted(&self, id: &str) -> Result<bool> {
        let found = self
            .containers(&[("id", id), ("status", "created")])
            .await?;
        Ok(!found.is_empty())
    }

    /// Has Docker `start`, `stop` or `kill` a container. Starting a running one succeeds.
    pub async fn control(&self, id: &str, command: &str) -> Result<()> {
        let path = format!("/containers/{id}/{command}");
        let request = self.change_within(CONTROL_TIMEOUT, Method::POST, &path, None);
        let (status, body) = request.await?;
        check(status, &body)
    }

    /// The directory of a volume, as the daemon sees it. `None` if this node has no such volume.
    pub async fn volume_dir(&self, name: &str) -> Result<Option<PathBuf>> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Volume {
            mountpoint: PathBuf,
        }
        let volume: Option<Volume> = self.inspect(Kind::Volume, name).await?;
        Ok(volume.map(|volume| volume.mountpoint))
    }
}
