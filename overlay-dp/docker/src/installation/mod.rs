//! What the commands and the agents keep in Swarm. Only Swarm's managers can read or change it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::client::{Client, text};

/// The name of the config with the settings, of the job that installs agents on new nodes, and of the
/// agents' containers. It is also the key of the label that marks our objects.
pub const NAME: &str = "overlay-dp";
/// The label of a migration's temporary network, with the request that creates the final one.
pub const PLAN_LABEL: &str = "overlay-dp.migration";
/// Where a job finds the [`Invitation`].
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
    /// The id of each host's node, by the host's id. Hosts that aren't listed are never removed.
    pub nodes: BTreeMap<String, String>,
    /// The fields of later releases.
    #[serde(flatten)]
    other: Map<String, Value>,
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
#[derive(Serialize, Deserialize)]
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
            .object("configs", NAME)
            .await?
            .as_ref()
            .map_or(Ok(Settings::default()), parse)
    }

    /// Changes the settings. They are removed once nothing is followed or installed.
    pub async fn change(client: &Client, change: impl Fn(&mut Settings)) -> Result<()> {
        let mut result = Ok(());
        for _ in 0..ATTEMPTS {
            let config = client.object("configs", NAME).await?;
            let mut settings = config.as_ref().map_or(Ok(Settings::default()), parse)?;
            let before = settings.clone();
            change(&mut settings);
            let label = serde_json::to_string(&settings)?;
            result = match config {
                _ if settings == before => Ok(()),
                _ if !settings.follow && settings.installed.is_none() => {
                    client.remove("configs", NAME).await
                }
                Some(mut config) => {
                    config["Spec"]["Labels"][NAME] = label.into();
                    client.update("configs", &config).await
                }
                None => {
                    let spec = json!({"Name": NAME, "Labels": {NAME: label}, "Data": BASE64.encode(b"See the labels.")});
                    client.post("/configs/create", &spec).await.map(drop)
                }
            };
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

/// The `Secrets` of a job that gets the secret with this name.
pub async fn secret_references(client: &Client, name: &str) -> Result<Value> {
    let secret = client.object("secrets", name).await?;
    let secret = secret.context("the secret for joining has just been replaced: try again")?;
    let file = json!({"Name": INVITATION_FILE, "UID": "0", "GID": "0", "Mode": 0o400});
    Ok(json!([{"SecretID": secret["ID"], "SecretName": name, "File": file}]))
}

fn parse(config: &Value) -> Result<Settings> {
    let settings = serde_json::from_str(text(&config["Spec"]["Labels"][NAME])).ok();
    settings.with_context(|| format!("Swarm's config '{NAME}' was not created by overlay-dp, or is damaged: remove it with 'docker config rm {NAME}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        let config = include_str!("../../../../tests/released/7095364b/swarm-config.json");
        let settings = parse(&serde_json::from_str(config).unwrap()).unwrap();
        assert!(settings.follow && settings.proof.is_some() && settings.other.is_empty());
        assert_eq!(settings.installed.unwrap().options, ["--small-maps"]);
        assert_eq!(settings.secret.unwrap(), "overlay-dp-d5b4c830ea33");
        assert_eq!(
            settings.nodes["160699211ee36f3b"],
            "izlheniloeyeu0sfo9ny52wb2"
        );
    }
}
