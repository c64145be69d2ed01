//! The credentials that the agents keep in Swarm: the proof for promotions, and the invitation for new nodes.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use data_encoding::{BASE64, HEXLOWER};
use overlay_cluster::Cluster;
use overlay_core::model::HostId;

use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::client::{Client, Kind};
use crate::installation::{Invitation, NAME, Seal, Settings, blob, secret_references, service};

/// Handles a host's request to become a manager.
///
/// # Errors
/// Fails if the proof is wrong, or if the managers refuse.
pub async fn promote(cluster: &Cluster, host: HostId, proof: &str) -> Result<()> {
    let is_right = current_proof(cluster)
        .await?
        .as_bytes()
        .ct_eq(proof.as_bytes());
    ensure!(
        bool::from(is_right),
        "the promotion credential in Swarm's config '{NAME}' is outdated: run 'overlay-dp host \
         promote' for this host on a manager"
    );
    Ok(cluster
        .on_behalf_of("docker", None)
        .set_role(host, true, false)
        .await?)
}

/// Stores the current proof and invitation.
pub async fn publish(client: &Client, cluster: &Cluster) -> Result<()> {
    let before = Settings::read(client).await?;
    let (proof, mut secret, mut sealed) = (current_proof(cluster).await?, None, None);
    if before.installed.is_some() {
        let invitation = serde_json::to_string(&Invitation {
            token: cluster.token(false).await?.to_string(),
            managers: cluster.state(|state| {
                let managers = state.managers().filter(|host| !host.is_behind_nat());
                managers
                    .map(|host| SocketAddr::new(host.vtep, host.control_port).to_string())
                    .collect()
            }),
        })?;
        secret = Some(store_secret(client, &invitation, before.secret.as_deref()).await?);
        sealed = Some(Seal::read(client).await?.encrypt(invitation.as_bytes())?);
    }
    let change = |settings: &mut Settings| {
        settings.proof = settings.follow.then(|| proof.clone());
        (settings.secret, settings.invitation) = (secret.clone(), sealed.clone());
    };
    Settings::change(client, change).await.map(drop)
}

/// Gives our service a secret with the invitation. Returns the secret's name.
async fn store_secret(client: &Client, invitation: &str, previous: Option<&str>) -> Result<String> {
    let name = format!("{NAME}-{}", &digest(invitation)[..12]);
    let secrets = client.blobs(Kind::Secret, NAME).await?;
    let names = Vec::from_iter(secrets.iter().map(|secret| secret.spec.name.as_str()));
    if !names.contains(&name.as_str()) {
        let spec = blob(&name, "", BASE64.encode(invitation.as_bytes()));
        client.create_blob(Kind::Secret, &spec).await?;
    }
    if let Some(service) = service::read(client).await? {
        let mut spec = service.spec.clone();
        let references = &mut spec.task_template.container_spec.secrets;
        if references.iter().all(|secret| secret.secret_name != name) {
            *references = secret_references(client, &name).await?;
            let is_updated = client.update_service(&service, &spec).await?;
            ensure!(is_updated, "the service '{NAME}' has just been changed");
        }
    }
    for old in names
        .into_iter()
        .filter(|old| *old != name && Some(*old) != previous)
    {
        // Docker refuses to remove a secret that a service uses. The next round tries again.
        let _ = client.remove(Kind::Secret, old).await;
    }
    Ok(name)
}

/// It is derived from the managers' token, but admits no new host.
async fn current_proof(cluster: &Cluster) -> Result<String> {
    Ok(digest(&format!(
        "swarm promotion {}",
        cluster.token(true).await?
    )))
}

fn digest(text: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(text))
}
