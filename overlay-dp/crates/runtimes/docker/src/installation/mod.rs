//! What the commands and the agents keep in Swarm. Only Swarm's managers can read or change it.

mod backup;
mod copy;
mod duplicates;
mod seal;
pub mod service;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use data_encoding::BASE64;
use ipnetwork::IpNetwork;
use overlay_api::container::swarm_command;
use overlay_core::model::HostId;
use overlay_core::shell;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use backup::Backup;
pub(crate) use copy::SettingsCopy;
pub use duplicates::{describe_duplicates, replace_duplicate_tasks};
pub use seal::Seal;

use crate::client::{Blob, BlobSpec, Client, Kind, SecretFile, SecretReference};

/// The name of the config with the settings, of the service that keeps the agents running, and of the
/// agents' containers. It is also the key of the label that marks our objects.
pub const NAME: &str = "overlay-dp";
/// Begins the names of images that can't be pulled, because no server can listen on port 0.
pub const NO_REGISTRY: &str = "localhost:0/";
/// The label of a migration's temporary network, with the request that creates the final one.
pub const PLAN_LABEL: &str = "overlay-dp.migration";
/// Where the service's tasks find the [`Invitation`].
pub const INVITATION_FILE: &str = "/overlay-dp-invitation";
/// How often a change is tried while others change the settings too.
const ATTEMPTS: usize = 5;

/// The settings. They are in a label, because a config's data can't change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Whether the hosts follow Swarm's nodes.
    pub follow: bool,
    /// What `swarm install` has installed.
    pub installed: Option<Release>,
    /// With this, a member shows that it can read the settings, and is promoted.
    pub proof: Option<String>,
    /// The name of the secret with the current [`Invitation`].
    pub secret: Option<String>,
    /// The same invitation, [sealed](Seal), for a manager that runs no tasks. The API never returns a secret.
    pub invitation: Option<String>,
    /// The cluster's backup.
    pub backup: Option<Backup>,
    /// The network that carries the containers' traffic.
    pub underlay: Underlay,
    /// The hosts and nodes that the agents have seen.
    #[serde(flatten)]
    pub roster: Roster,
    /// The fields of later releases.
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// What the agents must remember of hosts and nodes, to act once these are gone or demoted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The id of each host's node. Hosts that aren't listed are never removed.
    pub nodes: BTreeMap<HostId, String>,
    /// The cluster's managers.
    pub managers: BTreeSet<HostId>,
    /// The highest role whose current credentials each node may know, by the node's id. An entry only drops
    /// after the rotation, so that an interrupted one is repeated.
    pub token_holders: BTreeMap<String, Role>,
}

/// The role of a node, or of a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It only runs containers.
    Worker,
    /// It also votes, and holds the secrets.
    Manager,
}

/// Which of its addresses a node uses as its VTEP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Underlay {
    /// The one that it advertises in Swarm, as in all installations by release 0.5.0.
    #[default]
    Advertised,
    /// Its `--data-path-addr`, or else the advertised one, as with Docker's driver.
    DataPath,
    /// The one in this subnet.
    Subnet(IpNetwork),
}

/// What the agents' containers run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Release {
    /// The image, as the operator has named it.
    pub image: String,
    /// Further options of `attach`.
    pub options: Vec<String>,
}

/// What a node needs to join the cluster as a worker.
#[derive(Clone, Serialize, Deserialize)]
pub struct Invitation {
    /// The workers' join token.
    pub token: String,
    /// The managers' control addresses.
    pub managers: Vec<String>,
}

impl Settings {
    /// Returns the defaults if Swarm has no settings.
    pub async fn read(client: &Client) -> Result<Settings> {
        client
            .config(NAME)
            .await?
            .as_ref()
            .map_or(Ok(Settings::default()), parse)
    }

    /// Changes the settings, and returns them. They are emptied once nothing is followed or installed: the
    /// agents would bring back a removed config.
    pub async fn change(client: &Client, change: impl Fn(&mut Settings)) -> Result<Settings> {
        let mut attempts = 1..ATTEMPTS;
        loop {
            let config = client.config(NAME).await?;
            let mut settings = config.as_ref().map_or(Ok(Settings::default()), parse)?;
            let before = settings.clone();
            change(&mut settings);
            if !settings.follow && settings.installed.is_none() {
                settings = Settings::default();
            }
            let result = match config {
                _ if settings == before => Ok(()),
                Some(config) => {
                    client
                        .set_config_label(config, NAME, serde_json::to_string(&settings)?)
                        .await
                }
                None => settings.create(client).await,
            };
            if result.is_ok() || attempts.next().is_none() {
                return result.map(|()| settings);
            }
        }
    }

    /// Creates the config. Fails if it exists.
    async fn create(&self, client: &Client) -> Result<()> {
        let (label, data) = (
            serde_json::to_string(self)?,
            BASE64.encode(b"See the labels."),
        );
        client
            .create_blob(Kind::Config, &blob(NAME, &label, data))
            .await
            .map(drop)
    }
}

/// A config or secret that has this value in our label. `data` is in Base64.
pub fn blob(name: &str, label: &str, data: String) -> BlobSpec {
    BlobSpec {
        name: name.to_owned(),
        labels: [(NAME.to_owned(), label.to_owned())].into(),
        data,
        ..BlobSpec::default()
    }
}

/// The command line that installs an image, or repairs its installation.
pub fn install_command(image: &str) -> String {
    swarm_command(image, &format!("install --image {}", shell::quote(image)))
}

/// The `Secrets` of a service that gets the secret with this name.
pub async fn secret_references(client: &Client, name: &str) -> Result<Vec<SecretReference>> {
    let secret = client.secret(name).await?;
    let secret = secret.context("the secret for joining has just been replaced: try again")?;
    let file = SecretFile {
        name: INVITATION_FILE.to_owned(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o400,
        ..SecretFile::default()
    };
    Ok(vec![SecretReference {
        secret_id: secret.id,
        secret_name: name.to_owned(),
        file: Some(file),
        ..SecretReference::default()
    }])
}

fn parse(config: &Blob) -> Result<Settings> {
    let label = config.spec.labels.get(NAME);
    let settings = label.and_then(|label| serde_json::from_str(label).ok());
    settings.with_context(|| {
        format!(
            "Swarm's config '{NAME}' was not created by overlay-dp, or is damaged: remove it with \
             'docker config rm {NAME}'"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        let config = include_str!("../../../../../../tests/released/7095364b/swarm-config.json");
        let settings = parse(&serde_json::from_str(config).unwrap()).unwrap();
        assert!(settings.follow && settings.proof.is_some() && settings.other.is_empty());
        assert_eq!(settings.installed.unwrap().options, ["--small-maps"]);
        assert_eq!(settings.underlay, Underlay::Advertised);
        assert_eq!(settings.secret.unwrap(), "overlay-dp-d5b4c830ea33");
        assert_eq!(
            settings.roster.nodes[&HostId(0x1606_9921_1ee3_6f3b)],
            "izlheniloeyeu0sfo9ny52wb2"
        );
    }

    #[test]
    fn what_release_0_6_0_wrote_is_read() {
        let config = include_str!("../../../../../../tests/released/8dbaa35b/swarm-config.json");
        let settings = parse(&serde_json::from_str(config).unwrap()).unwrap();
        assert!(settings.other.is_empty());
        assert!(settings.invitation.is_some() && settings.backup.is_some());
        assert_eq!(
            settings.underlay,
            Underlay::Subnet("192.168.50.0/24".parse().unwrap())
        );
        let (roster, manager) = (settings.roster, HostId(0x76f6_cacc_3af1_6e7c));
        assert_eq!(roster.managers, [manager].into());
        assert_eq!(roster.token_holders[&roster.nodes[&manager]], Role::Manager);
    }
}
