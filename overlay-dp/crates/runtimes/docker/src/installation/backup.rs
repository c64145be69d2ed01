//! Keeps a sealed backup of the cluster in Swarm's store, so that a backup of Swarm includes it.

use anyhow::{Context as _, Result};
use overlay_cluster::Cluster;
use serde::{Deserialize, Serialize};

use sha2::{Digest as _, Sha256};

use super::{NAME, Seal, Settings, blob};
use crate::client::{Client, Kind};

/// The number of bytes in each config. Docker 20.10 allows 500 KiB.
const PART_SIZE: usize = 400 << 10;

/// Describes the stored backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Backup {
    /// See [`fingerprint`].
    fingerprint: String,
    /// The names of the configs with its parts.
    parts: Vec<String>,
}

impl Backup {
    /// Reads the backup, in the format of `cluster backup`.
    ///
    /// # Errors
    /// Fails if a part is missing, or can't be decrypted.
    pub async fn load(&self, client: &Client) -> Result<Vec<u8>> {
        let (seal, mut bytes) = (Seal::read(client).await?, Vec::new());
        for name in &self.parts {
            let part = client.config(name).await?;
            let part = part.with_context(|| format!("Swarm's config '{name}' was removed"))?;
            bytes.extend(seal.decrypt(&part.spec.data)?);
        }
        Ok(bytes)
    }

    /// Replaces the backup if it is outdated or incomplete, and removes the parts of others.
    pub(crate) async fn reconcile(client: &Client, cluster: &Cluster) -> Result<()> {
        let seal = Seal::read(client).await?;
        let fingerprint = fingerprint(cluster, &seal).await?;
        let configs = client
            .blobs(Kind::Config, &format!("{NAME}=backup"))
            .await?;
        let mut others = Vec::from_iter(configs.into_iter().map(|config| config.spec.name));
        let current = Settings::read(client).await?.backup.filter(|backup| {
            backup.fingerprint == fingerprint
                && backup.parts.iter().all(|part| others.contains(part))
        });
        if let Some(current) = current {
            others.retain(|name| !current.parts.contains(name));
        } else {
            let mut backup = Backup {
                fingerprint,
                parts: Vec::new(),
            };
            for part in cluster.backup().await?.chunks(PART_SIZE) {
                let name = format!("{NAME}-backup-{:08x}", rand::random::<u32>());
                let spec = blob(&name, "backup", seal.encrypt(part)?);
                client.create_blob(Kind::Config, &spec).await?;
                backup.parts.push(name);
            }
            Settings::change(client, |settings| settings.backup = Some(backup.clone())).await?;
        }
        for name in others {
            client.remove(Kind::Config, &name).await?;
        }
        Ok(())
    }
}

/// Identifies the seal, the secrets and the configuration. Leases and the copies of Swarm's services are left
/// out: they change with each deployment, and are derived again after a restore.
async fn fingerprint(cluster: &Cluster, seal: &Seal) -> Result<String> {
    let tokens =
        [cluster.token(true).await?, cluster.token(false).await?].map(|token| token.to_string());
    let contents = cluster.state(|state| {
        serde_json::to_vec(&(
            tokens,
            Vec::from_iter(state.hosts()),
            Vec::from_iter(state.networks().map(|network| {
                (
                    network,
                    state.default_action(network.vni),
                    state.ingress(network.vni),
                )
            })),
            Vec::from_iter(state.policies()),
            Vec::from_iter(state.waiting()),
            Vec::from_iter(state.services().filter(|service| service.swarm.is_none())),
            state.encrypts_all(),
            state.nat_traversal(),
        ))
    });
    seal.encrypt(&Sha256::digest(contents?))
}
